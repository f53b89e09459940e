//! The engine thread's loop: applies commands, runs a step and delivers its outputs.
//!
//! The loop never blocks on a client or subscriber. If it fails, all output channels close, streams
//! end with a typed error and the worker actor restarts.

mod load_metrics;
pub(crate) mod thread;
mod transfer_blocks;

use std::collections::HashMap;
use std::iter::zip;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::FutureExt;
use itertools::izip;
use load_metrics::LoadMetrics;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_engine::simulated::faults::{FaultSwitch, FaultyEngine};
use starling_engine::stall::report_progress;
use starling_engine::{
    CacheInventory, Engine, EngineError, IncomingBlocks, LoadedModel, SequenceDelta, SequenceError,
    SequenceId, SequenceRequest, StepOutput, SubmitError,
};
use starling_ids::{Incarnation, WorkerId};
use starling_kv::offload::{OffloadOptions, OffloadStats};
use starling_kv_transport::EngineCache;
use starling_protocol::load::LoadReport;
use starling_protocol::media::MEDIA_PARAM;
use starling_protocol::model::EngineLimits;
use starling_protocol::routing::{
    DIVERGED_PARAM, ENGINE_PARAM, INTERRUPTED_PARAM, NOT_STARTED_PARAM,
};
use tokio::sync::{mpsc, watch};

use super::errors::WEIGHTS_CHANGED;
use super::kv_event_publisher::KvEventPublisher;
use super::migration::outbound::OutboundMigrations;
use super::request_table::{DeltaOutcome, RequestTable};
use super::state::{EngineReport, VersionedCapabilities, has_adapter};
use crate::engine_handle::block_guards::{BlockGuard, BlockReleaser, KvPoolInfo};
use crate::engine_handle::command::EngineCommand;
use crate::engine_handle::handle::CancelQueue;
use crate::engine_handle::migration::{InboundMigration, MigratedBlocks, PendingMigrations};
use crate::engine_handle::request::{ChoiceInput, EngineRequest, EngineRequestId, RequestOutput};
use crate::engine_handle::watchdog::Watchdog;

/// Poll interval while the engine reports idle but still has requests.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a step may be delayed so that sequences migrating to this worker can join it. Also
/// capped at half the previous step's duration.
const MAX_MIGRATION_WAIT: Duration = Duration::from_millis(40);

/// Time allowed for flushing persistent state on graceful shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// An event from the engine thread to the worker actor.
#[derive(Debug)]
pub(crate) enum EngineLoopEvent {
    /// The engine has a KV pool that transports can access. Sent at most once.
    KvPool(Box<KvPoolInfo>),
    /// An external engine has connected with this cache, or has disconnected.
    EngineCache(Option<Arc<EngineCache>>),
    /// The engine has started, or its availability, capabilities, identity or connector changed.
    Report(Box<EngineReport>),
    /// The thread failed or panicked.
    Exited(EngineError),
}

pub(crate) struct EngineArgs {
    pub(crate) worker: WorkerId,
    pub(crate) incarnation: Incarnation,
    pub(crate) model: Arc<dyn LoadedModel>,
    pub(crate) commands: Receiver<EngineCommand>,
    pub(crate) cancels: Arc<CancelQueue>,
    pub(crate) load: watch::Sender<LoadReport>,
    pub(crate) watchdog: Arc<Watchdog>,
    pub(crate) limits: Arc<OnceLock<EngineLimits>>,
    pub(crate) tiers: OffloadOptions,
    pub(crate) tier_stats_tx: watch::Sender<Option<OffloadStats>>,
    /// Starts at 1 and increases with each worker restart.
    pub(crate) epoch: u64,
    pub(crate) kv_events_disabled: bool,
    /// Fault injection for simulated engines.
    pub(crate) faults: Option<FaultSwitch>,
    pub(crate) release_queue: Arc<BlockReleaser>,
    pub(crate) pending_migrations: Arc<PendingMigrations>,
    pub(crate) notify: Box<dyn Fn(EngineLoopEvent) + Send>,
}

