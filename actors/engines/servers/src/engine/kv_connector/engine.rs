//! Adds KV transfer and offloading to a remote engine.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_engine::backend::{BlockId, KvMemory};
use starling_engine::interface::stall::{Progress, Stall};
use starling_engine::{
    CacheInventory, ConnectorLevel, ConnectorStatus, DisaggPhase, Engine, EngineError,
    IdentityOptions, IncomingBlocks, KvCache, MigratedSequence, SequenceId, SequenceRequest,
    StepOutput, SubmitError, UnavailableError, Waker,
};
use starling_ids::{BlockHash, TokenId};
use starling_kv::events::KvEvent;
use starling_kv::groups::CacheGroups;
use starling_kv::hash::HashSeed;
use starling_kv::index::Tier;
use starling_kv::offload::{
    DiskError, DiskStore, HostCache, OffloadBlockSpec, OffloadOptions, OffloadStats, TierReader,
};
use starling_kv_connector::{
    BlockManager, Connection, ConnectorError, ConnectorEvent, ConnectorSocket, CopyThread,
    Listener, Registrar, TransferRole,
};
use starling_kv_transport::EngineCache;
use starling_metrics::Metric;
use starling_protocol::adapters::is_on_demand;
use starling_protocol::load::EngineLoad;
use starling_protocol::model::Capabilities;
use starling_protocol::routing::is_batch_priority;
use starling_protocol::sampling::FinishReason;

use super::self_check::SelfCheck;
use crate::engine::RemoteEngine;
use crate::engine::sequence::is_self_check;
use crate::shared::api::capabilities::ConnectorSupport;

/// How long a new worker waits for a connector's hello, which names the weights and so the model
/// version. It serves while the connector registers and is checked.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a cutover waits for the engine to ask for a save of the sequence's latest blocks.
const CUTOVER_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it waits while they are being saved.
const CUTOVER_SAVE_TIMEOUT: Duration = Duration::from_secs(30);

/// What migration needs to know about a submitted sequence.
struct SequenceProgress {
    /// The prompt and, unless prefill only, the output that has been returned from [`Engine::step`].
    tokens: Vec<TokenId>,
    has_output: bool,
    /// Whether this is a prefill whose blocks go through the host cache.
    is_prefill_only: bool,
    /// Since when a cutover has been waiting for saves.
    cutover_waiting_since: Option<Instant>,
}

impl SequenceProgress {
    /// Length of the prefix to send to another worker. The last token has no KV data yet.
    fn num_transfer_tokens(&self, block_size: usize) -> usize {
        let num_computed = self.tokens.len() - 1;
        if self.is_prefill_only {
            num_computed
        } else {
            num_computed - num_computed % block_size
        }
    }
}

pub(crate) struct ConnectorEngine {
    inner: RemoteEngine,
    support: &'static ConnectorSupport,
    socket: Arc<ConnectorSocket>,
    identity: IdentityOptions,
    tiers: OffloadOptions,
    waker: Waker,
    /// Started by the first step, when `tiers` and `waker` are set.
    listener: Option<Listener>,
    /// Whether a connector reports changes of weights, even if its KV cache is not used.
    has_session: bool,
    /// `None` once the first hello has arrived or is overdue.
    hello_deadline: Option<Instant>,
    self_check: SelfCheck,
    /// A change that no step has reported yet.
    new_status: Option<ConnectorStatus>,
    /// Set only for an engine that has passed the self-check.
    connection: Option<Arc<Connection>>,
    /// An engine that has passed, and waits for the disk tier.
    passed: Option<Arc<Connection>>,
    /// Opens the disk tier, which takes long for a large directory.
    disk_opener: Option<CopyThread<Result<DiskStore, DiskError>>>,
    /// Created when the first engine passes, and kept when the engine restarts.
    blocks: Option<BlockManager>,
    /// Whether routers are kept from counting the blocks of `blocks`, which the engine cannot load.
    are_tiers_withdrawn: bool,
    /// The status message about the part of the host cache that is not page-locked.
    pin_shortfall: Option<String>,
    sequences: HashMap<SequenceId, SequenceProgress>,
    up_gauge: metrics::Gauge,
    pinned_gauge: metrics::Gauge,
}

