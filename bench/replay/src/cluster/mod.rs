//! Simulated cluster state and the event loop that advances its virtual clock.
//!
//! A shard is a running `RouterCore`. Either one router holds the shard for all gateways, or each
//! gateway has its own.

mod engine_steps;
mod events;
mod routing;
mod shard;
mod transfers;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use events::{Command, Event};
use starling_actors::catalog::snapshot::{Catalog, CatalogModel, CatalogWorker};
use starling_actors::router::core::RouterCore;
use starling_actors::router::sharding::rendezvous::rank_routers;
use starling_engine::simulated::{LAYOUT_DIGEST, SimulatedModel};
use starling_engine::{LoadError, LoadedModel, ModelOptions};
use starling_ids::{BlockHash, ModelId, NameError, NodeId, TokenId, WorkerId};
use starling_kv::hash::HashSeed;
use starling_kv::index::LocalIndex;
use starling_protocol::disagg::{KvSource, WorkerRole};
use starling_protocol::model::{Capabilities, EngineLimits, ModelCard, VersionedModel};
use starling_protocol::routing::RequestProgress;
use thiserror::Error;
use transfers::Transfers;

use super::trace::{RequestKind, TraceRequest};
use super::worker::{ReplayWorker, WORKER_INCARNATION};
use crate::config::ReplayConfig;

/// Worker queue limit, high enough that no request is rejected.
const MAX_WAITING: u32 = u32::MAX / 2;