/// Builds the engine and steps it until `stop` is set. Reports a failure or panic to the actor.
pub(super) async fn run(args: EngineArgs, stop: &AtomicBool) {
    let body = AssertUnwindSafe(async { EngineLoop::new(&args).run(stop).await });
    let reason = match body.catch_unwind().await {
        Ok(Ok(())) => return,
        Ok(Err(reason)) => reason,
        Err(panic) => {
            let text = panic.downcast_ref::<&str>().copied();
            let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
            EngineError::Panic(text.unwrap_or("no text").to_owned())
        }
    };
    tracing::error!(worker = %args.worker, %reason, "engine thread exited");
    (args.notify)(EngineLoopEvent::Exited(reason));
}

/// The engine and its requests.
struct EngineLoop<'a> {
    args: &'a EngineArgs,
    engine: Box<dyn Engine>,
    requests: RequestTable<mpsc::Sender<RequestOutput>>,
    publisher: KvEventPublisher,
    load_metrics: LoadMetrics,
    outbound: OutboundMigrations,
    /// When each migrated request stopped on its source. Removed at its first local output.
    paused_at: HashMap<EngineRequestId, Instant>,
    /// Total number of admitted requests.
    admitted: u64,
    /// The engine as of its last step.
    report: EngineReport,
    is_report_sent: bool,
    reported_kv_pool: bool,
    reported_cache: Option<Arc<EngineCache>>,
}

impl<'a> EngineLoop<'a> {
    fn new(args: &'a EngineArgs) -> Self {
        let mut engine = args.model.create_worker_engine(args.worker.index);
        if let Some(switch) = &args.faults {
            engine = Box::new(FaultyEngine::new(engine, switch.clone()));
        }
        if let Some(Err(error)) = engine.kv().map(|kv| kv.open_tiers(&args.tiers)) {
            tracing::error!(worker = %args.worker, %error, "failed to open disk tier; continuing without it");
        }
        engine.set_waker(args.release_queue.waker());

        let publisher = KvEventPublisher::new(
            args.worker.clone(),
            args.incarnation,
            args.epoch,
            args.kv_events_disabled,
        );
        let report = EngineReport {
            availability: engine.check_available(),
            capabilities: VersionedCapabilities::new(engine.capabilities().clone()),
            identity: None,
            connector: None,
        };

        Self {
            args,
            engine,
            requests: RequestTable::new(),
            publisher,
            load_metrics: LoadMetrics::new(&args.worker),
            outbound: OutboundMigrations::new(args.release_queue.clone()),
            paused_at: HashMap::new(),
            admitted: 0,
            report,
            is_report_sent: false,
            reported_kv_pool: false,
            reported_cache: None,
        }
    }

    /// Notifies the actor once the engine has a KV pool.
    fn report_kv_pool(&mut self) {
        if !self.reported_kv_pool
            && let Some(layout_digest) = self.engine.capabilities().layout_digest
            && let Some(kv) = self.engine.kv()
            && let Some(memory) = kv.memory()
        {
            let groups = kv.groups();
            let tier_reader = kv.tier_reader();
            let is_host_cache = kv.engine_cache().is_some();
            self.reported_kv_pool = true;
            self.load_metrics.serves_offloaded = true;
            self.load_metrics.pool_groups = Some(groups.clone());
            (self.args.notify)(EngineLoopEvent::KvPool(Box::new(KvPoolInfo {
                layout_digest,
                memory,
                is_host_cache,
                groups,
                tier_reader,
            })));
        }
    }

    /// Notifies the actor when an external engine connects or disconnects.
    fn report_engine_cache(&mut self) {
        let cache = self.engine.kv().and_then(|kv| kv.engine_cache());
        if cache.map(Arc::as_ptr) != self.reported_cache.as_ref().map(Arc::as_ptr) {
            self.reported_cache = cache.cloned();
            (self.args.notify)(EngineLoopEvent::EngineCache(self.reported_cache.clone()));
        }
    }