impl ConnectorEngine {
    pub(crate) fn new(
        inner: RemoteEngine,
        support: &'static ConnectorSupport,
        worker: u16,
        socket: Arc<ConnectorSocket>,
        identity: IdentityOptions,
    ) -> Self {
        let gauge = |metric: Metric| metrics::gauge!(metric.name(), "worker" => worker.to_string());
        Self {
            inner,
            support,
            socket,
            identity,
            tiers: OffloadOptions::default(),
            waker: Arc::new(|| {}),
            listener: None,
            has_session: false,
            hello_deadline: Some(Instant::now() + HELLO_TIMEOUT),
            self_check: SelfCheck::default(),
            new_status: None,
            connection: None,
            passed: None,
            disk_opener: None,
            blocks: None,
            are_tiers_withdrawn: false,
            pin_shortfall: None,
            sequences: HashMap::new(),
            up_gauge: gauge(Metric::KvConnectorUp),
            pinned_gauge: gauge(Metric::KvConnectorBlocksPinned),
        }
    }

    /// Returns whether the blocks of a request may leave the engine. A LoRA adapter's digest may
    /// cover only its path, and never covers the engine's LoRA flags, so sharing its blocks
    /// requires a `revision` label, unless the adapter is loaded on demand.
    pub(crate) fn can_share_blocks(identity: &IdentityOptions, adapter: Option<&str>) -> bool {
        adapter.is_none_or(is_on_demand) || identity.revision.is_some()
    }

    fn block_size(&self) -> usize {
        self.capabilities().card.block_size as usize
    }

    fn cache(&self) -> Option<&HostCache> {
        Some(&self.blocks.as_ref()?.cache)
    }

    fn cache_mut(&mut self) -> Option<&mut HostCache> {
        Some(&mut self.blocks.as_mut()?.cache)
    }

    fn receive_events(&mut self) -> Result<Vec<ConnectorEvent>, EngineError> {
        if let Some(listener) = &mut self.listener {
            return listener.take_events().map_err(step_error);
        }
        let block_size = self.capabilities().card.block_size;
        let registrar = Registrar::new(
            block_size,
            self.tiers.host_bytes,
            self.identity.revision.clone(),
        );
        let listener = Listener::start(&self.socket, registrar, self.waker.clone());
        self.listener = Some(listener.map_err(thread_error)?);
        Ok(Vec::new())
    }

    fn handle_event(
        &mut self,
        event: ConnectorEvent,
        output: &mut StepOutput,
    ) -> Result<(), EngineError> {
        match (event, &mut self.blocks) {
            (ConnectorEvent::Registering(report), _) => {
                self.has_session = true;
                if self.hello_deadline.take().is_some() {
                    tracing::info!("serving while the KV connector registers and is checked");
                    self.set_status(ConnectorStatus::CHECKING);
                }
                self.inner.apply_report(report, None, output);
            }
            (ConnectorEvent::StateChanged(report, ack), _) => {
                let valid_until = ack.is_awaited().then(Instant::now);
                self.inner.apply_report(Some(report), valid_until, output);
                // The engine may go on only now that its requests have ended.
                drop(ack);
            }
            (ConnectorEvent::Connected(connection), _) => {
                self.start_self_check(connection, output)?;
            }
            (ConnectorEvent::EngineTier(reason), _) => {
                let status = ConnectorStatus::stepped_down(ConnectorLevel::EngineTier, reason);
                self.refuse_cache(status, output);
            }
            (ConnectorEvent::Rejected(reason), _) => {
                self.refuse_cache(no_connector(reason), output)
            }
            // Restarting the worker replaces the host cache.
            (ConnectorEvent::LayoutChanged, _) => {
                let reason = "the engine restarted with different model or KV cache settings";
                return Err(EngineError::Step(reason.to_owned()));
            }
            (ConnectorEvent::Job(job), _) if is_self_check(SequenceId(job.request.sequence)) => {
                self.self_check.add_job(job);
            }
            (ConnectorEvent::Job(job), Some(blocks)) => blocks.add_job(job),
            (ConnectorEvent::SequenceIdle(id), Some(blocks)) => blocks.record_idle(id),
            (ConnectorEvent::SequenceFinished(id), Some(blocks)) => blocks.finish_saves(id),
            (ConnectorEvent::Disconnected, _) => self.detach(),
            (_, None) => {}
        }
        Ok(())
    }