/// An error in configuring or running a replay.
#[derive(Debug, Error)]
pub enum ReplayError {
    /// The simulated model failed to load.
    #[error(transparent)]
    Model(#[from] LoadError),
    /// A node name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The cluster's size conflicts with its other settings.
    #[error("{0}")]
    InvalidConfig(&'static str),
    /// The longest request does not fit a worker's KV pool.
    #[error("request {number} needs {needed} KV blocks, but each worker has only {blocks}")]
    RequestTooLong {
        /// One-based position in the trace.
        number: usize,
        /// Blocks for its prompt and output.
        needed: u32,
        /// Blocks in the pool.
        blocks: u32,
    },
    /// The trace is too short to derive an arrival rate from.
    #[error("too few requests to measure the capacity; use --speedup")]
    TooFewRequests,
}

/// Per-request measurements. Latencies are relative to the request's arrival.
#[derive(Debug, Clone, Default)]
pub struct RequestStats {
    /// Arrival time since the start of the trace.
    pub arrived_at: Duration,
    /// Time to first token.
    pub ttft: Duration,
    /// End-to-end latency.
    pub e2e: Duration,
    /// Time for which the request's session waited for KV memory.
    pub session_wait: Duration,
    /// Mean inter-token latency; zero for single-token outputs.
    pub itl_mean: Duration,
    /// Tokens in the prompt.
    pub prompt_tokens: u32,
    /// Prompt tokens served from any cache. With remote prefill, these are the prefill worker's hits.
    pub cached_tokens: u32,
    /// The cached tokens that were onboarded from the worker's host memory.
    pub host_tokens: u32,
    /// The cached tokens that were onboarded from the worker's disk.
    pub disk_tokens: u32,
    /// The cached tokens that were pulled from any tier of another worker.
    pub peer_tokens: u32,
    /// Prompt tokens the router expected to be cached.
    pub predicted_cached_tokens: u32,
    /// Prompt tokens repeated from the prompt and output of the conversation's previous turn.
    pub parent_tokens: u32,
    /// Tokens generated.
    pub output_tokens: u32,
    /// Index of the serving worker.
    pub worker: usize,
    /// Index of the request in the trace.
    pub index: usize,
    /// The kind of traffic.
    pub kind: RequestKind,
}

impl RequestStats {
    /// Returns the cached tokens that were already on the worker's device.
    pub fn device_tokens(&self) -> u32 {
        self.cached_tokens - self.host_tokens - self.disk_tokens - self.peer_tokens
    }

    /// Sets the engine's hit count. Loaded blocks that were evicted before use are not hits.
    fn set_cached_tokens(&mut self, tokens: u32) {
        self.cached_tokens = tokens;
        self.host_tokens = self.host_tokens.min(tokens);
        self.disk_tokens = self.disk_tokens.min(tokens - self.host_tokens);
        self.peer_tokens = self
            .peer_tokens
            .min(tokens - self.host_tokens - self.disk_tokens);
    }
}

/// Raw measurements of one replay.
#[derive(Debug, Default)]
pub struct ReplayResult {
    /// Completed requests, in trace order.
    pub completed: Vec<RequestStats>,
    /// Number of requests that never completed or, with a window, that were rejected.
    pub failed: usize,
    /// Number of times a request entered the router queue.
    pub num_queued: usize,
    /// Requests that a prefill worker passed to a decode worker.
    pub remote_prefills: usize,
    /// Device blocks still pinned or reserved at the end; 0 unless requests failed.
    pub pinned_blocks: u32,
    /// Time each worker spent computing.
    pub busy_time: Vec<Duration>,
    /// Virtual time from the first arrival to the last token, or the length of the window.
    pub duration: Duration,
    /// Virtual time of each completion, in ascending order.
    pub completion_times: Vec<Duration>,
}

#[derive(Debug, Clone, Default)]
struct RequestState {
    tokens: Option<Arc<[TokenId]>>,
    hashes: Arc<[BlockHash]>,
    /// Retained while dependent requests need it for their prompts.
    output: Vec<TokenId>,
    dependents: Vec<usize>,
    pending_dependencies: usize,
    /// Network hops between the request's gateway and its router.
    router_hops: u32,
    shard: Option<usize>,
    /// The peer that supplies KV blocks, until the request reaches its worker.
    source: Option<KvSource>,
    has_first_token: bool,
    done: bool,
    stats: RequestStats,
}

/// Simulated gateways, routers and workers that replay one trace.
pub struct ReplayCluster<'a> {
    config: &'a ReplayConfig,
    trace: &'a [TraceRequest],
    now: Duration,
    /// Pending events by time, then by insertion order for determinism.
    queue: BTreeMap<(Duration, u64), Event>,
    next_seq: u64,
    model: VersionedModel,
    /// The gateway whose node runs the only shard; `None` if each gateway has its own.
    owner: Option<usize>,
    shards: Vec<RouterCore>,
    index: LocalIndex,
    workers: Vec<ReplayWorker>,
    /// Commands that wait for each worker's running step to end.
    commands: Vec<Vec<Command>>,
    transfers: Transfers,
    requests: Vec<RequestState>,
    next_arrival: usize,
    seed: HashSeed,
    context_length: u32,
    result: ReplayResult,
    is_queue_timer_armed: bool,
}

impl<'a> ReplayCluster<'a> {
    /// Creates an idle cluster for `trace`.
    ///
    /// # Errors
    /// Fails if the model options or the configuration are invalid.
    pub fn new(config: &'a ReplayConfig, trace: &'a [TraceRequest]) -> Result<Self, ReplayError> {
        validate(config, trace)?;

        let context_length = trace
            .iter()
            .map(|request| request.prompt_tokens + request.output_tokens + 1)
            .fold(1_024, u32::max);
        let model = SimulatedModel::with_timing(&model_options(config), config.timing)?
            .with_context_length(context_length);
        let capabilities = Capabilities {
            card: ModelCard {
                block_size: config.kv.block_size,
                ..model.card().clone()
            },
            layout_digest: Some(LAYOUT_DIGEST),
            limits: engine_limits(config),
        };

        let mut workers = Vec::with_capacity(config.workers);
        for number in 0..config.workers {
            let node = NodeId::new(&format!("w{number}"))?;
            let id = WorkerId { node, index: 0 };
            workers.push(ReplayWorker::new(id, &capabilities, config));
        }

        let owner = find_owner(config, &model.card().id)?;
        let num_shards = if owner.is_some() { 1 } else { config.gateways };
        let catalog = Arc::new(build_catalog(config, &capabilities.card, &workers));
        let start_shard = |shard: usize| {
            let seed = config.seed.wrapping_add(shard as u64);
            let mut core = RouterCore::new(config.policy.clone(), config.queue.clone(), seed);
            core.update_catalog(catalog.clone(), Duration::ZERO);
            core
        };

        let mut cluster = Self {
            config,
            trace,
            now: Duration::ZERO,
            queue: BTreeMap::new(),
            next_seq: 0,
            model: VersionedModel::from_card(&capabilities.card),
            owner,
            shards: (0..num_shards).map(start_shard).collect(),
            index: LocalIndex::default(),
            commands: workers.iter().map(|_| Vec::new()).collect(),
            transfers: Transfers::new(config),
            workers,
            requests: vec![RequestState::default(); trace.len()],
            next_arrival: 0,
            seed: model.card().hash_seed,
            context_length,
            result: ReplayResult::default(),
            is_queue_timer_armed: false,
        };

        if config.kv.network_bandwidth.is_some() {
            // Routers learn from load reports that a worker can transfer blocks.
            (0..config.workers).for_each(|worker| cluster.send_worker_update(worker));
        }
        cluster.link_dependencies();
        Ok(cluster)
    }