    /// Notifies the actor of all of a step's changes at once, so that the worker never publishes a
    /// mix of old and new.
    fn report_state(&mut self, output: &mut StepOutput) {
        let report = &mut self.report;
        let availability = self.engine.check_available();
        let capabilities = self.engine.capabilities();
        if self.is_report_sent
            && availability == report.availability
            && *capabilities == report.capabilities.capabilities
            && output.identity.is_none()
            && output.connector.is_none()
        {
            return;
        }

        if availability.is_ok() {
            self.args.limits.get_or_init(|| capabilities.limits.clone());
        }
        *report = EngineReport {
            availability,
            capabilities: VersionedCapabilities::new(capabilities.clone()),
            identity: output.identity.take().or(report.identity.take()),
            connector: output.connector.take().or(report.connector.take()),
        };

        self.is_report_sent = true;
        (self.args.notify)(EngineLoopEvent::Report(Box::new(report.clone())));
    }

    /// Refuses a request that was validated for weights which the engine has since replaced. The
    /// engine would store its blocks under the old weights' hashes.
    fn check_weights(&self, request: &EngineRequest) -> Result<(), SubmitError> {
        let version = self.report.capabilities.version;
        let is_current = request.version.is_none_or(|requested| requested == version)
            && self.report.identity.as_ref().is_none_or(|identity| {
                has_adapter(
                    identity,
                    request.adapter.as_ref(),
                    request.adapter_digest.as_ref(),
                )
            });
        is_current
            .then_some(())
            .ok_or_else(|| SubmitError::Interrupted(WEIGHTS_CHANGED.to_owned()))
    }

    async fn run(mut self, stop: &AtomicBool) -> Result<(), EngineError> {
        self.args.watchdog.heartbeat.attach_to_current_thread();
        self.report_kv_pool();
        // Only the first engine is reported ready at once. After a restart it must complete a step
        // first, so that an engine that hangs again never becomes routable.
        if self.args.epoch == 1 {
            self.report_state(&mut StepOutput::default());
        }

        self.step_until_stopped(stop).await?;
        if let Some(kv) = self.engine.kv() {
            kv.close_tiers(CLOSE_TIMEOUT);
        }
        Ok(())
    }

    async fn step_until_stopped(&mut self, stop: &AtomicBool) -> Result<(), EngineError> {
        let mut step_end = Instant::now();
        let mut step_time = Duration::ZERO;
        while self.drain_commands(stop) {
            self.advance_migrations(step_end);
            self.wait_for_migrations(step_time, stop).await;
            let step_start = Instant::now();
            let output = self.start_step(step_start)?;
            let idle = output.idle;
            self.wait_until(step_start + output.simulated_time, stop)
                .await;
            step_end = Instant::now();
            step_time = self.finish_step(output, step_start);
            if idle && !self.wait_for_command().await {
                break;
            }
        }
        Ok(())
    }

    /// Advances outbound migrations. Sequences can be handed to another worker only between steps.
    fn advance_migrations(&mut self, step_end: Instant) {
        if let Some(kv) = self.engine.kv() {
            self.outbound.advance(kv, &mut self.requests, step_end);
        }
    }

    /// Runs a step and publishes its KV events.
    fn start_step(&mut self, now: Instant) -> Result<StepOutput, EngineError> {
        let mut output = self.engine.step()?;
        if let Some(info) = output.remote_cache.take() {
            self.load_metrics.remote_cache = Some(info);
        }
        self.report_kv_pool();
        self.report_engine_cache();
        self.report_state(&mut output);
        self.publisher.publish(std::mem::take(&mut output.events));
        if !output.idle {
            self.publisher.mark_dirty();
        }
        self.publish_digests_if_due(now);
        Ok(output)
    }

