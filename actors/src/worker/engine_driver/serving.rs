//! The requests that an engine serves: applies commands to it, and publishes what its steps produce.
//!
//! Nothing here waits for a client or subscriber.

use std::iter::zip;
use std::sync::Arc;
use std::time::{Duration, Instant};

use itertools::izip;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_engine::{
    DisaggPhase, Engine, IncomingBlocks, SequenceDelta, SequenceError, SequenceId, SequenceRequest,
    StepOutput, SubmitError,
};
use starling_kv::offload::OffloadStats;
use starling_kv_transport::EngineCache;
use starling_protocol::load::LoadReport;
use starling_protocol::media::MEDIA_PARAM;
use starling_protocol::routing::{
    DIVERGED_PARAM, ENGINE_PARAM, INTERRUPTED_PARAM, NOT_STARTED_PARAM,
};
use tokio::sync::{oneshot, watch};

use super::load_metrics::LoadMetrics;
use super::transfer_blocks;
use crate::worker::context::WorkerContext;
use crate::worker::engine_driver::kv_event_publisher::KvEventPublisher;
use crate::worker::engine_driver::outbound_migration::OutboundMigrations;
use crate::worker::engine_driver::request_table::{
    ActiveRequest, DeltaOutcome, RequestTable, WorkerWait,
};
use crate::worker::engine_handle::block_guards::{BlockGuard, KvPoolInfo};
use crate::worker::engine_handle::command::EngineCommand;
use crate::worker::engine_handle::kv_cache_stats::InventorySummary;
use crate::worker::engine_handle::mailbox::Mailbox;
use crate::worker::engine_handle::migration::{InboundMigration, MigratedBlocks};
use crate::worker::engine_handle::request::{
    ChoiceInput, EngineRequest, EngineRequestId, RequestOutput,
};
use crate::worker::errors::{WEIGHTS_CHANGED, admission_error};
use crate::worker::state::{EngineReport, VersionedCapabilities, has_adapter};

/// Poll interval while the engine reports idle but still has requests.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A change of the engine that concerns the rest of the worker.
#[derive(Debug)]
pub(crate) enum EngineChange {
    /// The engine has a KV pool that transports can access. Happens at most once.
    KvPool(Box<KvPoolInfo>),
    /// An external engine has connected with this cache, or has disconnected.
    EngineCache(Option<Arc<EngineCache>>),
    /// The engine has started, or its availability, capabilities, identity or connector changed.
    Report(Box<EngineReport>),
}

/// What the worker's tasks read without sending a message.
pub(crate) struct Published {
    pub(crate) load: watch::Sender<LoadReport>,
    pub(crate) tier_stats: watch::Sender<Option<OffloadStats>>,
    pub(crate) inventory: watch::Sender<InventorySummary>,
}

pub(crate) struct Serving {
    mailbox: Mailbox,
    published: Published,
    is_restart: bool,
    requests: RequestTable,
    publisher: KvEventPublisher,
    load_metrics: LoadMetrics,
    outbound: OutboundMigrations,
    pending_pins: transfer_blocks::PendingPins,
    step_waiters: Vec<oneshot::Sender<()>>,
    /// Total number of admitted requests.
    admitted: u64,
    /// The engine as of its last step.
    report: Option<EngineReport>,
    reported_cache: Option<Arc<EngineCache>>,
    /// The actor takes these after each message.
    pub(crate) changes: Vec<EngineChange>,
}

impl Serving {
    pub(crate) fn new(worker: &WorkerContext, mailbox: Mailbox, published: Published) -> Self {
        let epoch = worker.state().epoch;

        Self {
            published,
            is_restart: epoch > 1,
            requests: RequestTable::new(),
            publisher: KvEventPublisher::new(worker.registration.kv_events_disabled),
            load_metrics: LoadMetrics::new(&worker.id),
            outbound: OutboundMigrations::new(mailbox.clone()),
            pending_pins: transfer_blocks::PendingPins::default(),
            step_waiters: Vec::new(),
            admitted: 0,
            report: None,
            reported_cache: None,
            changes: Vec::new(),
            mailbox,
        }
    }