    fn link_dependencies(&mut self) {
        for (index, request) in self.trace.iter().enumerate() {
            self.requests[index].pending_dependencies = request.dependencies.len();
            for dependency in &request.dependencies {
                self.requests[*dependency].dependents.push(index);
            }
        }
    }

    /// Replays the trace, periodically calling `progress` with the completion count and virtual
    /// time.
    pub fn run(mut self, mut progress: impl FnMut(usize, Duration)) -> ReplayResult {
        for _ in 0..self.config.concurrency.unwrap_or(1) {
            self.schedule_next_arrival();
        }

        let mut first_arrival = None;
        let window = self.config.window.clone();
        let Range { start, end } = window.clone().unwrap_or(Duration::ZERO..Duration::MAX);
        while let Some(((at, _), event)) = self.queue.pop_first()
            && at < end
        {
            if self.now < start && start <= at {
                (self.workers.iter_mut()).for_each(|worker| worker.busy_time = Duration::ZERO);
            }
            self.now = at;
            if matches!(event, Event::Arrive(_)) {
                first_arrival.get_or_insert(at);
            }
            let is_completion = matches!(event, Event::Completed(_));
            self.handle_event(event);
            if is_completion && self.result.completion_times.len().is_multiple_of(256) {
                progress(self.result.completion_times.len(), self.now);
            }
        }

        let mut result = self.result;
        let last = result.completion_times.last().copied().unwrap_or_default();
        result.duration = last.saturating_sub(first_arrival.unwrap_or_default());
        result.busy_time = self.workers.iter().map(|worker| worker.busy_time).collect();
        let loads = self.workers.iter().map(|worker| worker.scheduler.load());
        result.pinned_blocks = loads.map(|load| load.blocks_pinned).sum();

        let completed = self.requests.into_iter().filter(|state| state.done);
        let is_measured = |stats: &RequestStats| stats.arrived_at + stats.e2e >= start;
        result.completed = completed
            .map(|state| state.stats)
            .filter(is_measured)
            .collect();
        match window {
            Some(_) => result.duration = end - start,
            None => result.failed = self.trace.len() - result.completed.len(),
        }
        result
    }

    fn schedule(&mut self, delay: Duration, event: Event) {
        self.next_seq += 1;
        self.queue.insert((self.now + delay, self.next_seq), event);
    }

    /// Schedules the arrival of a message that takes `hops` network hops.
    fn send(&mut self, hops: u32, event: Event) {
        self.schedule(self.config.network_latency * hops, event);
    }