    /// Drops the report of an engine that is gone. Its successor may have no connector.
    fn forget_exited_engine(&mut self, output: &mut StepOutput) {
        if !self.has_session
            && self.inner.state().report().is_some()
            && matches!(
                self.inner.check_available(),
                Err(UnavailableError::Unhealthy(_))
            )
        {
            self.inner.apply_report(None, None, output);
        }
    }

    fn set_status(&mut self, status: ConnectorStatus) {
        self.inner.reports_own_tiers =
            status.level == Some(ConnectorLevel::EngineTier) && self.blocks.is_none();
        self.new_status = Some(status);
    }

    /// Steps down to a level at which the node does not use the engine's KV cache.
    fn refuse_cache(&mut self, status: ConnectorStatus, output: &mut StepOutput) {
        if self.blocks.is_some() && !std::mem::replace(&mut self.are_tiers_withdrawn, true) {
            let cleared = [Tier::Host, Tier::Disk].map(|tier| KvEvent::OffloadCleared { tier });
            output.events.extend(cleared);
        }
        self.set_status(status);
    }

    fn check_hello_timeout(&mut self, now: Instant) {
        if self.hello_deadline.take_if(|at| now >= *at).is_some() {
            let reason = "no KV connector has registered yet; serving without it. Check that the engine's flags load the connector and name this socket. A data-parallel rank on another machine cannot use the connector";
            tracing::warn!(socket = %self.socket.path.display(), "{reason}");
            self.set_status(no_connector(reason));
        }
    }

    fn start_self_check(
        &mut self,
        connection: Arc<Connection>,
        output: &mut StepOutput,
    ) -> Result<(), EngineError> {
        if self.inner.known_vocab_size().is_none() {
            let reason = "the engine tokenizes all requests, so their KV blocks cannot be shared";
            tracing::info!(reason, "the KV connector is not used");
            self.refuse_cache(no_connector(reason), output);
            return Ok(());
        }

        self.set_status(ConnectorStatus::CHECKING);
        self.self_check.connect(connection);
        self.apply_verdict(output)
    }

    fn apply_verdict(&mut self, output: &mut StepOutput) -> Result<(), EngineError> {
        if let reason @ Some(_) = self.self_check.take_delay_reason() {
            self.set_status(ConnectorStatus {
                reason,
                ..ConnectorStatus::CHECKING
            });
        }

        match self.self_check.take_verdict() {
            None => {}
            Some(Ok(connection)) => self.passed = Some(connection),
            Some(Err(error)) => {
                self.refuse_cache(no_connector(format!("self-check failed: {error}")), output);
            }
        }

        if let Some(connection) = self.passed.clone()
            && self.poll_tiers(&connection)?
        {
            self.attach(connection);
        }
        Ok(())
    }

    fn detach(&mut self) {
        self.has_session = false;
        if let Some(blocks) = &mut self.blocks {
            blocks.cancel_all_jobs();
        }
        if self.connection.is_some() {
            tracing::warn!("KV connector disconnected; keeping the host cache");
        }
        let had_passed = self.connection.take().or(self.passed.take()).is_some();
        if had_passed || self.self_check.disconnect() {
            self.set_status(no_connector("the connector disconnected"));
        }
    }

    fn attach(&mut self, connection: Arc<Connection>) {
        let host = &connection.copier.host;
        let groups = &connection.copier.groups;
        let engine_cache = &connection.copier.cache;
        tracing::info!(
            ranks = engine_cache.ranks.len(),
            sparse_groups = ?groups.sparse,
            block_bytes = host.block_bytes,
            host_cache_mib = host.region.len() >> 20,
            layout = format_args!("{:016x}", engine_cache.layout_digest),
            "KV connector registered"
        );
        if let Some(blocks) = &mut self.blocks {
            blocks.connect(&connection, Instant::now());
        }

        let status = connected_status(&connection, self.pin_shortfall.as_deref());
        if let Some(reason) = &connection.process.step_down_reason {
            let level = status.level.map(tracing::field::display);
            tracing::warn!(level, reason, "the KV connector has stepped down");
        }
        self.set_status(status);

        // The worker's next audit publishes the blocks that were withdrawn.
        self.are_tiers_withdrawn = false;
        self.passed = None;
        self.connection = Some(connection);
    }

