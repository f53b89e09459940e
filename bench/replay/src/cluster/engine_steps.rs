//! Runs engine steps and delivers their tokens, KV events and load reports.

use std::sync::Arc;

use starling_engine::{SequenceId, SequenceRequest};
use starling_ids::TokenId;
use starling_kv::events::KvEvent;
use starling_protocol::decision::RequestOutcome;
use starling_protocol::load::LoadReport;
use starling_protocol::routing::RequestProgress;
use starling_protocol::sampling::{SamplingParams, StopParams};
use starling_protocol::session::TurnEnding;

use super::events::Command;
use super::{Event, ReplayCluster, WORKER_INCARNATION};
use crate::trace::RequestKind;
use crate::worker::{HEARTBEAT_INTERVAL, StepToken};

impl ReplayCluster<'_> {
    pub(super) fn submit(&mut self, worker: usize, request: usize) {
        if let Some(source) = self.requests[request].source.take() {
            if self.config.kv.host_bytes > 0 && !source.compute {
                return self.open_pull(worker, request, &source);
            }
            return self.on_command(worker, Command::OpenTransfer(request, source));
        }
        let prompt = self.take_prompt(request);
        let sequence = self.sequence_request(request, prompt);
        // A rejected request never completes and counts as failed.
        if let Ok(seq) = self.workers[worker].submit(&sequence, &self.requests[request].hashes) {
            self.send(2, Event::Admitted { request, seq });
            self.send_worker_update(worker);
        }
        self.step(worker);
    }

    /// Returns a request's prompt, which is retained only if dependent requests need it.
    pub(super) fn take_prompt(&mut self, request: usize) -> Arc<[TokenId]> {
        let state = &mut self.requests[request];
        let prompt = state.tokens.clone().unwrap_or_default();
        if state.dependents.is_empty() {
            state.tokens = None;
        }
        prompt
    }

    pub(super) fn sequence_request(
        &self,
        request: usize,
        prompt: Arc<[TokenId]>,
    ) -> SequenceRequest {
        SequenceRequest {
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
            codec: Default::default(),
            media: Vec::new(),
            trace_parent: None,
        }
    }

    pub(super) fn on_command(&mut self, worker: usize, command: Command) {
        self.commands[worker].push(command);
        if self.workers[worker].current_step.is_none() {
            self.advance(worker);
        }
    }

    /// Applies the queued commands of a worker that is between steps, and starts its next step.
    fn advance(&mut self, worker: usize) {
        let commands = std::mem::take(&mut self.commands[worker]);
        let has_commands = !commands.is_empty();
        for command in commands {
            let scheduler = &mut self.workers[worker].scheduler;
            match command {
                Command::CompleteFetch(id, blocks) => scheduler.complete_fetch(id, blocks),
                Command::ReleaseBlocks(block_ids) => scheduler.release_blocks(&block_ids),
                Command::OpenTransfer(request, source) => {
                    self.open_transfer(worker, request, &source)
                }
                Command::PinPrefix(request) => self.pin_prefix(request),
                Command::FlushPrefix(request) => self.send_from_host(request),
                Command::SubmitPrefill(request) => self.submit_prefill(request),
                Command::ImportBlocks(request) => self.import_blocks(request),
            }
        }
        self.send_worker_update(worker);
        self.step(worker);
        // No step will report the blocks that the commands pinned or released.
        if has_commands && self.workers[worker].current_step.is_none() {
            self.schedule(HEARTBEAT_INTERVAL, Event::Heartbeat { worker });
        }
    }

    pub(super) fn step(&mut self, worker: usize) {
        let Some(step) = self.workers[worker].begin_step(self.now) else {
            return;
        };
        for fetch in step.fetches {
            if let Some(id) = fetch.sequence {
                let stats = &mut self.requests[id.0 as usize].stats;
                // Pulled blocks pass through host memory.
                let host_tokens = fetch.host_blocks as u32 * self.config.kv.block_size;
                stats.peer_tokens = stats.peer_tokens.min(host_tokens);
                stats.host_tokens = host_tokens - stats.peer_tokens;
                stats.disk_tokens = fetch.disk_blocks as u32 * self.config.kv.block_size;
            }
            let command = Command::CompleteFetch(fetch.id, fetch.host_blocks + fetch.disk_blocks);
            self.schedule(fetch.ends_at - self.now, Event::Command(worker, command));
        }
        if let Some(duration) = step.duration {
            self.schedule(duration, Event::StepFinished { worker });
        }
    }

    pub(super) fn on_step_finished(&mut self, worker: usize) {
        let tokens = self.workers[worker].end_step(self.now);
        for token in &tokens {
            self.deliver(token);
        }
        self.send_prefilled_blocks(worker, &tokens);
        self.advance(worker);
    }

    /// Delivers a token to the request's gateway.
    fn deliver(&mut self, token: &StepToken) {
        let request = token.update.id.0 as usize;
        let arrived = self.now + self.config.network_latency;
        let state = &mut self.requests[request];
        state.stats.output_tokens += 1;
        if !state.dependents.is_empty() {
            state.output.push(token.id);
        }

        let is_first = !state.has_first_token;
        if is_first {
            state.has_first_token = true;
            state
                .stats
                .set_cached_tokens(token.update.cached_tokens.unwrap_or(0));
            state.stats.ttft = arrived - state.stats.arrived_at;
        }

        let is_finished = token.update.finish.is_some();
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
            ending: match state.stats.kind {
                RequestKind::AgentTurn(ending) => ending,
                _ => TurnEnding::Answer,
            },
            output_tokens: state.stats.output_tokens,
            ..RequestOutcome::default()
        };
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

    pub(super) fn send_worker_update(&mut self, worker: usize) {
        let events = self.workers[worker].take_events();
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
    ) {
        let id = &self.workers[worker].id;
        for event in &events {
            self.index.apply(id, event);
        }
        if let Some(report) = report {
            for core in &mut self.shards {
                core.update_load(id, WORKER_INCARNATION, self.now, &report);
            }
        }
    }
}
