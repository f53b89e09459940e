//! [`Engine`] implementation that forwards requests to a remote server and tracks their load.
//!
//! Steps never block: the I/O tasks wake the engine when events arrive. Requests beyond
//! `--max-num-seqs` wait in a bounded local queue, lowest priority value first. Priorities are
//! applied here and in routers, because each kind of server interprets them differently.
//!
//! The engine owns the requests and what is known about the server. Its tasks report to it in
//! [`messages`].

mod capacity;
mod completion;
pub(crate) mod control;
pub(crate) mod health;
mod io_tasks;
pub(crate) mod kv_connector;
mod kv_events;
mod messages;
mod native_disagg;
mod parse_queue;
mod sent_prefixes;
pub(crate) mod sequence;
pub(crate) mod task_context;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use starling_engine::identity::KvIdentity;
use starling_engine::interface::native_disagg::NativePhase;
use starling_engine::interface::stall::{Progress, Stall};
use starling_engine::{
    CacheInventory, CacheIsolation, DisaggPhase, Engine, EngineError, EngineIdentity, KvCache,
    RemoteCacheInfo, SequenceDelta, SequenceError, SequenceId, SequenceRequest, StepMeasurement,
    StepOutput, SubmitError, UnavailableError, Waker,
};
use starling_kv::events::KvEvent;
use starling_kv::groups::CacheGroups;
use starling_kv::hash::{HashSeed, block_hashes};
use starling_kv::index::Tier;
use starling_kv_connector::{Connection, LoadablePrefix, StateReport};
use starling_metrics::Metric;
use starling_protocol::extra_params::LOGPROB_TOKEN_IDS;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::load::EngineLoad;
use starling_protocol::media::toggle_marks;
use starling_protocol::model::Capabilities;
use starling_protocol::pass_through::EngineApi;
use starling_protocol::probe::ProbeKind;
use starling_protocol::sampling::{FinishReason, SamplingParams};

use self::capacity::{Capacity, SentRequests};
use crate::engine::io_tasks::{CancelGuard, IoTasks};
use crate::engine::kv_events::cached_blocks::{BlockInventory, PrefixHit};
use crate::engine::messages::{IoEvent, IoRequest, Traffic};
use crate::engine::native_disagg::call::{NativeCall, NativeDisagg};
use crate::engine::sent_prefixes::SentPrefixes;
use crate::engine::sequence::{PROBE_ID, RemoteSequence, is_self_check};
use crate::engine::task_context::TaskContext;
use crate::shared::api::pass_through;
use crate::shared::api::resume::{self, ResumeMethod};
use crate::shared::api::{ServerKind, constraint, requests};
use crate::shared::protocol::json_fields::{epoch_salt, field_mut};
use crate::shared::protocol::stream_parser::StreamParser;
use crate::shared::protocol::types::{RequestContext, RequestError, ResponseChunk, StreamEnd};
use crate::shared::state::metrics::ServerLoad;
use crate::shared::state::{Change, ServerPhase, ServerState, StateTracker};

/// Whether a server that is up does its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Liveness {
    Working,
    /// The server is silent, and keeps its requests until it decodes or completes one, or a probe.
    Stalled,
    /// The server is unavailable until it completes a probe. See [`Stall::Hung`].
    Hung(Duration),
}

/// A request running on the server. Dropping it cancels the HTTP request.
struct InflightRequest {
    sequence: RemoteSequence,
    _cancel: CancelGuard,
}

/// A request in the local queue.
struct WaitingRequest {
    request: SequenceRequest,
    /// The server's form of the request's structured output.
    constraint: Option<constraint::Field>,
    connector: Option<ConnectorParams>,
    phase: Option<NativePhase>,
}

/// What the KV connector adds to a request.
struct ConnectorParams {
    kv_transfer_params: serde_json::Value,
    /// Length of the prefix that the server can load instead of computing it.
    num_loadable_tokens: u32,
}

pub(crate) struct RemoteEngine {
    capabilities: Capabilities,
    /// Caps the context length that the server reports.
    max_model_len: u32,
    pub(crate) kind: ServerKind,
    context: Arc<TaskContext>,
    io: IoTasks,
    /// `None` while the server is healthy.
    unavailable_reason: Option<UnavailableError>,
    /// The server's name for the model.
    served_name: Option<String>,
    /// See [`IoRequest::defers_grammar`].
    defers_grammar: Arc<OnceLock<bool>>,
    server_load: ServerLoad,
    capacity: Capacity,
    inventory: BlockInventory,
    /// `None` once the server has reported a cache hit count.
    sent_prefixes: Option<SentPrefixes>,
    /// Whether any response of this run of the server had a cache hit count. `None` until one ends.
    reports_cached_tokens: Option<bool>,
    cache_info: RemoteCacheInfo,
    /// Whether a KV connector that has passed the self-check is connected.
    pub(crate) has_connector: bool,
    /// Whether the events of the server's own tiers count although it has a KV connector.
    pub(crate) reports_own_tiers: bool,
    state: StateTracker,
    /// The hash seed of requests without a cache salt: that of the weights at start-up.
    pub(crate) unsalted_seed: HashSeed,
    /// Keyed by priority, then arrival order.
    waiting: BTreeMap<(i32, u64), WaitingRequest>,
    arrival_counter: u64,
    native: Option<Arc<NativeDisagg>>,
    running: BTreeMap<SequenceId, InflightRequest>,
    /// Sent to the health check at the end of each step.
    traffic: Traffic,
    /// Only the cumulative token counters are kept here. `load` computes the other fields on
    /// demand.
    totals: EngineLoad,
    /// The last time a sequence received its first token, which marks the end of its prefill.
    last_prefill_end: Option<Instant>,
    /// The signs of progress that the worker has not taken yet.
    progress: Progress,
    /// The worker's verdict, on which the next step acts.
    new_stall: Option<Stall>,
    liveness: Liveness,
    last_stall_at: Option<Instant>,
    /// Cancels the latest probe requests when dropped.
    probes: Vec<CancelGuard>,
}