    fn report_pin_shortfall(&mut self) {
        let (Some(connection), Some(blocks)) = (&self.connection, &self.blocks) else {
            return;
        };

        let shortfall = blocks.pinner.shortfall();
        if shortfall != self.pin_shortfall {
            let status = connected_status(connection, shortfall.as_deref());
            self.set_status(status);
            self.pin_shortfall = shortfall;
        }
    }

    /// Creates the host and disk tiers for the first engine. Returns whether they exist.
    fn poll_tiers(&mut self, connection: &Connection) -> Result<bool, EngineError> {
        if self.blocks.is_some() {
            return Ok(true);
        }
        let copier = &connection.copier;
        self.inner.set_layout_digest(copier.cache.layout_digest);

        let disk = if let Some(opener) = &self.disk_opener {
            let Some(opened) = opener.take_results().next() else {
                return Ok(false);
            };
            self.disk_opener = None;
            let log = |error: &_| tracing::error!(%error, "failed to open disk tier; continuing without it");
            opened.inspect_err(log).ok()
        } else if let Some((options, spec)) =
            self.tiers.disk.clone().zip(self.block_spec(&copier.host))
        {
            let opener = CopyThread::start("kv-open", self.waker.clone()).map_err(thread_error)?;
            opener.submit(move || DiskStore::open_or_retry(&options, spec));
            self.disk_opener = Some(opener);
            return Ok(false);
        } else {
            None
        };

        let blocks = BlockManager::start(
            copier.host.clone(),
            copier.groups.clone(),
            disk,
            &self.waker,
        );
        self.blocks = Some(blocks.map_err(thread_error)?);
        Ok(true)
    }

    fn block_spec(&self, host: &KvMemory) -> Option<OffloadBlockSpec> {
        Some(OffloadBlockSpec {
            block_bytes: host.block_bytes as usize,
            block_size: self.block_size(),
            layout_digest: self.capabilities().layout_digest?,
            seed: self.inner.unsalted_seed,
        })
    }

    fn record_output(&mut self, output: &mut StepOutput) {
        for delta in &mut output.deltas {
            let Some(sequence) = self.sequences.get_mut(&delta.id) else {
                continue;
            };
            if !sequence.has_output && !delta.tokens.is_empty() {
                sequence.has_output = true;
                if let Some(blocks) = &mut self.blocks {
                    blocks.cancel_import(delta.id);
                }
            }
            if !sequence.is_prefill_only {
                let tokens = delta.tokens.iter().map(|token| token.id);
                sequence.tokens.extend(tokens);
            }

            let has_failed = !sequence.has_output || delta.finish == Some(FinishReason::Error);
            if sequence.is_prefill_only && !has_failed {
                // The sequence stays until `migrate_out` has pinned its blocks.
                delta.finish = None;
            } else if delta.finish.is_some() {
                self.remove_sequence(delta.id);
            }
        }
        // The disk tier reads blocks only if that is faster than prefill.
        if let Some(disk) = self.cache().and_then(|cache| cache.disk.as_ref()) {
            let steps = output.measurements.iter().flatten();
            for step in steps.filter(|step| step.prefill_tokens > self.block_size() as u64) {
                disk.record_prefill(step.prefill_tokens as usize, step.duration);
            }
        }
    }

    fn add_sequence(
        &mut self,
        mut request: SequenceRequest,
        role: Option<TransferRole>,
    ) -> Result<(), SubmitError> {
        let is_staged_prefill = matches!(role, Some(TransferRole::Prefill));
        let is_prefill = is_staged_prefill || matches!(role, Some(TransferRole::DirectPrefill(_)));

        let tokens = request.prompt.to_vec();
        // The decode worker computes the last token, and cannot rewind a recurrent state to do so.
        if is_prefill && let Some((_, prefix)) = tokens.split_last() {
            request.prompt = prefix.into();
            request.sampling.routed_experts = None;
        }
        self.inner.submit(request.clone())?;

        if let (Some(connection), Some(blocks)) = (&self.connection, &mut self.blocks)
            && Self::can_share_blocks(&self.identity, request.adapter.as_deref())
            && self.inner.state().cache_epoch(request.adapter.as_deref()).is_some()
            // Prompt logprobs need logits, which loading KV blocks does not produce.
            && request.sampling.prompt_logprobs.is_none()
        {
            let loadable =
                blocks.add_sequence(request.id, request.hash_seed, &request.prompt, role);
            if is_batch_priority(request.priority) {
                blocks.mark_transient(request.id);
            }
            self.inner
                .attach_connector(connection, request.id, loadable, is_prefill);
        }

        let progress = SequenceProgress {
            tokens,
            has_output: false,
            is_prefill_only: is_staged_prefill,
            cutover_waiting_since: None,
        };
        self.sequences.insert(request.id, progress);
        Ok(())
    }

