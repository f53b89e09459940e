//! Tests an engine's connector before the worker offers its KV cache.
//!
//! An *attempt* saves a random prompt, restores it and compares the logprobs with the engine's own.
//! A *control* restores one cache group from another prompt, the *decoy*, to show that wrong blocks
//! would be noticed. A model with sparse attention then has attempts with a long prompt, whose control
//! spoils only the indexer's pages. A verdict holds for the lifetime of the engine's process.
//!
//! The worker serves meanwhile, without the connector.

mod attempt;
mod plan;
mod scratch;
mod verdict;

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use starling_engine::backend::BlockId;
use starling_engine::{Engine, EngineError, StepOutput, Waker};
use starling_kv::offload::HostCache;
use starling_kv_connector::{Connection, Job};
use starling_kv_transport::Segment;
use starling_metrics::Metric;

use self::attempt::{Attempt, Copies, Outcome};
use self::plan::{Capacity, Plan, count_host_blocks};
pub(super) use self::verdict::CheckError;
use self::verdict::Tally;
use crate::engine::RemoteEngine;
use crate::engine::sequence::is_self_check;

/// After this many engines in a row have exited during their check, no further one is checked.
const MAX_CRASHES: u32 = 2;
/// Bounds of the exponential backoff after an interruption.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The check of one engine process.
#[derive(Default)]
struct Progress {
    process_id: String,
    started_at: Option<Instant>,
    tally: Tally,
    has_indexer: bool,
    /// Whether the short prompt has passed, and `tally` is the indexer's.
    is_at_indexer: bool,
    /// Whether other requests have run beside the current attempt.
    was_busy: bool,
    backoff: Duration,
    retry_at: Option<Instant>,
    /// Why the verdict is overdue, until the status has taken it.
    delay_reason: Option<String>,
    verdict: Option<Result<(), CheckError>>,
}

impl Progress {
    /// Returns whether the check may have caused the exit of its engine.
    fn may_have_crashed_engine(&self) -> bool {
        match &self.verdict {
            None => self.started_at.is_some(),
            Some(Ok(())) => false,
            // vLLM's frontend can refuse requests for a while after its engine core has died.
            Some(Err(error)) => error.is_refusal(),
        }
    }
}

#[derive(Default)]
pub(super) struct SelfCheck {
    /// The connection that awaits a verdict.
    candidate: Option<Arc<Connection>>,
    attempt: Option<Attempt>,
    progress: Progress,
    num_crashes: u32,
}

impl SelfCheck {
    pub(super) fn connect(&mut self, connection: Arc<Connection>) {
        if self.progress.process_id != connection.process.id {
            self.num_crashes += u32::from(self.progress.may_have_crashed_engine());
            self.progress = Progress {
                process_id: connection.process.id.clone(),
                has_indexer: connection.process.indexer.is_some(),
                ..Progress::default()
            };
        }
        self.candidate = Some(connection);
    }

    /// Returns whether a connection was awaiting its verdict.
    pub(super) fn disconnect(&mut self) -> bool {
        self.candidate.take().is_some()
    }

    pub(super) fn add_job(&mut self, job: Job) {
        if let Some(attempt) = &mut self.attempt {
            attempt.add_job(job);
        }
    }

    /// Removes the check's own sequences from a step's output.
    pub(super) fn take_output(&mut self, output: &mut StepOutput, now: Instant) {
        for delta in output
            .deltas
            .extract_if(.., |delta| is_self_check(delta.id))
        {
            let error = output.errors.remove(&delta.id);
            if let Some(attempt) = &mut self.attempt {
                attempt.add_output(delta, error, now);
            }
        }
    }

    /// Returns the connection if it has passed, once for each call of [`Self::connect`].
    pub(super) fn take_verdict(&mut self) -> Option<Result<Arc<Connection>, CheckError>> {
        let verdict = self.progress.verdict.as_ref()?;
        let connection = self.candidate.take()?;
        Some(verdict.clone().map(|()| connection))
    }

    /// Reports why a connection has no verdict, once after each interruption at the longest backoff.
    pub(super) fn take_delay_reason(&mut self) -> Option<String> {
        let reason = self.progress.delay_reason.take();
        reason.filter(|_| self.candidate.is_some())
    }

    /// Advances the check. `cache` is `None` while nothing else uses the host memory.
    pub(super) fn poll(
        &mut self,
        engine: &mut RemoteEngine,
        cache: Option<&mut HostCache>,
        is_busy: bool,
        waker: &Waker,
        now: Instant,
    ) -> Result<(), EngineError> {
        let Some(attempt) = &mut self.attempt else {
            self.progress.was_busy = false;
            return self.start_attempt(engine, cache, waker, now);
        };
        self.progress.was_busy |= is_busy;

        let previous_request = attempt.request_id();
        let outcome = attempt.poll(engine, now)?;
        // The next step sends the request.
        if attempt.request_id() != previous_request {
            waker();
        }

        if let Some(outcome) = outcome {
            if let Some(cache) = cache {
                cache.release(&attempt.scratch.block_ids);
            }
            self.attempt = None;
            self.record(outcome, now);
            waker();
        }
        Ok(())
    }