impl RemoteEngine {
    /// Starts the I/O tasks, which begin health checks immediately.
    pub(crate) fn start(
        mut capabilities: Capabilities,
        context: Arc<TaskContext>,
        max_model_len: Option<u32>,
    ) -> Self {
        let capacity = Capacity::new(&capabilities.limits);
        capacity.advertise(&mut capabilities.limits);

        let options = &context.options;
        let card = &capabilities.card;
        let traffic = Traffic {
            num_running: 0,
            ..*context.traffic.borrow()
        };
        context.traffic.send_replace(traffic);

        Self {
            kind: options.kind,
            unavailable_reason: Some(UnavailableError::Starting(options.url.to_string())),
            served_name: None,
            defers_grammar: Arc::default(),
            server_load: ServerLoad::default(),
            capacity,
            inventory: BlockInventory::default(),
            sent_prefixes: Some(SentPrefixes::default()),
            reports_cached_tokens: None,
            cache_info: RemoteCacheInfo {
                groups: CacheGroups::dense(card.block_size as usize),
                has_offload_tiers: false,
                offload_capacity: None,
            },
            has_connector: false,
            reports_own_tiers: false,
            state: StateTracker::default(),
            unsalted_seed: card.hash_seed,
            waiting: BTreeMap::new(),
            arrival_counter: 0,
            native: NativeDisagg::new(options).map(Arc::new),
            running: BTreeMap::new(),
            traffic,
            totals: EngineLoad::default(),
            last_prefill_end: None,
            progress: Progress::default(),
            new_stall: None,
            liveness: Liveness::Working,
            last_stall_at: None,
            probes: Vec::new(),
            max_model_len: max_model_len.unwrap_or(u32::MAX),
            io: IoTasks::start(context.clone()),
            context,
            capabilities,
        }
    }

    /// Lets a request save its blocks and load a prefix. Call after `submit` and before the next step.
    pub(crate) fn attach_connector(
        &mut self,
        connection: &Connection,
        id: SequenceId,
        loadable: LoadablePrefix,
        prefill_only: bool,
    ) {
        let serial = self.state().report().map_or(0, |report| report.serial);
        let num_tokens = loadable.num_tokens.max(loadable.num_device_tokens);
        let params = ConnectorParams {
            kv_transfer_params: connection.request_params(id, serial, loadable, prefill_only),
            num_loadable_tokens: u32::try_from(num_tokens).unwrap_or(u32::MAX),
        };

        let mut entries = self.waiting.values_mut();
        if let Some(entry) = entries.rfind(|entry| entry.request.id == id) {
            entry.connector = Some(params);
        }
    }

    /// Tells the watchdog that the server's silence has a cause other than a stall.
    pub(crate) fn record_activity(&mut self) {
        self.progress.has_activity = true;
    }

    pub(crate) fn set_layout_digest(&mut self, digest: u64) {
        self.capabilities.layout_digest = Some(digest);
    }

    /// Returns the vocabulary size or a lower bound. `None` if no request carries token IDs.
    pub(crate) fn known_vocab_size(&self) -> Option<u32> {
        let card = &self.capabilities.card;
        if card.processing.has_tokenizer() {
            return Some(card.vocab_size);
        }
        Some(self.context.expected.token_routes.as_ref()?.min_vocab_size)
    }

    pub(crate) fn state(&self) -> &StateTracker {
        &self.state
    }

    /// Records the KV connector's report; see [`StateTracker::apply_report`].
    pub(crate) fn apply_report(
        &mut self,
        report: Option<Arc<StateReport>>,
        valid_until: Option<Instant>,
        output: &mut StepOutput,
    ) {
        self.io.report.send_replace(report.clone());
        self.context.trigger_health_check();

        let change = self.state.apply_report(report, valid_until);
        self.end_affected_requests(&change, output);
    }

    /// Maximum number of prompt plus output tokens.
    fn max_context(&self) -> usize {
        self.capabilities.card.context_length as usize
    }

    fn handle_event(&mut self, event: IoEvent, now: Instant, output: &mut StepOutput) {
        match event {
            IoEvent::Chunk(id, chunk) => self.handle_chunk(id, chunk, now, output),
            IoEvent::KvEvents(events) => self.handle_kv_events(events, output),
            IoEvent::CacheGroups(groups) => {
                self.cache_info.groups = groups;
                output.remote_cache = Some(self.cache_info.clone());
            }
            IoEvent::State(state) => {
                self.update_capacity(&state);
                self.update_state(*state, now, output);
            }
            IoEvent::Unresponsive if self.liveness == Liveness::Working => {
                self.apply_stall(Stall::Server, now, output)
            }
            IoEvent::Unresponsive => {}
            IoEvent::Load(load) => {
                self.progress.has_activity |= load.progress != self.server_load.progress;
                self.server_load = load;
                if let Some(blocks) = self.server_kv_blocks() {
                    self.capabilities.limits.kv_blocks = blocks;
                }
                self.update_offload_tier(output);
            }
            IoEvent::Available(metadata) => {
                let card = &mut self.capabilities.card;
                let reported = metadata.context_length.unwrap_or(card.context_length);
                card.context_length = reported.min(self.max_model_len);

                self.served_name = metadata.served_name;
                self.unavailable_reason = None;
                self.update_up_gauge();
                if self.liveness != Liveness::Working {
                    self.send_probe();
                }
            }
            IoEvent::Unavailable(reason) => {
                // A restarted server may have other flags.
                self.defers_grammar = Arc::default();
                self.server_load = ServerLoad::default();
                self.capacity.reset();
                self.set_reports_cached_tokens(None, output);
                self.fail_all(&reason, output);
                self.unavailable_reason = Some(UnavailableError::Unhealthy(reason));
                self.update_up_gauge();
            }
        }
    }