    fn remove_sequence(&mut self, id: SequenceId) -> Option<SequenceProgress> {
        if let Some(blocks) = &mut self.blocks {
            blocks.end_sequence(id, Instant::now());
        }
        self.sequences.remove(&id)
    }
}

fn connected_status(connection: &Connection, pin_shortfall: Option<&str>) -> ConnectorStatus {
    let process = &connection.process;
    let level = if process.writes_back {
        ConnectorLevel::WriteBack
    } else {
        ConnectorLevel::PlainSaves
    };
    let reasons = process.step_down_reason.as_deref().into_iter();
    let reasons = Vec::from_iter(reasons.chain(pin_shortfall));

    ConnectorStatus {
        level: Some(level),
        reason: (!reasons.is_empty()).then(|| reasons.join("; ")),
        resumes_output: process.step_down_reason.is_none(),
    }
}

fn no_connector(reason: impl Into<String>) -> ConnectorStatus {
    ConnectorStatus::stepped_down(ConnectorLevel::NoConnector, reason)
}

fn step_error(error: ConnectorError) -> EngineError {
    EngineError::Step(error.to_string())
}

fn thread_error(error: std::io::Error) -> EngineError {
    EngineError::Step(format!("failed to start the KV connector: {error}"))
}

impl Engine for ConnectorEngine {
    fn capabilities(&self) -> &Capabilities {
        self.inner.capabilities()
    }

    fn submit(&mut self, request: SequenceRequest) -> Result<(), SubmitError> {
        if request.codec.is_pass_through() {
            // The tokens are unknown and the blocks may depend on media, so none are saved or loaded.
            return self.inner.submit(request);
        }
        self.add_sequence(request, None)
    }

    fn submit_phase(
        &mut self,
        mut request: SequenceRequest,
        phase: DisaggPhase,
    ) -> Result<(), SubmitError> {
        let role = match phase {
            DisaggPhase::Native(_) => {
                return Err(SubmitError::UnsupportedTransfer("native disaggregation"));
            }
            DisaggPhase::DirectDecode(sink) => {
                return self.add_sequence(request, Some(TransferRole::DirectDecode(sink)));
            }
            DisaggPhase::Prefill => TransferRole::Prefill,
            DisaggPhase::DirectPrefill(sink) => TransferRole::DirectPrefill(sink),
        };
        if self.connection.is_none() {
            let reason = "the KV connector is disconnected or has not passed its self-check";
            return Err(SubmitError::Unavailable(reason.to_owned()));
        }

        // The decode worker discards this token and samples its own.
        request.stop.max_tokens = 1;
        request.stop.min_tokens = 0;
        request.logprobs = None;
        request.structured_output = None;
        self.add_sequence(request, Some(role))
    }

    fn cancel(&mut self, id: SequenceId) -> bool {
        let was_running = self.inner.cancel(id);
        self.remove_sequence(id).is_some() || was_running
    }