    /// Reports a new engine. After a restart it must complete a step before it counts as ready, so
    /// that an engine that hangs again never becomes routable.
    pub(super) fn introduce(&mut self, engine: &mut dyn Engine) {
        self.report_kv_pool(engine);
        if !self.is_restart {
            self.report_state(engine, &mut StepOutput::default());
        }
    }

    fn report_kv_pool(&mut self, engine: &mut dyn Engine) {
        if self.load_metrics.pool_groups.is_none()
            && let Some(layout_digest) = engine.capabilities().layout_digest
            && let Some(kv) = engine.kv()
            && let Some(memory) = kv.memory()
        {
            let groups = kv.groups();
            let tier_reader = kv.tier_reader();
            let is_host_cache = kv.engine_cache().is_some();
            self.load_metrics.pool_groups = Some(groups.clone());
            self.publisher.restart_audit();
            self.changes.push(EngineChange::KvPool(Box::new(KvPoolInfo {
                layout_digest,
                memory,
                is_host_cache,
                groups,
                tier_reader,
            })));
        }
    }

    fn report_engine_cache(&mut self, engine: &mut dyn Engine) {
        let cache = engine.kv().and_then(|kv| kv.engine_cache());
        if cache.map(Arc::as_ptr) != self.reported_cache.as_ref().map(Arc::as_ptr) {
            self.reported_cache = cache.cloned();
            self.changes
                .push(EngineChange::EngineCache(self.reported_cache.clone()));
        }
    }

    /// Reports all of a step's changes at once, so that the worker never publishes a mix of old and
    /// new.
    fn report_state(&mut self, engine: &dyn Engine, output: &mut StepOutput) {
        let availability = engine.check_available();
        let capabilities = engine.capabilities();
        if let Some(report) = &self.report
            && availability == report.availability
            && *capabilities == report.capabilities.capabilities
            && output.identity.is_none()
            && output.connector.is_none()
        {
            return;
        }

        let previous = self.report.take();
        let (identity, connector) = previous.map(|old| (old.identity, old.connector)).unzip();
        let report = EngineReport {
            availability,
            capabilities: VersionedCapabilities::new(capabilities.clone()),
            identity: output.identity.take().or(identity.flatten()),
            connector: output.connector.take().or(connector.flatten()),
        };

        self.changes
            .push(EngineChange::Report(Box::new(report.clone())));
        self.report = Some(report);
    }

    /// Tells subscribers and transfers how long the running step has made no progress.
    pub(super) fn report_silence(&self, silence: Duration) {
        // The next periodic report carries it.
        self.published.load.send_if_modified(|report| {
            report.heartbeat_age_ms = u64::try_from(silence.as_millis()).unwrap_or(u64::MAX);
            false
        });
    }

    /// Refuses a request that was validated for weights which the engine has since replaced. The
    /// engine would store its blocks under the old weights' hashes.
    fn check_weights(&self, request: &EngineRequest) -> Result<(), SubmitError> {
        let Some(report) = &self.report else {
            return Err(SubmitError::Unavailable(
                "the engine is restarting".to_owned(),
            ));
        };

        let version = report.capabilities.version;
        let spec = &request.spec;
        let is_current = spec.version.is_none_or(|requested| requested == version)
            && report.identity.as_ref().is_none_or(|identity| {
                has_adapter(
                    identity,
                    spec.adapter.as_ref(),
                    spec.adapter_digest.as_ref(),
                )
            });
        is_current
            .then_some(())
            .ok_or_else(|| SubmitError::Interrupted(WEIGHTS_CHANGED.to_owned()))
    }

    /// Advances outbound migrations. Sequences can be handed to another worker only between steps.
    pub(super) fn advance_migrations(&mut self, engine: &mut dyn Engine, step_end: Instant) {
        if let Some(kv) = engine.kv() {
            self.outbound.advance(kv, &mut self.requests, step_end);
        }
    }

