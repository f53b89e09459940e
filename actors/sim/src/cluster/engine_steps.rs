//! Runs engine steps and delivers their tokens, KV events and load reports.

use std::sync::Arc;

use starling_engine::{SequenceDelta, SequenceId, SequenceRequest};
use starling_ids::TokenId;
use starling_kv::events::KvEvent;
use starling_protocol::decision::RequestOutcome;
use starling_protocol::load::LoadReport;
use starling_protocol::routing::RequestProgress;
use starling_protocol::sampling::{SamplingParams, StopParams};

use super::{Event, SimCluster, SimError, SubscriptionState, WORKER_INCARNATION};

impl SimCluster<'_> {
    pub(super) fn submit(&mut self, worker: usize, request: usize) {
        let state = &mut self.requests[request];
        let prompt: Arc<[TokenId]> = state.tokens.clone().unwrap_or_default();
        if state.dependents.is_empty() {
            state.tokens = None;
        }
        let sequence = SequenceRequest {
            id: SequenceId(request as u64),
            prompt,
            resumed_tokens: 0,
            adapter: None,
            hash_seed: self.seed,
            sampling: SamplingParams::greedy(),
            stop: StopParams {
                max_tokens: self.trace[request].output_tokens,
                min_tokens: 0,
                token_ids: Vec::new(),
                ignore_eos: true,
            },
            logprobs: None,
            priority: 0,
            structured_output: None,
            pass_through: None,
            trace_parent: None,
        };
        // A rejected request never completes and counts as failed.
        if let Ok(seq) = self.workers[worker].submit(sequence) {
            self.send(2, Event::Admitted { request, seq });
            self.send_worker_update(worker, Vec::new());
        }
    }

    pub(super) fn step(&mut self, worker: usize) -> Result<(), SimError> {
        if let Some((duration, started)) = self.workers[worker].begin_step(self.now)? {
            for id in started {
                let stats = &mut self.requests[id.0 as usize].stats;
                stats.queue_time = self.now.saturating_sub(stats.arrived_at);
            }
            self.schedule(duration, Event::StepFinished { worker });
        }
        Ok(())
    }

    pub(super) fn on_step_finished(&mut self, worker: usize) {
        let Some(output) = self.workers[worker].end_step() else {
            return;
        };
        for delta in output.deltas {
            self.deliver(&delta);
        }
        self.send_worker_update(worker, output.events);
    }

    /// Delivers tokens to the request's gateway. If fault injection has frozen the gateway, they
    /// arrive when it resumes.
    fn deliver(&mut self, delta: &SequenceDelta) {
        let request = delta.id.0 as usize;
        let gateway = self.requests[request].gateway;
        let arrived = self.resumes_at(gateway) + self.config.network_latency;
        let state = &mut self.requests[request];
        state.stats.cached_tokens += delta.cached_tokens.unwrap_or(0);
        state.stats.output_tokens += delta.tokens.len() as u32;
        if !state.dependents.is_empty() {
            state
                .output
                .extend(delta.tokens.iter().map(|token| token.id));
        }
        let is_first = !state.has_first_token;
        if is_first {
            state.has_first_token = true;
            state.stats.ttft = arrived - state.stats.arrived_at;
        }
        let is_finished = delta.finish.is_some();
        if is_finished {
            state.done = true;
            state.stats.e2e = arrived - state.stats.arrived_at;
            let gaps = state.stats.output_tokens.saturating_sub(1).max(1);
            state.stats.itl_mean = state.stats.e2e.saturating_sub(state.stats.ttft) / gaps;
        }
        let delay = arrived + self.config.network_latency - self.now;
        if is_first {
            self.schedule(delay, Event::Prefilled(request));
        }
        if is_finished {
            self.schedule(delay, Event::Completed(request));
        }
    }

    /// Records a completion and schedules the requests it unblocks.
    pub(super) fn on_completed(&mut self, request: usize) {
        self.result.completion_times.push(self.now);
        let state = &self.requests[request];
        let outcome = RequestOutcome {
            output_tokens: state.stats.output_tokens,
            ..RequestOutcome::default()
        };
        let inflight = &mut self.gateways[state.gateway].inflight[state.stats.worker];
        *inflight = inflight.saturating_sub(1);
        self.record_progress(request, RequestProgress::Completed(outcome));
        self.requests[request].hashes = Arc::default();
        for dependent in self.requests[request].dependents.clone() {
            self.requests[dependent].pending_dependencies -= 1;
            if self.requests[dependent].pending_dependencies == 0 {
                let think_time = self.trace[dependent].arrival_offset;
                self.schedule(think_time, Event::Arrive(dependent));
            }
        }
        self.free_unused_tokens(request);
        // In closed-loop mode a session holds its concurrency slot until its last turn.
        if self.config.concurrency.is_some() && self.requests[request].dependents.is_empty() {
            self.schedule_next_arrival();
        }
    }

    fn send_worker_update(&mut self, worker: usize, events: Vec<KvEvent>) {
        let report = self.workers[worker].report(self.now).map(Box::new);
        if !events.is_empty() || report.is_some() {
            let update = Event::WorkerUpdate {
                worker,
                events,
                report,
            };
            self.send(1, update);
        }
    }

    pub(super) fn on_worker_update(
        &mut self,
        worker: usize,
        events: Vec<KvEvent>,
        report: Option<Box<LoadReport>>,
    ) -> Result<(), SimError> {
        let id = &self.workers[worker].id;
        match &mut self.subscriptions[worker] {
            SubscriptionState::Unsubscribed => {}
            SubscriptionState::Syncing(buffered) => buffered.extend(events),
            SubscriptionState::Synced => {
                for event in &events {
                    self.index.apply(id, WORKER_INCARNATION, event)?;
                }
            }
        }
        if let Some(report) = report {
            for core in self.shards.iter_mut().flatten() {
                core.update_load(id, WORKER_INCARNATION, self.now, &report);
            }
            self.load_reports[worker] = Some((self.now, *report));
        }
        Ok(())
    }
}