    fn handle_kv_events(&mut self, mut events: Vec<KvEvent>, output: &mut StepOutput) {
        // The host and disk tiers are reserved for the KV connector. Routers send peers to pull from
        // these tiers, and the connector cannot serve the blocks of the server's own.
        if self.context.options.connector_socket.is_some() && !self.reports_own_tiers {
            events.retain(|event| event.tier() == Tier::Device);
        }

        for event in &events {
            match event {
                KvEvent::Stored { .. } => self.record_activity(),
                // A weight update clears the cache.
                KvEvent::Cleared => self.context.trigger_health_check(),
                KvEvent::OffloadStored { .. } if !self.cache_info.has_offload_tiers => {
                    self.cache_info.has_offload_tiers = true;
                    output.remote_cache = Some(self.cache_info.clone());
                }
                _ => {}
            }
            self.inventory.apply(event);
        }
        output.events.extend(events);

        let capacity = self.inventory.offload_capacity();
        if capacity != self.cache_info.offload_capacity {
            self.cache_info.offload_capacity = capacity;
            output.remote_cache = Some(self.cache_info.clone());
        }
    }

    /// Takes the server's own offload tier from its metrics, if no KV events describe that tier. The hits
    /// of Starling's connector and of a native transfer are not those of such a tier.
    fn update_offload_tier(&mut self, output: &mut StepOutput) {
        let options = &self.context.options;
        if options.has_kv_events() || options.connector_socket.is_some() || self.native.is_some() {
            return;
        }

        let tier = self.server_load.offload_tier;
        let block_size = u64::from(self.capabilities.card.block_size);
        let tokens = tier.and_then(|tier| tier.capacity_tokens);
        let cache_info = RemoteCacheInfo {
            groups: self.cache_info.groups.clone(),
            has_offload_tiers: tier.is_some(),
            offload_capacity: tokens.and_then(|tokens| (tokens / block_size).try_into().ok()),
        };
        if cache_info != self.cache_info {
            self.cache_info = cache_info.clone();
            output.remote_cache = Some(cache_info);
        }
    }

    /// Applies a poll, which ends with `state` whether or not the server reports its load.
    fn update_capacity(&mut self, state: &ServerState) {
        let sent = self.sent_requests();
        let used_blocks = self.server_used_blocks();
        self.capacity.stated = state.traits.limits;
        self.capacity.observe(&self.server_load, used_blocks, sent);
        self.capacity.advertise(&mut self.capabilities.limits);
    }

    fn identity(&self, state: &ServerState) -> EngineIdentity {
        EngineIdentity {
            omits_cached_tokens: self.reports_cached_tokens == Some(false),
            ..state.identity()
        }
    }

    fn set_reports_cached_tokens(&mut self, reports: Option<bool>, output: &mut StepOutput) {
        let previous = std::mem::replace(&mut self.reports_cached_tokens, reports);
        if (previous == Some(false)) != (reports == Some(false)) {
            output.identity = Some(self.identity(self.state.observed()));
        }
    }

    fn update_state(&mut self, state: ServerState, now: Instant, output: &mut StepOutput) {
        count_changes(self.state.observed(), &state);
        let identity = self.identity(&state);
        if identity != self.identity(self.state.observed()) {
            output.identity = Some(identity);
        }

        let card = &mut self.capabilities.card;
        card.weights = state.tag;
        card.checkpoint = format!("{} {}", state.weights, state.configuration)
            .trim_end()
            .to_owned();
        // Another seed needs a cache salt. The other servers lose their cache with their weights.
        if self.kind.capabilities.cache_isolation == CacheIsolation::Salted {
            let identity = KvIdentity {
                model: &card.id,
                checkpoint: &state.weights,
                numerics: self.kind.name,
                bundle_digest: &card.bundle_digest,
                revision: self.context.checkpoint.options.revision.as_deref(),
            };
            card.hash_seed = identity.hash_seed();
        }

        let change = self.state.apply_state(state, now);
        self.end_affected_requests(&change, output);
    }

    fn end_affected_requests(&mut self, change: &Change, output: &mut StepOutput) {
        let running = self.running.values().map(|entry| &entry.sequence);
        let errors: Vec<_> = running
            .map(|sequence| (&sequence.request, sequence.last_token_at))
            .chain(self.waiting.values().map(|entry| (&entry.request, None)))
            .filter_map(|(request, last_token_at)| {
                Some((
                    request.id,
                    change.error_for(request.adapter.as_deref(), last_token_at)?,
                ))
            })
            .collect();

        for (id, error) in errors {
            self.cancel(id);
            fail(id, error, output);
        }
    }