    /// Publishes a step's changes and KV events.
    pub(super) fn publish_step(
        &mut self,
        engine: &mut dyn Engine,
        output: &mut StepOutput,
        now: Instant,
    ) {
        self.report_silence(Duration::ZERO);
        for waiter in self.step_waiters.drain(..) {
            waiter.send(()).ok();
        }
        for id in &output.started {
            if let Some(request) = self.requests.owner_mut(*id) {
                request.wait.end(now);
            }
        }

        if let Some(info) = output.remote_cache.take() {
            self.load_metrics.remote_cache = Some(info);
        }
        self.report_kv_pool(engine);
        self.report_engine_cache(engine);
        self.report_state(engine, output);

        self.publisher.publish(&output.events);
        if !output.idle {
            self.publisher.mark_dirty();
        }
        self.audit_if_due(engine, now);
    }

    /// Delivers a step's tokens and reports the load.
    pub(super) fn deliver_step(
        &mut self,
        engine: &mut dyn Engine,
        mut output: StepOutput,
        elapsed: Duration,
    ) {
        self.requests.put_first_tokens_first(&mut output.deltas);
        for delta in output.deltas {
            let error = output.errors.get(&delta.id);
            self.deliver(engine, delta, error);
        }

        let timed_locally = output.measurements.is_none() && !output.idle;
        for step in output.measurements.iter().flatten() {
            self.load_metrics.observe_remote_step(step);
        }

        if let Some(kv) = engine.kv().filter(|_| !self.pending_pins.is_empty()) {
            self.pending_pins.poll(kv, &self.mailbox, Instant::now());
        }
        if let Some(stats) = engine.kv().and_then(|kv| kv.tier_stats()) {
            self.load_metrics.observe_tiers(&stats);
            self.published.tier_stats.send_replace(Some(stats));
        }
        self.load_metrics.observe(
            &self.published.load,
            engine.load(),
            self.admitted,
            timed_locally.then_some(elapsed),
        );
    }

    fn audit_if_due(&mut self, engine: &mut dyn Engine, now: Instant) {
        if self.publisher.time_until_audit(now) != Some(Duration::ZERO) {
            return;
        }

        self.publisher.publish(&engine.take_events());
        if let Some(summary) = self
            .publisher
            .audit(|bucket| engine.list_bucket(bucket), now)
        {
            self.published.inventory.send_replace(summary);
        }
    }

    /// Returns how long an idle engine may wait for a command, or `None` if there is no limit.
    pub(super) fn idle_timeout(&self, now: Instant) -> Option<Duration> {
        if self.requests.len() > 0 || !self.pending_pins.is_empty() {
            return Some(IDLE_POLL_INTERVAL);
        }
        self.publisher.time_until_audit(now)
    }

    pub(super) fn apply(&mut self, engine: &mut dyn Engine, command: EngineCommand) {
        if matches!(
            command,
            EngineCommand::ReserveBlocks(_)
                | EngineCommand::ImportBlocks(_)
                | EngineCommand::MigrateIn(_)
        ) {
            // These evict or store blocks, and no step may follow.
            self.publisher.mark_dirty();
        }

        match command {
            EngineCommand::Submit(request, phases) => self.submit(engine, &request, phases),
            // If the subscriber has disconnected, publishing the next updates removes its queue.
            EngineCommand::Subscribe(reply) => drop(reply.send(self.publisher.subscribe())),
            // Without a KV cache, dropping these requests fails their callers.
            EngineCommand::PinPrefix(request) => {
                if let Some(kv) = engine.kv() {
                    self.pending_pins.add(kv, &self.mailbox, *request);
                }
            }
            EngineCommand::DemotePrefix(hashes) => {
                if let Some(kv) = engine.kv() {
                    kv.demote_prefix(&hashes);
                }
            }
            EngineCommand::ReserveBlocks(request) => {
                if let Some(kv) = engine.kv() {
                    transfer_blocks::reserve(kv, &self.mailbox, *request);
                } else {
                    request.reply.send(None).ok();
                }
            }
            EngineCommand::ImportBlocks(mut import) => {
                if let Some(kv) = engine.kv() {
                    transfer_blocks::import_blocks(kv, &mut import);
                }
                self.publisher.publish(&engine.take_events());
                if let Some(engine_request) = import.engine_request {
                    self.submit(engine, &engine_request, Vec::new());
                }
            }
            EngineCommand::MigrateOut(request, migration) => {
                self.outbound.add(&self.requests, request, *migration)
            }
            EngineCommand::MigrateIn(migration) => self.migrate_in(engine, *migration),
            EngineCommand::Calibrate(steps) => {
                self.load_metrics.calibrate(&self.published.load, &steps)
            }
            EngineCommand::AwaitStep(waiter) => self.step_waiters.push(waiter),
            EngineCommand::Cancel(key) => self.abort_request(engine, key, None),
            EngineCommand::ReleaseBlocks(block_ids) => {
                if let Some(kv) = engine.kv() {
                    kv.release_blocks(&block_ids);
                }
            }
        }
    }