    /// Schedules the next request that has no dependencies.
    fn schedule_next_arrival(&mut self) {
        while let Some(request) = self.trace.get(self.next_arrival)
            && !request.dependencies.is_empty()
        {
            self.next_arrival += 1;
        }
        let Some(request) = self.trace.get(self.next_arrival) else {
            return;
        };
        let delay = match self.config.concurrency {
            Some(_) => Duration::ZERO,
            None => request.arrival_offset.saturating_sub(self.now),
        };
        self.schedule(delay, Event::Arrive(self.next_arrival));
        self.next_arrival += 1;
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Arrive(request) => {
                self.on_arrival(request);
                if self.config.concurrency.is_none() && self.trace[request].dependencies.is_empty()
                {
                    self.schedule_next_arrival();
                }
            }
            Event::Route { request, shard } => self.route(request, shard),
            Event::TickQueues { shard } => self.tick_queues(shard),
            Event::Submit { worker, request } => self.submit(worker, request),
            Event::StepFinished { worker } => self.on_step_finished(worker),
            Event::Command(worker, command) => self.on_command(worker, command),
            Event::Pulled(request) => self.finish_pull(request),
            Event::Heartbeat { worker } => self.send_worker_update(worker),
            Event::WorkerUpdate {
                worker,
                events,
                report,
            } => self.on_worker_update(worker, events, report),
            Event::Admitted { request, seq } => {
                self.record_progress(request, RequestProgress::Admitted(seq))
            }
            Event::Prefilled(request) => self.record_progress(request, RequestProgress::Prefilled),
            Event::Completed(request) => {
                self.on_completed(request);
                self.release(request);
            }
        }
    }
}

/// Returns the gateway whose node routes for all, unless each routes for itself.
fn find_owner(config: &ReplayConfig, model: &ModelId) -> Result<Option<usize>, NameError> {
    if config.per_gateway_routing {
        return Ok(None);
    }

    let nodes: Vec<NodeId> = (0..config.gateways)
        .map(|index| NodeId::new(&format!("g{index}")))
        .collect::<Result<_, _>>()?;
    let ranking = rank_routers(model, 0, nodes.clone());
    Ok(nodes.iter().position(|node| Some(node) == ranking.first()))
}

fn engine_limits(config: &ReplayConfig) -> EngineLimits {
    EngineLimits {
        max_num_seqs: config.max_num_seqs,
        max_waiting: MAX_WAITING,
        max_num_batched_tokens: config.max_num_batched_tokens,
        kv_blocks: config.kv_blocks,
    }
}

fn build_catalog(config: &ReplayConfig, card: &ModelCard, workers: &[ReplayWorker]) -> Catalog {
    let role = |index| match config.prefill_workers {
        0 => WorkerRole::Both,
        count if index < count => WorkerRole::Prefill,
        _ => WorkerRole::Decode,
    };

    let workers = workers
        .iter()
        .enumerate()
        .map(|(index, worker)| CatalogWorker {
            id: worker.id.clone(),
            incarnation: WORKER_INCARNATION,
            limits: engine_limits(config),
            role: role(index),
            suspect: false,
            attributes: Arc::default(),
        });

    let model = CatalogModel {
        card: card.clone(),
        bundle: None,
        workers: workers.collect(),
    };
    Catalog {
        models: [(VersionedModel::from_card(card), model)].into(),
        ..Catalog::default()
    }
}

fn model_options(config: &ReplayConfig) -> ModelOptions {
    ModelOptions {
        path: None,
        overrides: Default::default(),
        served_name: None,
        kv_bytes: 0,
        max_num_seqs: config.max_num_seqs,
        max_waiting: MAX_WAITING,
        max_num_batched_tokens: config.max_num_batched_tokens,
        identity: Default::default(),
    }
}

fn validate(config: &ReplayConfig, trace: &[TraceRequest]) -> Result<(), ReplayError> {
    let invalid = |rule| Err(ReplayError::InvalidConfig(rule));
    if config.workers == 0 || config.gateways == 0 {
        return invalid("at least one worker and one gateway are needed");
    }
    if config.prefill_workers >= config.workers {
        return invalid("at least one worker must decode; use fewer prefill workers");
    }
    if config.prefill_workers > 0 && config.kv.network_bandwidth.is_none() {
        return invalid("prefill workers need a network bandwidth for KV transfers");
    }

    let length = |request: &TraceRequest| request.prompt_tokens + request.output_tokens + 1;
    let (longest, number) = trace
        .iter()
        .map(length)
        .zip(1usize..)
        .max()
        .unwrap_or_default();
    let needed = longest.div_ceil(config.kv.block_size);
    let blocks = config.kv_blocks;
    if needed > blocks {
        return Err(ReplayError::RequestTooLong {
            number,
            needed,
            blocks,
        });
    }

    Ok(())
}