    /// Validates a request and adds it to the local queue.
    fn enqueue(
        &mut self,
        mut request: SequenceRequest,
        phase: Option<NativePhase>,
    ) -> Result<(), SubmitError> {
        requests::strip_model_defaults(
            self.kind,
            &mut request,
            self.context.codec.sampling_defaults,
        );
        if resume::depends_on_output(self.kind, &request)
            && !self.state.observed().traits.has_seed_bug
        {
            // Another server may have to regenerate the output, for which it needs the same seed.
            request.sampling.is_seed_generated = false;
        }

        let prompt = request.prompt.len();
        let context = self.max_context();
        let vocab = self.context.codec.vocab_size;
        if prompt == 0 && !request.codec.is_pass_through() {
            return Err(SubmitError::EmptyPrompt);
        }
        if prompt >= context {
            return Err(SubmitError::TooLong { prompt, context });
        }
        let unmarked = toggle_marks(&request.prompt, &request.media);
        if let Some(id) = unmarked
            .iter()
            .copied()
            .find(|id| !self.capabilities.card.may_have_token(*id))
        {
            return Err(SubmitError::UnknownToken { id, vocab });
        }

        let seed = self.unsalted_seed;
        let unsupported = requests::unsupported_param(self.kind, &request, seed);
        if let Some(param) = unsupported.or(self.restrict_routed_experts(&mut request.sampling)) {
            return Err(SubmitError::Unsupported {
                param,
                engine: self.kind.name,
            });
        }

        let mut constraint = None;
        if let Some(structured_output) = &request.structured_output {
            structured_output.validate()?;
            constraint = Some(constraint::request_field(self.kind, structured_output)?);
        }

        self.check_admissible(&request)?;
        // The next step sends as many of the waiting requests as there are free slots.
        let free_slots = self.capacity.max_sent().saturating_sub(self.running.len());
        let waiting = self.waiting.len().saturating_sub(free_slots);
        let limit = self.capacity.max_waiting();
        if waiting >= limit {
            return Err(SubmitError::QueueFull { waiting, limit });
        }

        self.arrival_counter += 1;
        let priority = if needs_slot(&request) {
            request.priority
        } else {
            i32::MIN
        };
        let entry = WaitingRequest {
            request,
            constraint,
            connector: None,
            phase,
        };
        self.waiting.insert((priority, self.arrival_counter), entry);
        Ok(())
    }

    /// Stops asking for routed experts that this server cannot stream. Returns the name of the
    /// parameter if the request requires them.
    fn restrict_routed_experts(&self, sampling: &mut SamplingParams) -> Option<&'static str> {
        let experts = sampling.routed_experts?;
        let can_stream = if self.kind.capabilities.codec.is_some() {
            // vLLM's token route streams no prompt logprobs, and not all of the listed tokens.
            self.context.expected.token_routes.is_some()
                && sampling.prompt_logprobs.is_none()
                && !sampling.extra.contains(LOGPROB_TOKEN_IDS)
        } else {
            !experts.is_npy
        };