    fn step(&mut self) -> Result<StepOutput, EngineError> {
        // A server that waits for a prefill worker has nothing to show, but has not stalled.
        if self.blocks.as_ref().is_some_and(BlockManager::is_importing) {
            self.inner.record_activity();
        }

        let now = Instant::now();
        self.inner.has_connector =
            (self.connection.iter()).any(|it| it.process.step_down_reason.is_none());
        let mut output = self.inner.step()?;
        for event in self.receive_events()? {
            output.idle = false;
            self.handle_event(event, &mut output)?;
        }
        self.forget_exited_engine(&mut output);
        self.self_check.take_output(&mut output, now);
        self.record_output(&mut output);

        let cache = self.blocks.as_mut().map(|blocks| &mut blocks.cache);
        let is_busy = !self.sequences.is_empty();
        self.self_check
            .poll(&mut self.inner, cache, is_busy, &self.waker, now)?;
        self.apply_verdict(&mut output)?;
        self.check_hello_timeout(now);
        self.report_pin_shortfall();
        output.connector = self.new_status.take();

        if let Some(blocks) = &mut self.blocks {
            output.idle &= !blocks.poll(now).map_err(step_error)?;
            let counts = blocks.cache.pool().counts();
            self.pinned_gauge.set(counts.pinned + counts.filling);
        }
        output.events.extend(self.take_events());
        self.up_gauge.set(f64::from(self.connection.is_some()));
        Ok(output)
    }

    fn load(&self) -> EngineLoad {
        self.inner.load()
    }

    fn check_available(&self) -> Result<(), UnavailableError> {
        self.inner.check_available()?;
        self.hello_deadline
            .is_none()
            .then_some(())
            .ok_or(UnavailableError::ConnectorPending)
    }

    fn set_waker(&mut self, waker: Waker) {
        self.waker = waker.clone();
        self.inner.set_waker(waker);
    }

    fn list_bucket(&self, bucket: usize) -> CacheInventory {
        let mut blocks = self.inner.list_bucket(bucket);
        if let Some(cache) = self.cache() {
            blocks.retain(|(tier, _)| *tier == Tier::Device);
            if !self.are_tiers_withdrawn {
                blocks.extend(cache.list_bucket(bucket));
            }
        }
        blocks
    }

    fn take_events(&mut self) -> Vec<KvEvent> {
        let events = self.cache_mut().map(HostCache::take_events);
        events
            .filter(|_| !self.are_tiers_withdrawn)
            .unwrap_or_default()
    }

    fn kv(&mut self) -> Option<&mut dyn KvCache> {
        Some(self)
    }

    fn take_progress(&mut self) -> Progress {
        let turns = self.blocks.as_ref().map(BlockManager::count_copy_turns);
        Progress {
            copy_turns: turns.unwrap_or_default(),
            ..self.inner.take_progress()
        }
    }

    fn handle_stall(&mut self, stall: Stall) {
        self.inner.handle_stall(stall);
    }
}

impl KvCache for ConnectorEngine {
    fn memory(&self) -> Option<KvMemory> {
        Some(self.blocks.as_ref()?.memory.clone())
    }

    fn engine_cache(&self) -> Option<&Arc<EngineCache>> {
        Some(&self.connection.as_ref()?.copier.cache)
    }

    fn groups(&self) -> CacheGroups {
        match self.cache() {
            Some(cache) => cache.groups.clone(),
            None => CacheGroups::dense(self.block_size()),
        }
    }

    fn pin_prefix(&mut self, hashes: &[BlockHash], tokens: &[TokenId]) -> Vec<BlockId> {
        let cache = self.cache_mut();
        cache.map_or_else(Vec::new, |cache| cache.pin_prefix(hashes, tokens))
    }

    fn flush_prefix(&mut self, hashes: &[BlockHash]) -> Option<SequenceId> {
        self.blocks.as_mut()?.flush_prefix(hashes, Instant::now())
    }

    fn flush_sequence(&mut self, id: SequenceId) {
        if let Some(blocks) = &mut self.blocks {
            blocks.flush_sequence(id, Instant::now());
        }
    }

    fn is_flushing(&self, id: SequenceId, now: Instant) -> bool {
        (self.blocks.as_ref()).is_some_and(|blocks| blocks.is_flushing(id, now))
    }

    fn demote_prefix(&mut self, hashes: &[BlockHash]) {
        if let Some(blocks) = &mut self.blocks {
            blocks.demote_prefix(hashes);
        }
    }

    fn release_blocks(&mut self, block_ids: &[BlockId]) {
        if let Some(cache) = self.cache_mut() {
            cache.release(block_ids);
        }
    }

    fn reserve(&mut self, blocks: usize) -> Option<Vec<BlockId>> {
        self.connection.as_ref()?;
        self.blocks.as_mut()?.demote_if_full(blocks);
        let cache = self.cache_mut()?;
        if blocks > cache.pool().available() as usize {
            return None;
        }
        let block_ids = cache.allocate(blocks);
        if block_ids.len() < blocks {
            cache.release(&block_ids);
            return None;
        }
        Some(block_ids)
    }