    /// Delivers a step's output and reports the load. Returns the step's duration, or zero if the
    /// engine was idle.
    fn finish_step(&mut self, output: StepOutput, step_start: Instant) -> Duration {
        for delta in output.deltas {
            let error = output.errors.get(&delta.id);
            self.deliver(delta, error, step_start);
        }

        let elapsed = if output.simulated_time.is_zero() {
            step_start.elapsed()
        } else {
            output.simulated_time
        };

        let timed_locally = output.measurements.is_none() && !output.idle;
        for step in output.measurements.iter().flatten() {
            self.load_metrics.observe_remote_step(step);
        }

        if let Some(stats) = self.engine.kv().and_then(|kv| kv.tier_stats()) {
            self.load_metrics.observe_tiers(&stats);
            self.args.tier_stats_tx.send_replace(Some(stats));
        }
        self.load_metrics.observe(
            &self.args.load,
            self.engine.load(),
            self.admitted,
            timed_locally.then_some(elapsed),
        );

        if output.idle { Duration::ZERO } else { elapsed }
    }

    fn publish_digests_if_due(&mut self, now: Instant) {
        if self.publisher.time_until_digests(now) == Some(Duration::ZERO) {
            self.publisher.publish(self.engine.take_events());
            let CacheInventory { device, offloaded } = self.engine.inventory();
            self.publisher.publish_digests(&device, &offloaded, now);
        }
    }

    /// Applies all queued commands. Returns `false` if the thread should stop.
    fn drain_commands(&mut self, stop: &AtomicBool) -> bool {
        loop {
            report_progress();
            if stop.load(Ordering::Acquire) {
                return false;
            }
            self.apply_cancels();
            match self.args.commands.try_recv() {
                Ok(command) => self.apply(command),
                Err(TryRecvError::Empty) => return true,
                Err(TryRecvError::Disconnected) => return false,
            }
        }
    }

    /// Returns how long an idle engine may wait for a command, or `None` if there is no limit.
    fn idle_timeout(&self, now: Instant) -> Option<Duration> {
        if self.requests.len() > 0 {
            return Some(IDLE_POLL_INTERVAL);
        }
        self.publisher.time_until_digests(now)
    }

    async fn next_command(
        &self,
        timeout: Option<Duration>,
    ) -> Result<EngineCommand, RecvTimeoutError> {
        let command = starling_platform::thread::recv(&self.args.commands, timeout).await;
        // Engines that run as tasks share a thread.
        self.args.watchdog.heartbeat.attach_to_current_thread();
        command
    }

    /// Blocks while the engine is idle. Returns `false` if the command channel has closed.
    async fn wait_for_command(&mut self) -> bool {
        match self.next_command(self.idle_timeout(Instant::now())).await {
            Ok(command) => self.apply(command),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return false,
        }
        true
    }

    /// Briefly waits for migrating sequences that their source worker has already stopped. If they
    /// missed this step, they would stay paused until the next.
    async fn wait_for_migrations(&mut self, step_time: Duration, stop: &AtomicBool) {
        let pending_migrations = &self.args.pending_migrations;
        let timeout = if step_time.is_zero() {
            MAX_MIGRATION_WAIT
        } else {
            MAX_MIGRATION_WAIT.min(step_time / 2)
        };
        while let Some(deadline) = pending_migrations.deadline(timeout) {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.next_command(Some(remaining)).await {
                Ok(command) if !stop.load(Ordering::Acquire) => self.apply(command),
                _ => return pending_migrations.clear_deadline(),
            }
            self.apply_cancels();
        }
    }