        // A decode server has no rows for a prompt that another server computed.
        if can_stream && self.native.is_none() {
            return None;
        }
        sampling.routed_experts = None;
        experts.is_required.then_some(experts.param())
    }

    /// Fails unless the server is serving with the weights that `request` was routed to.
    fn check_admissible(&self, request: &SequenceRequest) -> Result<(), SubmitError> {
        self.check_available().map_err(|reason| match reason {
            UnavailableError::Paused | UnavailableError::Asleep | UnavailableError::Updating => {
                SubmitError::Interrupted(reason.to_string())
            }
            _ => SubmitError::Unavailable(reason.to_string()),
        })?;

        if !self.state.observed().codec.supports(&request.codec) {
            return Err(SubmitError::Interrupted(
                "the server has no token routes".to_owned(),
            ));
        }

        let adapter = request.adapter.as_deref();
        let may_splice = request.resumed_tokens > 0 && self.state.cache_epoch(adapter).is_none();
        if may_splice || adapter.is_some_and(|name| self.state.is_adapter_stale(name)) {
            return Err(SubmitError::Interrupted(
                "the LoRA adapter was replaced".to_owned(),
            ));
        }
        Ok(())
    }

    fn apply_stall(&mut self, stall: Stall, now: Instant, output: &mut StepOutput) {
        match stall {
            Stall::Server => {
                if self.liveness == Liveness::Working {
                    tracing::warn!(engine = %self.kind, "engine stalled; its requests wait unless another worker can take them");
                    self.liveness = Liveness::Stalled;
                    self.last_stall_at = Some(now);
                    self.update_up_gauge();
                }
                self.send_probe();
            }
            Stall::Hung(timeout) => {
                let reason = UnavailableError::Hung(timeout).to_string();
                tracing::error!(engine = %self.kind, reason, "engine hangs; restart the server if it does not recover");
                self.liveness = Liveness::Hung(timeout);
                self.fail_all(&reason, output);
                self.send_probe();
            }
            Stall::Requests(expired) => {
                for id in expired {
                    self.remove_sequence(id);
                    let reason = "timed out waiting for the server's next token";
                    fail(id, SequenceError::Unavailable(reason.to_owned()), output);
                }
            }
        }
    }

    /// Records a chunk as progress. Only the last chunk of a probe ends a hang.
    fn record_chunk(&mut self, id: SequenceId, chunk: &ResponseChunk) {
        if matches!(chunk.end, Some(StreamEnd::Error(_))) {
            self.progress.has_refused = true;
            return;
        }

        self.progress.has_output = true;
        // A stream can open without the model, but a response that is one document cannot.
        let has_document = (chunk.parsed.iter()).any(|output| !output.document.is_empty());
        self.traffic.num_outputs += u64::from(chunk.has_new_tokens() || has_document);

        let has_recovered = match self.liveness {
            Liveness::Working => false,
            // A server that cannot decode may still return the first token of each new request.
            Liveness::Stalled => {
                let has_token = |entry: &InflightRequest| entry.sequence.last_token_at.is_some();
                chunk.end.is_some() || self.running.get(&id).is_some_and(has_token)
            }
            Liveness::Hung(_) => id == PROBE_ID && chunk.end.is_some(),
        };
        if has_recovered {
            tracing::info!(engine = %self.kind, "the server has recovered");
            self.liveness = Liveness::Working;
            self.update_up_gauge();
        }
    }

    /// Sends a short completion request to check whether a stalled server has recovered. The
    /// watchdog asks for another if it fails.
    fn send_probe(&mut self) {
        let prompt = self.context.codec.encode("1, 2, 3,").unwrap_or_default();
        let card = &self.capabilities.card;
        let hash_seed = card.hash_seed;
        let specs = ProbeKind::Recovery { prompt }.build_for_each_api(card);

        let send = |spec: GenerateSpec| {
            let probe = SequenceRequest {
                id: PROBE_ID,
                prompt: spec.prompt.into(),
                resumed_tokens: 0,
                adapter: None,
                hash_seed,
                sampling: spec.sampling,
                stop: spec.stop,
                logprobs: spec.logprobs,
                priority: 0,
                structured_output: None,
                codec: spec.codec,
                media: Vec::new(),
                trace_parent: None,
            };
            self.send(&probe, None, None, None).ok()
        };
        self.probes = specs.into_iter().filter_map(send).collect();
    }

    /// Encodes a request and passes it to the I/O tasks.
    fn send(
        &mut self,
        request: &SequenceRequest,
        constraint: Option<constraint::Field>,
        connector: Option<ConnectorParams>,
        phase: Option<NativePhase>,
    ) -> Result<CancelGuard, RequestError> {
        let context = RequestContext {
            model: self.served_name.as_deref(),
            codec: &self.context.codec,
            seed: self.unsalted_seed,
            has_salted_prompts: self.traffic.has_salted_prompts,
        };

        let is_resumed = request.resumed_tokens > 0;
        let method = ResumeMethod::select(self.kind, request, self.has_connector);
        let original =
            (method == ResumeMethod::Regenerate).then(|| resume::original_request(request));
        let request = original.as_ref().unwrap_or(request);

        let adapter = request.adapter.as_deref();
        let epoch = self.state.cache_epoch(adapter).unwrap_or_else(rand::random);

        let defers_grammar = self.defers_grammar.clone();
        let mut native = None;
        let mut call = if let Some(payload) = request.codec.pass_through() {
            let http_request = pass_through::build_request(self.kind, request, payload, &context)?;
            let parser = Box::<StreamParser>::default();
            IoRequest {
                constrained: None,
                ..IoRequest::new(request, http_request, parser, defers_grammar)
            }
        } else {
            native = self.native.clone().map(|shared| {
                Box::new(NativeCall {
                    shared,
                    phase,
                    weights_epoch: epoch,
                    sequence: request.clone(),
                    queue_delay: estimate_queue_delay(&self.running),
                })
            });
            let http_request = requests::build_request(self.kind, request, constraint, &context)?;
            let parser = self.kind.response_parser(request, context.codec);
            IoRequest::new(request, http_request, parser, defers_grammar)
        };

        let body = &mut call.http_request.body;
        let capabilities = self.kind.capabilities;
        // A server's own flush is optional, and a connector would spread the stale blocks.
        if epoch != 0 && (capabilities.keeps_stale_blocks || self.state.report().is_some()) {
            body["cache_salt"] = epoch_salt(request.hash_seed, epoch).into();
        }
        if let Some(payload) = request.codec.pass_through()
            && body.get("cache_salt").is_some()
            && (self.state.observed().traits.unsalted_apis).contains(&payload.api)
        {
            return Err(RequestError::Unsalted(payload.api.path()));
        }
        // The connector's parameters describe the prompt with the earlier output.
        if let Some(params) = connector
            && let Some(support) = &capabilities.connector
            && original.is_none()
        {
            *field_mut(body, support.params_field) = params.kv_transfer_params;

            // A vLLM that captures routed experts loads no blocks whose rows it has to return.
            if self.context.expected.token_routes.is_some()
                && request.sampling.routed_experts.is_none()
                && request.media.is_empty()
            {
                body["routed_experts_prompt_start"] = request.prompt.len().into();
            }
        }
        if method == ResumeMethod::Connector {
            resume::mark_output(self.kind, body, request);
        }

        let state = self.state.observed();
        call.adapter_files = adapter.and_then(|name| state.adapters.get(name)?.files.clone());
        let is_polled = state.are_weights_polled || (adapter.is_some() && state.report.is_none());
        call.needs_confirmation = is_resumed && is_polled;
        call.resumes_parsers = state.codec.has_token_routes && !state.codec.defers_resumed_parsing;
        Ok(self.io.submit(call, native))
    }

    fn update_up_gauge(&self) {
        metrics::gauge!(Metric::EngineUp.name(), "engine" => self.kind.name).set(f64::from(
            self.unavailable_reason.is_none() && self.liveness == Liveness::Working,
        ));
    }

    /// Returns the server's KV capacity in blocks.
    fn server_kv_blocks(&self) -> Option<u32> {
        let tokens = self.server_load.kv_capacity_tokens?;
        let blocks = tokens.div_ceil(self.capabilities.card.block_size.into());
        Some(u32::try_from(blocks).unwrap_or(u32::MAX))
    }

    /// Returns the KV blocks in use at the last poll.
    fn server_used_blocks(&self) -> Option<u32> {
        Some((self.server_load.kv_usage? * f64::from(self.server_kv_blocks()?)) as u32)
    }

    fn sent_requests(&self) -> SentRequests {
        let mut sent = SentRequests::default();
        let mut blocks = 0;
        for InflightRequest { sequence, .. } in self.running.values() {
            let has_token = sequence.last_token_at.is_some();
            if has_token || sequence.request.codec.is_pass_through() {
                sent.num_started += u32::from(needs_slot(&sequence.request));
            } else {
                sent.num_pending += 1;
            }
            if !has_token {
                sent.prefill_tokens += sequence.num_prefill_tokens();
            }
            blocks += sequence.num_blocks(self.capabilities.card.block_size);
        }

        sent.blocks = u32::try_from(blocks).unwrap_or(u32::MAX);
        sent
    }

    /// Fails all running and waiting requests.
    fn fail_all(&mut self, reason: &str, output: &mut StepOutput) {
        for id in std::mem::take(&mut self.running).into_keys() {
            fail(id, SequenceError::Unavailable(reason.to_owned()), output);
        }
        for entry in std::mem::take(&mut self.waiting).into_values() {
            let error = SequenceError::NotStarted(reason.to_owned());
            fail(entry.request.id, error, output);
        }
    }

    fn handle_chunk(
        &mut self,
        id: SequenceId,
        mut chunk: ResponseChunk,
        now: Instant,
        output: &mut StepOutput,
    ) {
        let inflight = self.running.get(&id);
        let call = inflight.and_then(|it| it.sequence.request.codec.pass_through());
        if call.is_some_and(|call| call.api == EngineApi::Render)
            && let Some(parsed) = &mut chunk.parsed
        {
            // A prompt that fits is charged when it runs.
            parsed
                .prompt_tokens
                .take_if(|count| (*count as usize) < self.max_context());
        }

        if inflight.is_none_or(|inflight| inflight.sequence.runs_model()) {
            self.record_chunk(id, &chunk);
        }

        // The request may have been canceled.
        let Some(inflight) = self.running.get_mut(&id) else {
            return;
        };
        if (1..=inflight.sequence.num_tokens_to_verify).contains(&chunk.tokens.len()) {
            // Regenerated tokens yield no delta, but their time is not prefill time.
            inflight.sequence.last_token_at = Some(now);
        }
        let delta = match inflight.sequence.apply_chunk(chunk, &self.context.codec) {
            Ok(Some(delta)) => delta,
            Ok(None) => return,
            Err(error) => {
                if matches!(error, SequenceError::Interrupted(_)) {
                    self.context.trigger_health_check();
                }
                self.remove_sequence(id);
                return fail(id, error, output);
            }
        };

        let sequence = &inflight.sequence;
        if delta.finish.is_some() && sequence.runs_model() && !is_self_check(id) {
            // One count settles it, because a response that the worker cuts short has no usage.
            let reports = sequence.cached_reported || self.reports_cached_tokens == Some(true);
            self.set_reports_cached_tokens(Some(reports), output);
        }

        let num_tokens = match &delta.parsed {
            Some(output) if delta.tokens.is_empty() => {
                usize::try_from(output.new_tokens).unwrap_or(0)
            }
            // Self-checks would distort the token counts and the step rates.
            None if is_self_check(id) => 0,
            _ => delta.tokens.len(),
        };
        self.totals.tokens_generated += num_tokens as u64;
        if num_tokens > 0 {
            let step = self.estimate_step_time(id, num_tokens, now);
            output.measurements.get_or_insert_default().extend(step);
        }

        let prefill = self.take_prefill_time(id);
        output.measurements.get_or_insert_default().extend(prefill);

        if delta.finish.is_some() {
            self.remove_sequence(id);
        }
        output.deltas.push(delta);
    }

    /// Returns a sequence's prefill time once it is known how many tokens were computed. Without KV
    /// events, that is when the server reports its usage, or at once for a prompt that is new.
    fn take_prefill_time(&mut self, id: SequenceId) -> Option<StepMeasurement> {
        let sequence = &mut self.running.get_mut(&id)?.sequence;
        if sequence.cached_reported {
            self.sent_prefixes = None;
        }
        let is_cache_hit_known = sequence.cached_reported
            || sequence.has_new_prompt
            || (self.inventory.len() > 0 && !sequence.request.codec.is_pass_through());
        let step = sequence.prefill_step.take_if(|_| is_cache_hit_known)?;

        (!sequence.is_mostly_loaded()).then_some(StepMeasurement {
            prefill_tokens: sequence.num_prefill_tokens().max(1),
            ..step
        })
    }

    /// Estimates the duration of a server step from token arrival times. The gap between tokens of
    /// the oldest sequence gives a decode time, provided no sequence is still prefilling. A first
    /// token gives a prefill time, which is left for [`Self::take_prefill_time`].
    fn estimate_step_time(
        &mut self,
        id: SequenceId,
        tokens: usize,
        now: Instant,
    ) -> Option<StepMeasurement> {
        let sequence = &mut self.running.get_mut(&id)?.sequence;
        let previous_token_at = sequence.last_token_at.replace(now);
        // Only a first token or the oldest sequence yields a sample, so skip the scan otherwise.
        if previous_token_at.is_some() && self.running.keys().next() != Some(&id) {
            return None;
        }

        let is_decoding = |inflight: &&InflightRequest| inflight.sequence.last_token_at.is_some();
        let num_decoding = self.running.values().filter(is_decoding).count();
        let mut running = self.running.values();
        let is_any_prefilling = running.any(|inflight| inflight.sequence.is_prefilling());
        let sequence = &mut self.running.get_mut(&id)?.sequence;

        match previous_token_at {
            Some(last) => {
                let elapsed = now.saturating_duration_since(last)
                    / u32::try_from(tokens).unwrap_or(u32::MAX).max(1);
                (!is_any_prefilling).then_some(StepMeasurement {
                    duration: elapsed,
                    prefill_tokens: 0,
                    sampled_tokens: num_decoding as u64,
                })
            }
            None if sequence.is_prefilled_remotely || sequence.is_mostly_loaded() => None,
            // Its first token comes with the other sequence's, as if its prefill took no time.
            None if sequence.shares_prefill => None,
            None => {
                // Assume that the server prefills prompts sequentially.
                let previous_end = self.last_prefill_end.replace(now);
                let prefill_start = previous_end
                    .unwrap_or(sequence.sent_at)
                    .max(sequence.sent_at);

                sequence.prefill_step = Some(StepMeasurement {
                    duration: now.saturating_duration_since(prefill_start),
                    prefill_tokens: sequence.num_prompt_tokens,
                    sampled_tokens: num_decoding as u64,
                });
                None
            }
        }
    }

    /// Removes a running sequence and, if its prefill completed, counts its prompt tokens.
    fn remove_sequence(&mut self, id: SequenceId) {
        let Some(InflightRequest { sequence, .. }) = self.running.remove(&id) else {
            return;
        };
        if sequence.last_token_at.is_none() {
            return;
        }
        let computed = sequence.num_prefill_tokens();
        self.totals.tokens_prefilled += computed;
        self.totals.tokens_cached += u64::from(sequence.num_cached_tokens);
        if sequence.request.resumed_tokens > 0 {
            self.totals.tokens_recomputed += computed;
        }
    }

    fn num_used_slots(&self) -> usize {
        let requests = self.running.values().map(|entry| &entry.sequence.request);
        requests.filter(|request| needs_slot(request)).count()
    }

    /// Sends waiting requests to the server, up to the concurrency limit.
    fn dispatch_waiting(&mut self, now: Instant, output: &mut StepOutput) {
        let max_num_seqs = self.capacity.max_sent();
        while self.unavailable_reason.is_none() && !self.waiting.is_empty() {
            let has_slot =
                self.running.len() < max_num_seqs || self.num_used_slots() < max_num_seqs;
            let next = self.waiting.first_entry();
            let Some(next) = next.filter(|next| has_slot || !needs_slot(&next.get().request))
            else {
                return;
            };

            let entry = next.remove();
            let id = entry.request.id;
            match self.dispatch(entry, now) {
                Ok(()) => output.started.push(id),
                Err(error) => fail(id, SequenceError::rejected(error), output),
            }
        }
    }

    fn dispatch(&mut self, entry: WaitingRequest, now: Instant) -> Result<(), RequestError> {
        let WaitingRequest {
            mut request,
            constraint,
            connector,
            phase,
        } = entry;
        let remaining_context = self.max_context().saturating_sub(request.prompt.len());
        let remaining_context = u32::try_from(remaining_context).unwrap_or(u32::MAX);
        request.stop.max_tokens = request.stop.max_tokens.min(remaining_context).max(1);

        let is_first_salted =
            request.hash_seed != self.unsalted_seed && !self.traffic.has_salted_prompts;
        if is_first_salted {
            // Sent before the request, in case the worker restarts before this step ends.
            self.traffic.has_salted_prompts = true;
            self.context.traffic.send_replace(self.traffic);
        }
        let isolation = self.kind.capabilities.cache_isolation;
        if is_first_salted && isolation == CacheIsolation::DisablesCache {
            tracing::warn!(
                "prefix caching disabled: {} cannot isolate tenants (see cache-group=public)",
                self.kind
            );
        }

        let has_ticket = matches!(phase, Some(NativePhase::Decode(_)));
        let is_prefill_only = matches!(phase, Some(NativePhase::Prefill(_)));
        let loadable = connector.as_ref().map(|params| params.num_loadable_tokens);
        let method = ResumeMethod::select(self.kind, &request, self.has_connector);
        let _cancel = self.send(&request, constraint, connector, phase)?;

        let hit = self.estimate_hit(&request);
        let [cached, offloaded] =
            [hit.device, hit.offloaded].map(|tokens| u32::try_from(tokens).unwrap_or(u32::MAX));
        let loadable = loadable.unwrap_or(offloaded);

        let mut sequence = RemoteSequence::new(request, cached.max(loadable), now);
        sequence.num_loaded_tokens = loadable.saturating_sub(cached);
        sequence.is_prefilled_remotely = has_ticket;
        let mut others = self.running.values();
        sequence.shares_prefill = others.any(|other| sequence.shares_prefill_with(&other.sequence));
        if sequence.request.resumed_tokens > 0 && !is_prefill_only {
            sequence.resume(method);
        }
        if let Some(sent) = self
            .sent_prefixes
            .as_mut()
            .filter(|_| sequence.runs_model())
        {
            sequence.has_new_prompt = match sequence.request.codec.pass_through() {
                Some(request) => !request.has_media && sent.insert_json(&request.body),
                None => self.inventory.len() == 0 && sent.insert(&sequence.request.prompt),
            };
        }

        let id = sequence.request.id;
        self.running
            .insert(id, InflightRequest { sequence, _cancel });
        Ok(())
    }

    /// Estimates the cached prefix length from the server's KV events.
    fn estimate_hit(&self, request: &SequenceRequest) -> PrefixHit {
        if self.inventory.len() == 0 {
            return PrefixHit::default();
        }
        let groups = &self.cache_info.groups;
        let hashes = block_hashes(request.hash_seed, &request.prompt, groups.block_size);
        self.inventory.hit(groups, &hashes, request.prompt.len())
    }
}