    fn commit_blocks(&mut self, seed: HashSeed, tokens: &[TokenId], first: usize, ids: &[BlockId]) {
        if let Some(blocks) = &mut self.blocks {
            blocks.commit_received(seed, tokens, first, ids);
        }
    }

    fn pin_sequence_blocks(&mut self, id: SequenceId, from: usize) -> Option<Vec<BlockId>> {
        let sequence = self.sequences.get(&id)?;
        // Saves can run ahead of the token stream.
        let num_tokens = sequence.num_transfer_tokens(self.block_size());
        let blocks = self.blocks.as_mut()?;
        let block_ids: Vec<_> = blocks.saved_blocks(id, num_tokens).skip(from).collect();
        blocks.cache.pin(&block_ids);
        Some(block_ids)
    }

    fn poll_cutover(&mut self, id: SequenceId, now: Instant) -> bool {
        let block_size = self.block_size();
        let (Some(sequence), Some(blocks)) = (self.sequences.get_mut(&id), &self.blocks) else {
            return true;
        };
        let num_tokens = sequence.num_transfer_tokens(block_size);
        let lacks_blocks =
            blocks.saved_blocks(id, num_tokens).count() < num_tokens.div_ceil(block_size);
        // The engine may have freed the start of a short window before the flush. The target would
        // then recompute the output, whereas the next block boundary brings a whole checkpoint.
        let lacks_checkpoint = !sequence.is_prefill_only && !blocks.has_checkpoint(id, num_tokens);
        let is_behind =
            sequence.has_output && blocks.is_saving(id) && (lacks_blocks || lacks_checkpoint);

        if !is_behind {
            sequence.cutover_waiting_since = None;
            return true;
        }

        let timeout = if blocks.is_copying(id) {
            CUTOVER_SAVE_TIMEOUT
        } else if !self.support.saves_running_output && !sequence.is_prefill_only {
            Duration::ZERO
        } else {
            CUTOVER_IDLE_TIMEOUT
        };
        now >= *sequence.cutover_waiting_since.get_or_insert(now) + timeout
    }

    /// A running sequence takes only its full blocks along; the target recomputes the rest.
    fn migrate_out(&mut self, id: SequenceId, from: usize) -> Option<MigratedSequence> {
        let mut block_ids = self.pin_sequence_blocks(id, from)?;
        self.inner.cancel(id);
        let tokens = self.remove_sequence(id)?.tokens;
        let num_saved_tokens = (from + block_ids.len()) * self.block_size();
        let num_computed_tokens = num_saved_tokens.min(tokens.len() - 1);

        let blocks = self.blocks.as_mut()?;
        let checkpoint = blocks.last_checkpoint(id, num_computed_tokens);
        blocks.cache.pin(&checkpoint);
        block_ids.extend(checkpoint);

        Some(MigratedSequence {
            num_computed_tokens,
            block_ids,
            tokens,
        })
    }

    fn migrate_in(
        &mut self,
        request: SequenceRequest,
        incoming: IncomingBlocks,
    ) -> Result<(), SubmitError> {
        let local = &incoming.local;
        let received = &incoming.received;
        self.commit_blocks(request.hash_seed, &request.prompt, local.len(), received);
        self.release_blocks(local);
        self.submit(request)
    }

    /// The tiers open when the engine registers, because their block size is unknown until then.
    fn open_tiers(&mut self, options: &OffloadOptions) -> Result<(), DiskError> {
        self.tiers = options.clone();
        Ok(())
    }

    fn tier_stats(&self) -> Option<OffloadStats> {
        self.blocks.as_ref().map(|blocks| OffloadStats {
            is_exclusive: blocks.is_exclusive() && !self.are_tiers_withdrawn,
            ..blocks.cache.stats()
        })
    }

    fn tier_reader(&self) -> Option<TierReader> {
        self.cache()?.disk.as_ref().map(DiskStore::reader)
    }

    fn close_tiers(&mut self, timeout: Duration) {
        if let Some(cache) = self.cache_mut() {
            cache.close_disk(timeout);
        }
    }
}