    /// Admits either all choices of a request or none.
    fn submit(
        &mut self,
        engine: &mut dyn Engine,
        request: &EngineRequest,
        phases: Vec<DisaggPhase>,
    ) {
        if let Err(error) = self.check_weights(request) {
            return self.finish_admission(engine, request, Err(error));
        }

        let mut phases = phases.into_iter();
        let ids = self.register_request(request);
        let result = zip(ids, &request.choices).try_for_each(|(id, input)| {
            let sequence = build_sequence_request(request, id, input);
            match phases.next() {
                Some(phase) => engine.submit_phase(sequence, phase),
                None => engine.submit(sequence),
            }
        });
        self.finish_admission(engine, request, result);
    }

    /// Adds a request to the table and returns one sequence ID per choice.
    fn register_request(&mut self, request: &EngineRequest) -> Vec<SequenceId> {
        let attempt = (request.context.request, request.context.attempt);
        let active = ActiveRequest {
            outbox: request.outbox.clone(),
            migratable_as: request.is_migratable.then_some(attempt),
            wait: WorkerWait::Since(request.received_at),
        };
        let choices = request.choices.iter().map(|input| input.choice);
        self.requests.insert(request.key, choices, active)
    }

    /// Reports the admission result. Aborts the request if it was rejected or its caller was
    /// canceled.
    fn finish_admission(
        &mut self,
        engine: &mut dyn Engine,
        request: &EngineRequest,
        result: Result<(), SubmitError>,
    ) {
        let EngineRequest { key, outbox, .. } = request;
        if let Err(error) = result {
            self.abort_request(engine, *key, None);
            outbox
                .try_send(RequestOutput::Fail(admission_error(&error)))
                .ok();
        } else {
            self.admitted += 1;
            if outbox
                .try_send(RequestOutput::Admitted(self.admitted))
                .is_err()
            {
                self.abort_request(engine, *key, None);
            }
        }
    }

    /// Resumes a request migrated from another worker.
    fn migrate_in(&mut self, engine: &mut dyn Engine, migration: InboundMigration) {
        let InboundMigration {
            engine_request,
            migrated_blocks,
        } = migration;
        let result = self.resume_choices(engine, &engine_request, migrated_blocks);
        self.publisher.publish(&engine.take_events());
        self.finish_admission(engine, &engine_request, result);
    }

    /// Hands each choice and its blocks to the engine. On failure, the remaining guards release theirs.
    fn resume_choices(
        &mut self,
        engine: &mut dyn Engine,
        engine_request: &EngineRequest,
        blocks: Vec<MigratedBlocks>,
    ) -> Result<(), SubmitError> {
        self.check_weights(engine_request)?;

        let ids = self.register_request(engine_request);
        if ids.len() != blocks.len() || ids.is_empty() {
            return Err(SubmitError::MigrationMismatch {
                choices: ids.len(),
                with_blocks: blocks.len(),
            });
        }

        let kv = engine.kv();
        let kv = kv.ok_or(SubmitError::UnsupportedTransfer("migration"))?;
        for (id, input, migrated) in izip!(ids, &engine_request.choices, blocks) {
            let received = migrated.received.map(BlockGuard::into_block_ids);
            let incoming = IncomingBlocks {
                local: migrated.cached.into_block_ids(),
                received: received.unwrap_or_default(),
                num_computed_tokens: migrated.num_computed_tokens,
            };
            kv.migrate_in(build_sequence_request(engine_request, id, input), incoming)?;
        }
        Ok(())
    }