fn fail(id: SequenceId, error: SequenceError, output: &mut StepOutput) {
    output.errors.insert(id, error);
    output.deltas.push(SequenceDelta {
        id,
        finish: Some(FinishReason::Error),
        ..SequenceDelta::default()
    });
}

fn needs_slot(request: &SequenceRequest) -> bool {
    !request.codec.is_rendering()
}

fn count_changes(old: &ServerState, new: &ServerState) {
    let has_entered = |phase| new.phase == phase && old.phase != phase;
    let has_replaced_adapter = new.adapters.iter().any(|(name, adapter)| {
        old.adapters
            .get(name)
            .is_some_and(|old| old.digest != adapter.digest)
    });

    for (kind, has_changed) in [
        (
            "weights",
            !old.weights.is_empty() && old.weights != new.weights,
        ),
        ("adapter", has_replaced_adapter),
        ("pause", has_entered(ServerPhase::Paused)),
        ("sleep", has_entered(ServerPhase::Asleep)),
    ] {
        if has_changed {
            metrics::counter!(Metric::EngineChanges.name(), "kind" => kind).increment(1);
        }
    }
}

/// Estimates the server's queueing delay as the longest current wait for a first token.
fn estimate_queue_delay(running: &BTreeMap<SequenceId, InflightRequest>) -> Duration {
    let sequences = running.values().map(|entry| &entry.sequence);
    let pending = sequences.filter(|sequence| sequence.is_prefilling());
    let oldest = pending.map(|sequence| sequence.sent_at).min();
    oldest.map_or(Duration::ZERO, |sent_at| sent_at.elapsed())
}

