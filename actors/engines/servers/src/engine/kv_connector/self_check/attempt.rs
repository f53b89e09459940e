//! Sends the requests of one [`Plan`] in turn, and collects their outputs.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_engine::backend::BlockId;
use starling_engine::{
    Engine, EngineError, SequenceDelta, SequenceError, SequenceId, SequenceRequest,
};
use starling_kv::hash::HashSeed;
use starling_kv_connector::{Connection, CopyThread, Job, JobKind, LoadablePrefix};
use starling_protocol::sampling::SampledToken;

use super::plan::{Plan, Run};
use super::scratch::ScratchBlocks;
use super::verdict::{CheckError, Margins, Outputs};
use crate::engine::RemoteEngine;

/// Includes the wait in the queue of a busy engine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// How long after its response a request's last job may arrive.
const JOB_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type Copies = CopyThread<Result<Vec<BlockId>, CheckError>>;

pub(super) enum Outcome {
    Finished(Result<Margins, CheckError>),
    /// Says nothing about the connector.
    Interrupted(String),
}

impl From<CheckError> for Outcome {
    fn from(error: CheckError) -> Self {
        Self::Finished(Err(error))
    }
}

struct ActiveRun {
    run: Run,
    id: SequenceId,
    tokens: Vec<SampledToken>,
    copied: HashSet<BlockId>,
    has_response: bool,
    deadline: Instant,
}

pub(super) struct Attempt {
    connection: Arc<Connection>,
    /// The model's hash seed at the start, which changes with the weights.
    weights: HashSeed,
    prefix_tokens: usize,
    pub(super) scratch: Arc<ScratchBlocks>,
    copies: Copies,
    num_pending_copies: usize,
    remaining: VecDeque<(Run, SequenceRequest)>,
    active: Option<ActiveRun>,
    outputs: Outputs,
    /// Withheld until no copy uses the scratch blocks.
    outcome: Option<Outcome>,
}

impl Attempt {
    pub(super) fn new(
        plan: Plan,
        block_ids: Vec<BlockId>,
        connection: Arc<Connection>,
        weights: HashSeed,
        copies: Copies,
    ) -> Self {
        let parts = plan.parts;
        Self {
            connection,
            weights,
            prefix_tokens: plan.prefix_tokens,
            scratch: Arc::new(ScratchBlocks { parts, block_ids }),
            copies,
            num_pending_copies: 0,
            remaining: plan.runs.into(),
            active: None,
            outputs: Outputs::default(),
            outcome: None,
        }
    }

    pub(super) fn add_job(&mut self, job: Job) {
        if let Some(ActiveRun { run, id, .. }) = self.active
            && id.0 == job.request.sequence
            && job_kind(run) == Some(job.kind)
        {
            let scratch = self.scratch.clone();
            self.num_pending_copies += 1;
            self.copies.submit(move || scratch.run_job(run, &job));
        }
    }

    pub(super) fn add_output(
        &mut self,
        delta: SequenceDelta,
        error: Option<SequenceError>,
        now: Instant,
    ) {
        let Some(active) = self.active.as_mut().filter(|active| active.id == delta.id) else {
            return;
        };

        active.tokens.extend(delta.tokens);
        if delta.finish.is_some() {
            active.has_response = true;
            active.deadline = now + JOB_TIMEOUT;
        }

        self.outcome = error.map(|error| match error {
            SequenceError::Rejected(reason)
            | SequenceError::Media(reason)
            | SequenceError::Failed(reason) => CheckError::Refused(reason).into(),
            other => Outcome::Interrupted(other.to_string()),
        });
    }

    pub(super) fn request_id(&self) -> Option<SequenceId> {
        Some(self.active.as_ref()?.id)
    }

    pub(super) fn poll(
        &mut self,
        engine: &mut RemoteEngine,
        now: Instant,
    ) -> Result<Option<Outcome>, EngineError> {
        if self.copies.has_panicked() {
            return Err(EngineError::Step("a KV copy thread panicked".to_owned()));
        }
        for result in self.copies.take_results() {
            self.num_pending_copies -= 1;
            match (result, &mut self.active) {
                (Ok(block_ids), Some(active)) => active.copied.extend(block_ids),
                (Ok(_), None) => {}
                (Err(error), _) => self.outcome = Some(error.into()),
            }
        }

        if let Some(reason) = self.find_interruption(engine) {
            self.outcome = Some(Outcome::Interrupted(reason));
        } else if self.outcome.is_none() && self.num_pending_copies == 0 {
            self.outcome = self.advance(engine, now);
        }

        if let Some(active) = self.active.take_if(|_| self.outcome.is_some()) {
            engine.cancel(active.id);
        }
        Ok(self.outcome.take_if(|_| self.num_pending_copies == 0))
    }

    fn find_interruption(&self, engine: &RemoteEngine) -> Option<String> {
        if !self.connection.is_open() {
            return Some("the connector disconnected".to_owned());
        }
        if engine.capabilities().card.hash_seed != self.weights {
            return Some("the weights changed".to_owned());
        }
        Some(engine.check_available().err()?.to_string())
    }

    /// Starts the next run once the active one has its response and its copies.
    fn advance(&mut self, engine: &mut RemoteEngine, now: Instant) -> Option<Outcome> {
        if let Some(active) = &mut self.active {
            let is_copied = active.copied.len() == self.scratch.parts.len();
            let missing = job_kind(active.run).filter(|_| !is_copied);
            if !active.has_response || missing.is_some() {
                return (now >= active.deadline).then(|| match missing {
                    _ if !active.has_response => {
                        Outcome::Interrupted("a request timed out".to_owned())
                    }
                    Some(JobKind::Save) => CheckError::NotSaved.into(),
                    _ => CheckError::NotLoaded.into(),
                });
            }

            let tokens = std::mem::take(&mut active.tokens);
            match active.run {
                Run::Save | Run::SaveDecoy => {}
                Run::Cached => self.outputs.cached = tokens,
                Run::Restore => self.outputs.restored = tokens,
                Run::Control(_) | Run::IndexerControl => self.outputs.controls.push(tokens),
                Run::Cold => self.outputs.cold = tokens,
            }
        }

        let Some((run, request)) = self.remaining.pop_front() else {
            return Some(Outcome::Finished(self.outputs.judge()));
        };
        let id = request.id;
        if let Err(error) = engine.submit(request) {
            return Some(Outcome::Interrupted(error.to_string()));
        }

        let is_load = job_kind(run) == Some(JobKind::Load);
        let loadable = LoadablePrefix {
            num_tokens: if is_load { self.prefix_tokens } else { 0 },
            num_device_tokens: 0,
        };
        engine.attach_connector(&self.connection, id, loadable, false);

        self.active = Some(ActiveRun {
            run,
            id,
            tokens: Vec::new(),
            copied: HashSet::new(),
            has_response: false,
            deadline: now + REQUEST_TIMEOUT,
        });
        None
    }
}

/// The jobs that a run needs. Its other jobs end without a copy.
fn job_kind(run: Run) -> Option<JobKind> {
    match run {
        Run::Save | Run::SaveDecoy => Some(JobKind::Save),
        Run::Restore | Run::Control(_) | Run::IndexerControl => Some(JobKind::Load),
        Run::Cached | Run::Cold => None,
    }
}