    /// Sends a sequence's step output to its response stream.
    fn deliver(
        &mut self,
        engine: &mut dyn Engine,
        delta: SequenceDelta,
        error: Option<&SequenceError>,
    ) {
        match self.requests.apply(delta) {
            DeltaOutcome::Unknown => {}
            DeltaOutcome::Frame {
                key,
                mut frame,
                last,
            } => {
                let Some(request) = self.requests.get_mut(key) else {
                    return;
                };
                frame.worker_wait_ms = request.wait.take_ms();

                if request
                    .outbox
                    .try_send(RequestOutput::Frame(frame))
                    .is_err()
                {
                    self.abort_request(engine, key, None);
                } else if last && let Some((request, _)) = self.requests.remove(key) {
                    request.outbox.try_send(RequestOutput::End).ok();
                }
            }
            DeltaOutcome::Failed { key } => {
                let error = match error {
                    Some(error) => to_rpc_error(error),
                    None => RpcError::internal("the engine failed on this request"),
                };
                self.abort_request(engine, key, Some(error));
            }
        }
    }

    /// Cancels a request's sequences, which releases their blocks, and sends `error` to the client.
    fn abort_request(
        &mut self,
        engine: &mut dyn Engine,
        key: EngineRequestId,
        error: Option<RpcError>,
    ) {
        let Some((request, unfinished)) = self.requests.remove(key) else {
            return;
        };
        for id in unfinished {
            // No effect if the sequence was rejected or has finished.
            engine.cancel(id);
        }
        if let Some(error) = error {
            request.outbox.try_send(RequestOutput::Fail(error)).ok();
        }
        self.load_metrics
            .observe(&self.published.load, engine.load(), self.admitted, None);
    }
}

fn to_rpc_error(error: &SequenceError) -> RpcError {
    let (kind, param) = match error {
        SequenceError::Unavailable(_) => (RpcErrorKind::Unavailable, None),
        SequenceError::NotStarted(_) => (RpcErrorKind::Unavailable, Some(NOT_STARTED_PARAM)),
        SequenceError::Interrupted(_) => (RpcErrorKind::Draining, Some(INTERRUPTED_PARAM)),
        SequenceError::Failed(_) => (RpcErrorKind::Internal, None),
        SequenceError::Diverged | SequenceError::Unparsable(_) => {
            (RpcErrorKind::Internal, Some(DIVERGED_PARAM))
        }
        SequenceError::Busy(_) => (RpcErrorKind::Overloaded, None),
        SequenceError::Rejected(_) => (RpcErrorKind::Invalid, Some(ENGINE_PARAM)),
        SequenceError::Media(_) => (RpcErrorKind::Invalid, Some(MEDIA_PARAM)),
    };
    RpcError {
        param: param.map(str::to_owned),
        ..RpcError::new(kind, error.to_string())
    }
}

/// Builds the sequence for one choice, with its own seed and its remaining token budget.
fn build_sequence_request(
    engine_request: &EngineRequest,
    id: SequenceId,
    input: &ChoiceInput,
) -> SequenceRequest {
    let EngineRequest { spec, context, .. } = engine_request;
    let mut sampling = spec.sampling.clone();
    sampling.seed = sampling.seed.wrapping_add(u64::from(input.choice));
    if input.num_output_tokens > 0 {
        // The client received the prompt logprobs with the first token.
        sampling.prompt_logprobs = None;
    }

    let mut stop = spec.stop.clone();
    let remaining = stop.max_tokens.saturating_sub(input.num_output_tokens);
    stop.max_tokens = remaining.max(1);

    SequenceRequest {
        id,
        prompt: input.tokens.clone(),
        resumed_tokens: input.num_output_tokens,
        adapter: spec.adapter.clone(),
        hash_seed: engine_request.hash_seed,
        sampling,
        stop,
        logprobs: spec.logprobs,
        priority: context.priority,
        structured_output: spec.structured_output.clone(),
        codec: spec.codec.clone(),
        media: spec.media.clone(),
        trace_parent: context.trace_parent.clone(),
    }
}