impl Engine for RemoteEngine {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn submit(&mut self, request: SequenceRequest) -> Result<(), SubmitError> {
        self.enqueue(request, None)
    }

    fn submit_phase(
        &mut self,
        request: SequenceRequest,
        phase: DisaggPhase,
    ) -> Result<(), SubmitError> {
        let DisaggPhase::Native(phase) = phase else {
            return Err(SubmitError::UnsupportedTransfer(
                "prefill without the KV connector",
            ));
        };

        self.enqueue(request, Some(phase))
    }

    fn cancel(&mut self, id: SequenceId) -> bool {
        let count_before = self.waiting.len() + self.running.len();
        self.waiting.retain(|_, entry| entry.request.id != id);
        self.remove_sequence(id);
        self.waiting.len() + self.running.len() < count_before
    }

    fn step(&mut self) -> Result<StepOutput, EngineError> {
        let events = self.io.drain_events()?;
        let now = Instant::now();
        let mut output = StepOutput {
            measurements: Some(Vec::new()),
            idle: events.is_empty(),
            ..StepOutput::default()
        };
        if let Some(stall) = self.new_stall.take() {
            self.apply_stall(stall, now, &mut output);
        }
        for event in events {
            self.handle_event(event, now, &mut output);
        }

        if let Some((stall, steps)) = self.last_stall_at.zip(output.measurements.as_mut()) {
            // A step that spans a stall is no measure of the server's speed.
            steps.retain(|step| step.duration < now.saturating_duration_since(stall));
        }

        self.dispatch_waiting(now, &mut output);

        // The health check reads the value when it runs, so this wakes no task.
        self.traffic.num_running = self.running.len();
        self.context.traffic.send_if_modified(|sent| {
            *sent = self.traffic;
            false
        });
        Ok(output)
    }