    /// Waits out a simulated step while applying commands.
    async fn wait_until(&mut self, deadline: Instant, stop: &AtomicBool) {
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() || stop.load(Ordering::Acquire) {
                return;
            }
            report_progress();
            match self.next_command(Some(remaining)).await {
                Ok(command) => self.apply(command),
                Err(_) => return,
            }
            self.apply_cancels();
        }
    }

    fn apply(&mut self, command: EngineCommand) {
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
            EngineCommand::Submit(engine_request) => self.submit(*engine_request),
            EngineCommand::Subscribe(options, reply) => {
                let queue = self.publisher.resume(options).or_else(|| {
                    let CacheInventory { device, offloaded } = self.engine.inventory();
                    self.publisher.subscribe(&device, &offloaded, options)
                });
                // If the subscriber has disconnected, publishing the next KV events removes its
                // queue.
                reply.send(queue).ok();
            }
            EngineCommand::ResyncBuckets(subscriber, request) => {
                self.publisher.publish(self.engine.take_events());
                let CacheInventory { device, offloaded } = self.engine.inventory();
                self.publisher
                    .send_buckets(subscriber, request, &device, &offloaded);
            }
            // Without a KV cache, dropping these requests fails their callers.
            EngineCommand::PinPrefix(request) => {
                if let Some(kv) = self.engine.kv() {
                    transfer_blocks::pin_prefix(kv, &self.args.release_queue, *request);
                }
            }
            EngineCommand::ReserveBlocks(request) => {
                if let Some(kv) = self.engine.kv() {
                    transfer_blocks::reserve(kv, &self.args.release_queue, *request);
                } else {
                    request.reply.send(None).ok();
                }
            }
            EngineCommand::ImportBlocks(mut import) => {
                if let Some(kv) = self.engine.kv() {
                    transfer_blocks::import_blocks(kv, &mut import);
                }
                self.publisher.publish(self.engine.take_events());
                if let Some(engine_request) = import.engine_request {
                    self.submit(*engine_request);
                }
            }
            EngineCommand::MigrateOut(migration) => self.outbound.add(*migration),
            EngineCommand::MigrateIn(migration) => self.migrate_in(*migration),
            EngineCommand::Calibrate(steps) => self.load_metrics.calibrate(&self.args.load, &steps),
            EngineCommand::Wake => {}
        }
    }

    fn apply_cancels(&mut self) {
        let released = self.args.release_queue.take();
        if let Some(kv) = self.engine.kv().filter(|_| !released.is_empty()) {
            kv.release_blocks(&released);
        }
        for key in self.args.cancels.take() {
            self.abort_request(key, None);
        }
    }

    /// Admits either all choices of a request or none.
    fn submit(&mut self, mut engine_request: EngineRequest) {
        if let Err(error) = self.check_weights(&engine_request) {
            return self.finish_admission(engine_request, Err(error));
        }

        let mut phases = std::mem::take(&mut engine_request.phases).into_iter();
        let ids = self.register_request(&engine_request);
        let result = zip(ids, &engine_request.choices).try_for_each(|(id, input)| {
            let request = build_sequence_request(&engine_request, id, input);
            match phases.next() {
                Some(phase) => self.engine.submit_phase(request, phase),
                None => self.engine.submit(request),
            }
        });
        self.finish_admission(engine_request, result);
    }

    /// Adds a request to the table and returns one sequence ID per choice.
    fn register_request(&mut self, engine_request: &EngineRequest) -> Vec<SequenceId> {
        let choices = engine_request.choices.iter().map(|input| input.choice);
        self.requests
            .insert(engine_request.key, choices, engine_request.outbox.clone())
    }

    /// Reports the admission result. Aborts the request if it was rejected or its caller was
    /// canceled.
    fn finish_admission(&mut self, engine_request: EngineRequest, result: Result<(), SubmitError>) {
        let key = engine_request.key;
        if let Err(error) = result {
            self.abort_request(key, None);
            engine_request.admission.send(Err(error)).ok();
        } else {
            self.admitted += 1;
            if engine_request.admission.send(Ok(self.admitted)).is_err() {
                self.abort_request(key, None);
            }
        }
    }

    /// Resumes a request migrated from another worker.
    fn migrate_in(&mut self, migration: InboundMigration) {
        drop(migration.pending);
        let engine_request = migration.engine_request;
        if let Some(paused_at) = migration.paused_at {
            self.paused_at.insert(engine_request.key, paused_at);
        }

        let result = self.resume_choices(&engine_request, migration.migrated_blocks);
        self.publisher.publish(self.engine.take_events());
        self.finish_admission(engine_request, result);
    }

    /// Hands each choice and its blocks to the engine. On failure, the remaining guards release theirs.
    fn resume_choices(
        &mut self,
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

        let kv = self.engine.kv();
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
        delta: SequenceDelta,
        error: Option<&SequenceError>,
        step_start: Instant,
    ) {
        match self.requests.apply(delta) {
            DeltaOutcome::Unknown => {}
            DeltaOutcome::Frame { key, frame, last } => {
                if let Some(paused_at) = self.paused_at.remove(&key) {
                    self.load_metrics
                        .observe_migration_pause(step_start.saturating_duration_since(paused_at));
                }

                let try_send = |outbox: &mpsc::Sender<RequestOutput>| {
                    outbox.try_send(RequestOutput::Frame(frame)).is_ok()
                };
                if !self.requests.outbox(key).is_some_and(try_send) {
                    self.abort_request(key, None);
                } else if last && let Some((outbox, _)) = self.requests.remove(key) {
                    outbox.try_send(RequestOutput::End).ok();
                }
            }
            DeltaOutcome::Failed { key } => {
                let error = match error {
                    Some(error) => to_rpc_error(error),
                    None => RpcError::internal("the engine failed on this request"),
                };
                self.abort_request(key, Some(error));
            }
        }
    }

    /// Cancels a request's sequences, which releases their blocks, and sends `error` to the client.
    fn abort_request(&mut self, key: EngineRequestId, error: Option<RpcError>) {
        self.paused_at.remove(&key);
        let Some((outbox, unfinished)) = self.requests.remove(key) else {
            return;
        };
        for id in unfinished {
            // No effect if the sequence was rejected or has finished.
            self.engine.cancel(id);
        }
        if let Some(error) = error {
            outbox.try_send(RequestOutput::Fail(error)).ok();
        }
        self.load_metrics
            .observe(&self.args.load, self.engine.load(), self.admitted, None);
    }
}