    fn start_attempt(
        &mut self,
        engine: &RemoteEngine,
        cache: Option<&mut HostCache>,
        waker: &Waker,
        now: Instant,
    ) -> Result<(), EngineError> {
        let is_due = self.progress.verdict.is_none()
            && self.progress.retry_at.is_none_or(|at| now >= at)
            && engine.check_available().is_ok();
        let Some(connection) = self.candidate.clone().filter(|_| is_due) else {
            return Ok(());
        };

        let plan = match self.plan_attempt(engine, &connection) {
            Ok(plan) => plan,
            Err(error) => {
                self.record(error.into(), now);
                return Ok(());
            }
        };

        let num_blocks = count_host_blocks(&plan.parts);
        let block_ids = match cache {
            None => (0..).map(BlockId).take(num_blocks).collect(),
            Some(cache) if cache.pool().available() as usize >= num_blocks => {
                cache.allocate(num_blocks)
            }
            Some(_) => {
                self.record(
                    Outcome::Interrupted("the host cache is full".to_owned()),
                    now,
                );
                return Ok(());
            }
        };

        let copies = Copies::start("kv-self-check", waker.clone()).map_err(|error| {
            EngineError::Step(format!("failed to start the self-check: {error}"))
        })?;
        let weights = engine.capabilities().card.hash_seed;
        self.attempt = Some(Attempt::new(plan, block_ids, connection, weights, copies));
        self.progress.started_at.get_or_insert(now);
        waker();
        Ok(())
    }

    fn plan_attempt(
        &self,
        engine: &RemoteEngine,
        connection: &Connection,
    ) -> Result<Plan, CheckError> {
        if self.num_crashes >= MAX_CRASHES {
            return Err(CheckError::Crashed(self.num_crashes));
        }

        let card = &engine.capabilities().card;
        let copier = &connection.copier;
        let count_tables =
            |segments: &Vec<Segment>| segments.iter().map(|each| each.table).max().unwrap_or(0) + 1;
        let indexer = connection.process.indexer.as_ref();
        let capacity = Capacity {
            num_dense_tokens: (indexer.map(|indexer| indexer.num_dense_tokens))
                .filter(|_| self.progress.is_at_indexer),
            num_replayed_tokens: connection.process.num_replayed_tokens,
            groups: &copier.groups,
            num_tables: copier
                .cache
                .layout
                .groups
                .iter()
                .map(count_tables)
                .collect(),
            engine_blocks: copier.cache.layout.num_blocks as usize,
            host_blocks: copier.host.region.len() / copier.host.block_bytes as usize,
            context_length: card.context_length as usize,
        };

        let mut rng = StdRng::from_seed(rand::random());
        Plan::new(
            &capacity,
            engine.known_vocab_size().unwrap_or_default(),
            self.progress.tally.refusals,
            &mut rng,
        )
    }

    fn record(&mut self, outcome: Outcome, now: Instant) {
        let progress = &mut self.progress;
        let duration_ms = (now - progress.started_at.unwrap_or(now)).as_millis();

        let outcome = match outcome {
            Outcome::Finished(Err(error)) if progress.was_busy && error.may_come_from_load() => {
                Outcome::Interrupted(format!("the engine was busy, and {error}"))
            }
            outcome => outcome,
        };

        let label = match outcome {
            Outcome::Interrupted(reason) => {
                tracing::info!(
                    reason,
                    "KV connector self-check interrupted; it will start again"
                );
                progress.backoff = (2 * progress.backoff).clamp(MIN_BACKOFF, MAX_BACKOFF);
                progress.retry_at = Some(now + progress.backoff);
                progress.delay_reason = (progress.backoff == MAX_BACKOFF)
                    .then(|| format!("the self-check is repeated until it has a result: {reason}"));
                "interrupted"
            }
            Outcome::Finished(result) if !progress.tally.record(&result) => {
                let result = result.map_or_else(|error| error.to_string(), |pass| pass.to_string());
                tracing::info!(
                    result,
                    "repeating the KV connector self-check with another prompt"
                );
                "repeated"
            }
            Outcome::Finished(Ok(margins)) if progress.has_indexer && !progress.is_at_indexer => {
                tracing::info!(%margins, "repeating the KV connector self-check for the indexer");
                progress.is_at_indexer = true;
                progress.tally = Tally::default();
                "repeated"
            }
            Outcome::Finished(Ok(margins)) => {
                tracing::info!(
                    duration_ms,
                    margins = margins.to_string(),
                    "KV connector self-check passed"
                );
                progress.verdict = Some(Ok(()));
                self.num_crashes = 0;
                "passed"
            }
            Outcome::Finished(Err(mut error)) => {
                if progress.is_at_indexer {
                    error = CheckError::Indexer(Box::new(error));
                }
                tracing::error!(duration_ms, %error, "KV connector self-check failed; serving without KV transfer and offloading");
                progress.verdict = Some(Err(error));
                "failed"
            }
        };
        metrics::counter!(Metric::KvConnectorSelfChecks.name(), "outcome" => label).increment(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_count_as_a_crash_for_either_prompt() {
        for is_at_indexer in [false, true] {
            let mut check = SelfCheck::default();
            check.progress.is_at_indexer = is_at_indexer;
            while check.progress.verdict.is_none() {
                let refusal = CheckError::Refused("EngineDeadError".to_owned());
                check.record(refusal.into(), Instant::now());
            }
            assert!(check.progress.may_have_crashed_engine());
        }
    }

    #[test]
    fn check_that_load_keeps_inconclusive_gives_a_reason() {
        let mut check = SelfCheck::default();
        check.progress.was_busy = true;
        while check.progress.backoff < MAX_BACKOFF {
            assert_eq!(check.progress.delay_reason, None);
            check.record(CheckError::NotLoaded.into(), Instant::now());
        }

        assert_eq!(check.progress.verdict, None);
        let reason = check.progress.delay_reason.unwrap();
        assert!(reason.contains("busy, and the engine did not load"));
    }
}