    fn load(&self) -> EngineLoad {
        let to_u32 = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
        let sent = self.sent_requests();
        let num_requests = self.capacity.current_requests(sent);
        let queued = self.server_load.waiting.unwrap_or(0).min(num_requests);

        let blocks_total = self
            .server_kv_blocks()
            .unwrap_or(self.capabilities.limits.kv_blocks);

        let running = self.running.values().map(|inflight| &inflight.sequence);
        let prefilling = running.filter(|sequence| sequence.last_token_at.is_none());
        // The server's usage lacks the blocks that queued requests are going to load.
        let loading_tokens: u32 = prefilling.map(|sequence| sequence.num_loaded_tokens).sum();
        let loading_blocks = loading_tokens / self.capabilities.card.block_size;
        let queued_tokens: u64 = self
            .waiting
            .values()
            .map(|entry| entry.request.num_prompt_tokens() as u64)
            .sum();

        let blocks_pinned = self.server_used_blocks().map_or(sent.blocks, |used| {
            self.capacity.current_blocks(used, sent) + loading_blocks
        });
        EngineLoad {
            running: num_requests - queued,
            waiting: to_u32(self.waiting.len() as u64 + u64::from(queued)),
            prefill_tokens: sent.prefill_tokens + queued_tokens,
            blocks_pinned,
            // KV events also name the blocks of running requests.
            blocks_cached: to_u32(self.inventory.len() as u64).saturating_sub(blocks_pinned),
            blocks_total,
            capacity: Some(self.capacity.report(sent)),
            ..self.totals
        }
    }

    fn check_available(&self) -> Result<(), UnavailableError> {
        self.unavailable_reason
            .clone()
            .or_else(|| self.state.check_serving().err())
            .or(match self.liveness {
                Liveness::Hung(timeout) => Some(UnavailableError::Hung(timeout)),
                Liveness::Working | Liveness::Stalled => None,
            })
            .map_or(Ok(()), Err)
    }

    fn set_waker(&mut self, waker: Waker) {
        self.io.set_waker(waker);
    }

    fn list_bucket(&self, bucket: usize) -> CacheInventory {
        self.inventory.list_bucket(bucket)
    }

    fn take_events(&mut self) -> Vec<KvEvent> {
        Vec::new()
    }

    fn kv(&mut self) -> Option<&mut dyn KvCache> {
        None
    }

    fn take_progress(&mut self) -> Progress {
        // Servers count a preempted request as waiting.
        let has_queue = self.server_load.waiting.map(|count| count > 0);
        let may_queue = has_queue.unwrap_or(self.running.len() > 1);

        let sequences = self.running.values_mut().map(|entry| &mut entry.sequence);
        Progress {
            may_queue,
            requests: sequences.map(RemoteSequence::take_progress).collect(),
            is_paused: self.state.check_serving().is_err(),
            is_stalled: self.liveness != Liveness::Working,
            ..std::mem::take(&mut self.progress)
        }
    }

    fn handle_stall(&mut self, stall: Stall) {
        self.new_stall = Some(stall);
    }
}