fn to_rpc_error(error: &SequenceError) -> RpcError {
    let (kind, param) = match error {
        SequenceError::Unavailable(_) => (RpcErrorKind::Unavailable, None),
        SequenceError::NotStarted(_) => (RpcErrorKind::Unavailable, Some(NOT_STARTED_PARAM)),
        SequenceError::Interrupted(_) => (RpcErrorKind::Draining, Some(INTERRUPTED_PARAM)),
        SequenceError::Failed(_) => (RpcErrorKind::Internal, None),
        SequenceError::Diverged => (RpcErrorKind::Internal, Some(DIVERGED_PARAM)),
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
    let mut sampling = engine_request.sampling.clone();
    sampling.seed = sampling.seed.wrapping_add(u64::from(input.choice));
    if input.num_output_tokens > 0 {
        // The client received the prompt logprobs with the first token.
        sampling.prompt_logprobs = None;
    }

    let mut stop = engine_request.stop.clone();
    let remaining = stop.max_tokens.saturating_sub(input.num_output_tokens);
    stop.max_tokens = remaining.max(1);

    SequenceRequest {
        id,
        prompt: input.tokens.clone(),
        resumed_tokens: input.num_output_tokens,
        adapter: engine_request.adapter.clone(),
        hash_seed: engine_request.hash_seed,
        sampling,
        stop,
        logprobs: engine_request.logprobs,
        priority: engine_request.priority,
        structured_output: engine_request.structured_output.clone(),
        pass_through: engine_request.pass_through.clone(),
        media: engine_request.media.clone(),
        trace_parent: engine_request.trace_parent.clone(),
    }
}
