//! Scripted engines and clients around a [`RouterCore`].

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use starling_ids::{BlockHash, Incarnation, ModelId, NodeId, RequestId, WorkerId};
use starling_kv::hash::HashSeed;
use starling_kv::index::{CacheOwner, LocalIndex, Overlap, Precision};
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::decision::RequestOutcome;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::health::{Fingerprint, RequestShape, Symptom};
use starling_protocol::load::{EngineLoad, LoadReport, StepRates, TierRates};
use starling_protocol::model::{EngineLimits, ModelCard, ModelVersion, VersionedModel};
use starling_protocol::request_kind::RequestKind;
use starling_protocol::routing::{
    AttemptFailure, BlamedWorker, ClientTimeouts, FailureKind, RequestProgress, RouteRequest,
};
use starling_protocol::routing::{DECODING_TOKENS, SUSTAINED_OUTPUT_TIME};
use starling_protocol::session::TurnEnding;
use starling_protocol::status::WorkerStatus;

use crate::catalog::snapshot::{Catalog, CatalogEngine, CatalogModel, CatalogWorker};
use crate::router::core::{
    CacheIndex, Effect, RouteId, RouteInput, RouteRejection, RouterCore, TICK_INTERVAL,
};
use crate::router::integer_hash::mix;
use crate::router::policy::PolicyConfig;
use crate::router::scheduling::queue::QueueConfig;
use crate::router::workers::outliers::{Probe, ProbeOutcome};

/// Every running request gets one token per step.
const STEP: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_millis(100);
pub(super) const BLOCK_SIZE: u32 = 16;
pub(super) const KV_BLOCKS: u32 = 4_096;

pub(crate) const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// What is wrong with an engine.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Sickness {
    RejectsAll,
    /// Fails this percentage of its requests after one token.
    FailsAfterOneToken(u64),
    StopsAtOnce,
    NeverStops,
    NeverAnswers,
    /// Starts each response this late, although its steps are as fast as ever.
    Late(Duration),
    HangsAfterOneToken,
    /// Takes this many steps per token.
    Slow(u32),
}

/// What is wrong with a request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Defect {
    Invalid,
    FailsAfterOneToken,
    /// Has its first token this late on any engine.
    Late(Duration),
    /// Crashes its engine this many tokens into each attempt.
    Poison(u32),
}

#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) tenant: &'static str,
    pub(super) priority: i32,
    pub(super) prompt_tokens: u32,
    /// Where a healthy engine stops.
    pub(super) output_tokens: u32,
    pub(super) max_tokens: u32,
    pub(super) defect: Option<Defect>,
    /// Whether it can continue on another worker once it has output.
    pub(super) is_resumable: bool,
    pub(super) kind: RequestKind,
    pub(super) session: Option<&'static str>,
    /// The hashes of the prompt's blocks.
    pub(super) hashes: Vec<BlockHash>,
    /// Whether the router finds the whole prompt in some cache.
    pub(super) is_cached: bool,
    pub(super) ending: TurnEnding,
    pub(super) constraints: RoutingConstraints,
    /// What the engine counts in a pass-through request.
    pub(super) engine_prompt_tokens: u32,
    /// When its client leaves.
    pub(super) patience: Duration,
    pub(super) timeouts: ClientTimeouts,
    /// Unique if unset.
    pub(super) fingerprint: Option<u64>,
    pub(super) shape: RequestShape,
}

impl Request {
    pub(super) fn new(output_tokens: u32) -> Self {
        Self {
            tenant: "",
            priority: 0,
            prompt_tokens: 64,
            output_tokens,
            max_tokens: output_tokens,
            defect: None,
            is_resumable: true,
            kind: RequestKind::default(),
            session: None,
            hashes: Vec::new(),
            is_cached: false,
            ending: TurnEnding::Answer,
            constraints: RoutingConstraints::default(),
            engine_prompt_tokens: 0,
            patience: secs(3_600),
            timeouts: ClientTimeouts::default(),
            fingerprint: None,
            shape: RequestShape::default(),
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Outcome {
    Completed,
    WrongLength,
    Failed,
    Abandoned,
    Refused(RouteRejection),
}

#[derive(Debug)]
pub(super) struct Client {
    pub(super) request: Request,
    pub(super) arrived_at: Duration,
    pub(super) outcome: Option<(Outcome, Duration)>,
    /// The engine of each attempt.
    pub(super) engines: Vec<usize>,
    route: Option<RouteId>,
    retry_at: Duration,
    num_tokens: u32,
    num_attempt_tokens: u32,
    blamed: Vec<BlamedWorker>,
    is_preempted: bool,
    was_held: bool,
}

impl Client {
    pub(super) fn has_completed(&self) -> bool {
        matches!(self.outcome, Some((Outcome::Completed, _)))
    }

    fn num_blocks(&self) -> u32 {
        (self.request.prompt_tokens + self.request.output_tokens).div_ceil(BLOCK_SIZE)
    }
}

#[derive(Debug, Default)]
pub(super) struct Engine {
    pub(super) sickness: Option<Sickness>,
    pub(super) is_dead: bool,
    is_prefill_only: bool,
    /// The steps per token that the engine measured on its last request.
    measured_steps: u32,
    /// Client indexes, running ones first.
    requests: Vec<usize>,
    num_admitted: u64,
    tokens_generated: u64,
}

/// The prompts that were cached when they were last sent.
#[derive(Default)]
pub(super) struct CachedPrompts {
    prompts: HashSet<Vec<BlockHash>>,
    pub(super) is_coarse: bool,
}

impl CacheIndex for CachedPrompts {
    fn overlaps(&self, chain: &[BlockHash], _: u32) -> Vec<Overlap> {
        let blocks = self.precision().round_down(chain.len() as u32) as usize;
        Vec::from_iter(self.prompts.contains(chain).then(|| full_overlap(blocks)))
    }

    fn precision(&self) -> Precision {
        if self.is_coarse {
            Precision::LOWEST
        } else {
            Precision::FULL
        }
    }

    fn resolve_owner(&self, _: CacheOwner) -> Option<WorkerId> {
        None
    }
}

pub(super) struct Fleet {
    pub(super) core: RouterCore,
    pub(super) engines: Vec<Engine>,
    pub(super) clients: Vec<Client>,
    pub(super) now: Duration,
    pub(super) ejections: Vec<(usize, Symptom)>,
    /// The probes in flight, with their outcomes and end times.
    probes: Vec<(Probe, [ProbeOutcome; 2], Duration)>,
    pub(super) num_probes: usize,
    pub(super) num_preemptions: usize,
    /// What the engines report; their prefill is instant.
    pub(super) prefill_ms_per_token: f64,
    pub(super) tiers: Option<TierRates>,
    /// The routers in the catalog.
    pub(super) routers: Vec<NodeId>,
    max_num_seqs: u32,
    pub(super) caches: CachedPrompts,
    routes: BTreeMap<RouteId, usize>,
    /// The clients that have no outcome yet.
    active: Vec<usize>,
    /// The queued routes that the router has reported as waiting for KV memory.
    held: HashSet<RouteId>,
    next_route: u64,
    random_state: u64,
}

pub(crate) fn worker(index: usize) -> WorkerId {
    WorkerId {
        node: NodeId::new("n").unwrap(),
        index: index as u16,
    }
}

pub(crate) fn full_overlap(blocks: usize) -> Overlap {
    static OWNER: LazyLock<CacheOwner> = LazyLock::new(|| LocalIndex::default().owner(&worker(0)));
    Overlap {
        owner: *OWNER,
        device: blocks as u32,
        total: blocks as u32,
        host: 0,
        disk: 0,
        branch_point: 0,
    }
}

pub(crate) fn model() -> VersionedModel {
    VersionedModel {
        name: ModelId::new("m").unwrap(),
        version: ModelVersion(1),
    }
}

pub(super) fn card() -> ModelCard {
    ModelCard {
        id: model().name,
        architecture: String::new(),
        checkpoint: String::new(),
        context_length: 65_536,
        vocab_size: 64,
        block_size: BLOCK_SIZE,
        bundle_digest: String::new(),
        eos_ids: Vec::new(),
        hash_seed: HashSeed(0),
        processing: Default::default(),
        weights: Default::default(),
        retokenizes_media_prompts: false,
    }
}

impl Fleet {
    pub(super) fn new(num_engines: usize, max_num_seqs: u32, seed: u64) -> Self {
        let queue = Some(QueueConfig::default());
        let mut fleet = Self {
            core: RouterCore::new(PolicyConfig::default(), queue, seed),
            engines: (0..num_engines).map(|_| Engine::default()).collect(),
            clients: Vec::new(),
            now: secs(1),
            ejections: Vec::new(),
            probes: Vec::new(),
            num_probes: 0,
            num_preemptions: 0,
            prefill_ms_per_token: 0.001,
            tiers: None,
            routers: Vec::new(),
            max_num_seqs,
            caches: CachedPrompts::default(),
            routes: BTreeMap::new(),
            active: Vec::new(),
            held: HashSet::new(),
            next_route: 0,
            random_state: seed,
        };
        fleet.publish_catalog();
        fleet.run(STEP);
        fleet
    }

    pub(super) fn random(&mut self, bound: u64) -> u64 {
        self.random_state = mix(self.random_state, 1);
        self.random_state % bound
    }

    /// Starts a client and returns its index.
    pub(super) fn submit(&mut self, request: Request) -> usize {
        self.active.push(self.clients.len());
        self.clients.push(Client {
            request,
            arrived_at: self.now,
            outcome: None,
            engines: Vec::new(),
            route: None,
            retry_at: self.now,
            num_tokens: 0,
            num_attempt_tokens: 0,
            blamed: Vec::new(),
            is_preempted: false,
            was_held: false,
        });
        self.clients.len() - 1
    }

    pub(super) fn run(&mut self, duration: Duration) {
        self.run_with_load(duration, 0, |_| Request::new(1));
    }

    /// Submits `rate` requests per second at random times, and returns their clients' indexes.
    pub(super) fn run_with_load(
        &mut self,
        duration: Duration,
        rate: u64,
        mut request: impl FnMut(&mut Self) -> Request,
    ) -> std::ops::Range<usize> {
        let first = self.clients.len();
        let end = self.now + duration;
        while self.now < end {
            for _ in 0..STEP.as_millis() {
                if self.random(1_000) < rate {
                    let request = request(self);
                    self.submit(request);
                }
            }
            self.step();
        }
        first..self.clients.len()
    }

    /// Kills an engine. Service discovery notices within a tick.
    pub(super) fn crash(&mut self, engine: usize) {
        self.engines[engine].is_dead = true;
        for client in self.engines[engine].requests.clone() {
            self.fail(client, FailureKind::EngineLost);
        }
    }

    /// Ends a request as a stop string or a disconnect after some output does.
    pub(super) fn stop_early(&mut self, client: usize) {
        if self.clients[client].route.is_some() {
            let outcome = RequestOutcome {
                is_stopped_early: true,
                ..RequestOutcome::default()
            };
            self.report(client, RequestProgress::Completed(outcome));
            self.finish(client, Outcome::Abandoned);
        }
    }

    /// Starts a router that knows no session. The queued requests are resubmitted to it.
    pub(super) fn replace_router(&mut self) {
        for (id, index) in &self.routes {
            let client = &mut self.clients[*index];
            client.was_held = self.held.remove(id);
            client.route.take_if(|_| client.engines.is_empty());
            client.retry_at = self.now + RETRY_DELAY;
        }
        let clients = &self.clients;
        self.routes
            .retain(|_, index| clients[*index].route.is_some());

        self.core = RouterCore::new(PolicyConfig::default(), Some(QueueConfig::default()), 0);
        self.publish_catalog();
    }

    pub(super) fn is_reported_held(&self, client: usize) -> bool {
        (self.clients[client].route).is_some_and(|id| self.held.contains(&id))
    }

    pub(super) fn num_dead(&self) -> usize {
        self.engines.iter().filter(|engine| engine.is_dead).count()
    }

    pub(super) fn add_prefill_engine(&mut self) {
        self.engines.push(Engine {
            is_prefill_only: true,
            ..Engine::default()
        });
        self.publish_catalog();
    }

    pub(super) fn restart_engines(&mut self) {
        for engine in self.engines.iter_mut().filter(|engine| engine.is_dead) {
            *engine = Engine::default();
        }
        self.publish_catalog();
    }

    fn step(&mut self) {
        self.now += STEP;
        self.active
            .retain(|client| self.clients[*client].outcome.is_none());
        for index in self.active.clone() {
            let client = &self.clients[index];
            if self.now >= client.arrived_at + client.request.patience {
                self.finish(index, Outcome::Abandoned);
            } else if client.route.is_none() && self.now >= client.retry_at {
                self.route(index);
            }
            self.apply_effects();
        }

        (0..self.engines.len()).for_each(|engine| self.step_engine(engine));
        for (probe, outcomes, _) in self.probes.extract_if(.., |(.., end)| *end <= self.now) {
            self.core.record_probe(&probe, outcomes, self.now);
        }
        self.core.tick_queues(&self.caches, self.now);
        if self
            .now
            .as_millis()
            .is_multiple_of(TICK_INTERVAL.as_millis())
        {
            self.publish_catalog();
            self.core.tick(&self.caches, self.now);
        }
        self.apply_effects();
    }

    fn num_running(&self, engine: usize) -> (usize, u32) {
        let mut blocks = 0;
        let requests = self.engines[engine]
            .requests
            .iter()
            .take(self.max_num_seqs as usize);
        let fitting = requests.take_while(|client| {
            let total = blocks + self.clients[**client].num_blocks();
            blocks = if total <= KV_BLOCKS { total } else { blocks };
            total <= KV_BLOCKS
        });
        (fitting.count(), blocks)
    }

    fn step_engine(&mut self, index: usize) {
        let steps_per_token = match self.engines[index].sickness {
            Some(Sickness::Slow(steps)) => steps,
            _ => 1,
        };
        let num_running = self.num_running(index).0;
        let step = self.now.as_millis() / STEP.as_millis();
        if num_running > 0 && step.is_multiple_of(steps_per_token.into()) {
            self.engines[index].measured_steps = steps_per_token;
            let running = self.engines[index].requests[..num_running].to_vec();
            for client in running {
                if self.engines[index].requests.contains(&client) {
                    self.generate(index, client);
                }
            }
        }

        let (num_running, blocks_pinned) = self.num_running(index);
        let engine = &self.engines[index];
        let report = LoadReport {
            worker: worker(index),
            incarnation: Incarnation(1),
            draining: false,
            load: EngineLoad {
                running: num_running as u32,
                waiting: (engine.requests.len() - num_running) as u32,
                blocks_pinned,
                tokens_generated: engine.tokens_generated,
                ..EngineLoad::default()
            },
            rates: Some(StepRates {
                prefill_ms_per_token: self.prefill_ms_per_token,
                decode_ms_per_sequence: 0.0,
                step_ms: (STEP * engine.measured_steps.max(1)).as_secs_f64() * 1e3,
            }),
            heartbeat_age_ms: 0,
            admitted: engine.num_admitted,
            transfer_rate: None,
            tiers: self.tiers,
            cache_groups: None,
            direct_rates: Vec::new(),
            unreachable_sources: Vec::new(),
        };
        self.core
            .update_load(&report.worker, report.incarnation, self.now, &report);
    }

    fn generate(&mut self, engine: usize, index: usize) {
        let sickness = self.engines[engine].sickness;
        let roll = self.random(100);
        let client = &self.clients[index];
        let Request {
            defect,
            output_tokens,
            max_tokens,
            ..
        } = client.request;
        let position = client.num_attempt_tokens;

        let breaks_off = defect == Some(Defect::FailsAfterOneToken)
            || matches!(sickness, Some(Sickness::FailsAfterOneToken(percent)) if roll < percent);
        if self.engines[engine].is_dead {
            return self.fail(index, FailureKind::Error);
        } else if sickness == Some(Sickness::NeverAnswers)
            || matches!(sickness, Some(Sickness::Late(delay)) if self.now < client.arrived_at + delay)
            || matches!(defect, Some(Defect::Late(delay)) if self.now < client.arrived_at + delay)
            || (sickness == Some(Sickness::HangsAfterOneToken) && position == 1)
        {
            return;
        } else if sickness == Some(Sickness::RejectsAll) || defect == Some(Defect::Invalid) {
            return self.fail(index, FailureKind::Invalid);
        } else if defect == Some(Defect::Poison(position)) {
            return self.crash(engine);
        } else if breaks_off && position == 1 {
            return self.fail(index, FailureKind::EngineLost);
        }

        self.engines[engine].tokens_generated += 1;
        if position == 0 {
            self.report(index, RequestProgress::Prefilled);
        } else if position + 1 == DECODING_TOKENS {
            self.report(index, RequestProgress::Decoding);
        } else if STEP * position == SUSTAINED_OUTPUT_TIME {
            self.report(index, RequestProgress::Sustained);
        }
        let client = &mut self.clients[index];
        client.blamed.retain(|blamed| blamed.had_output);
        client.num_attempt_tokens += 1;
        client.num_tokens += 1;
        let num_tokens = client.num_tokens;
        let length = match sickness {
            Some(Sickness::StopsAtOnce) => 1,
            Some(Sickness::NeverStops) => max_tokens,
            _ => output_tokens,
        };
        if num_tokens >= length {
            let outcome = RequestOutcome {
                output_tokens: num_tokens,
                ending: client.request.ending,
                prompt_tokens: client.request.engine_prompt_tokens,
                ..RequestOutcome::default()
            };
            self.report(index, RequestProgress::Completed(outcome));
            let is_right = num_tokens == output_tokens;
            self.finish(
                index,
                if is_right {
                    Outcome::Completed
                } else {
                    Outcome::WrongLength
                },
            );
        }
    }

    fn answer_probe(&mut self, probe: &Probe, worker: &WorkerId) -> (ProbeOutcome, Duration) {
        use ProbeOutcome::{Completed, Failed, Stalled, Unanswered};

        let roll = self.random(100);
        match self.engines[usize::from(worker.index)].sickness {
            Some(Sickness::RejectsAll) => (Failed, STEP),
            Some(Sickness::FailsAfterOneToken(percent)) if roll < percent => (Failed, STEP),
            Some(Sickness::StopsAtOnce) => (Completed(1), STEP),
            Some(Sickness::NeverStops) => (Completed(16), 16 * STEP),
            Some(Sickness::NeverAnswers) => (Unanswered, probe.stall_timeout + secs(8)),
            Some(Sickness::HangsAfterOneToken) => (Stalled, probe.stall_timeout),
            Some(Sickness::Late(delay)) => (Completed(5), delay),
            _ => (Completed(5), 5 * STEP),
        }
    }

    fn fail(&mut self, index: usize, kind: FailureKind) {
        let client = &mut self.clients[index];
        let is_retryable = client.request.is_resumable || client.num_tokens == 0;
        let max_attempts = if kind == FailureKind::Invalid { 2 } else { 8 };
        let is_last = !is_retryable || client.engines.len() >= max_attempts;
        client.blamed.push(BlamedWorker {
            worker: worker(*client.engines.last().unwrap()),
            had_output: client.num_attempt_tokens > 0,
        });

        self.report(
            index,
            RequestProgress::Failed(AttemptFailure { kind, is_retryable }),
        );
        self.release(index);
        if is_last {
            self.finish(index, Outcome::Failed);
        }
    }

    fn report(&mut self, index: usize, progress: RequestProgress) {
        let route = self.clients[index].route.unwrap();
        self.core.record_progress(route, progress, self.now);
    }

    fn release(&mut self, index: usize) {
        for engine in &mut self.engines {
            engine.requests.retain(|client| *client != index);
        }
        if let Some(route) = self.clients[index].route.take() {
            self.routes.remove(&route);
            self.core.release(route, &self.caches, self.now);
        }
    }

    fn finish(&mut self, index: usize, outcome: Outcome) {
        self.release(index);
        self.clients[index].outcome = Some((outcome, self.now));
    }

    fn route(&mut self, index: usize) {
        self.next_route += 1;
        let id = RouteId(self.next_route);
        self.routes.insert(id, index);
        let client = &mut self.clients[index];
        client.route = Some(id);

        let request = &client.request;
        let is_new = client.engines.is_empty();
        let failed = client.blamed.last().filter(|_| !client.is_preempted);
        let failed: Vec<_> = failed.map(|last| last.worker.clone()).into_iter().collect();
        let input = RouteInput {
            request: RouteRequest {
                request: RequestId(index as u128),
                model: model(),
                hashes: request.hashes.clone(),
                prompt_tokens: request.prompt_tokens + client.num_tokens,
                max_output_tokens: request.max_tokens - client.num_tokens,
                exclude: failed.clone(),
                failed,
                choices: 1,
                session: request.session.map(str::to_owned),
                allow_queueing: true,
                is_resumed: !is_new && !client.is_preempted,
                weight: 1,
                constraints: request.constraints.clone(),
                migrate_from: None,
                best_effort: false,
                fingerprint: Fingerprint(request.fingerprint.unwrap_or(u64::MAX - index as u64)),
                blamed: client.blamed.clone(),
                timeouts: if is_new {
                    request.timeouts
                } else {
                    ClientTimeouts::default()
                },
                is_preemptible: request.is_resumable,
                is_preempted: client.is_preempted,
                kind: request.kind,
                shape: request.shape,
                was_held: client.was_held,
            },
            tenant: request.tenant.into(),
            priority: request.priority,
            deadline: client.arrived_at + secs(3_600),
        };

        if request.is_cached {
            self.caches.prompts.insert(request.hashes.clone());
        } else {
            self.caches.prompts.remove(&request.hashes);
        }
        let overlaps = self.caches.overlaps(&request.hashes, request.prompt_tokens);
        self.core
            .route(id, input, &overlaps, &self.caches, self.now);
    }

    fn apply_effects(&mut self) {
        while let Some(effect) = self.core.poll_effect() {
            match effect {
                Effect::Routed(id, assignment) => {
                    self.held.remove(&id);
                    let Some(&index) = self.routes.get(&id) else {
                        continue;
                    };
                    let engine = usize::from(assignment.decision.worker.index);
                    let client = &mut self.clients[index];
                    client.engines.push(engine);
                    client.num_attempt_tokens = 0;
                    client.is_preempted = false;

                    let engine = &mut self.engines[engine];
                    engine.requests.push(index);
                    engine.num_admitted += 1;
                    let admitted = RequestProgress::Admitted(engine.num_admitted);
                    self.report(index, admitted);
                }
                Effect::Rejected(id, rejection) => {
                    let index = self.routes[&id];
                    self.release(index);
                    let client = &mut self.clients[index];
                    client.retry_at = self.now + RETRY_DELAY;
                    if client.engines.is_empty()
                        || matches!(
                            rejection,
                            RouteRejection::Quarantined { .. } | RouteRejection::Confined(_)
                        )
                    {
                        self.finish(index, Outcome::Refused(rejection));
                    }
                }
                Effect::Held(id) => {
                    self.held.insert(id);
                }
                Effect::Preempt(id) => {
                    let index = self.routes[&id];
                    self.release(index);
                    self.clients[index].is_preempted = true;
                    self.num_preemptions += 1;
                }
                Effect::Probe(probe) => {
                    self.num_probes += 1;
                    let (own, own_time) = self.answer_probe(&probe, &probe.suspect);
                    let (peer, peer_time) = self.answer_probe(&probe, &probe.peer);
                    let end = self.now + own_time.max(peer_time);
                    self.probes.push((probe, [own, peer], end));
                }
                Effect::Ejected(worker, reason) => {
                    self.ejections.push((worker.index.into(), reason))
                }
                _ => {}
            }
        }
    }

    pub(super) fn publish_catalog(&mut self) {
        let status = WorkerStatus {
            adapters: [("tuned".to_owned(), String::new())].into(),
            ..WorkerStatus::default()
        };
        let describe = |index: usize| CatalogWorker {
            id: worker(index),
            incarnation: Incarnation(1),
            limits: EngineLimits {
                max_num_seqs: self.max_num_seqs,
                max_waiting: 64,
                max_num_batched_tokens: 65_536,
                kv_blocks: KV_BLOCKS,
            },
            role: if self.engines[index].is_prefill_only {
                WorkerRole::Prefill
            } else {
                WorkerRole::Both
            },
            suspect: false,
            attributes: Arc::new(status.clone().into()),
        };
        let alive = (0..self.engines.len()).filter(|index| !self.engines[*index].is_dead);
        let served = CatalogModel {
            card: card(),
            bundle: None,
            workers: alive.map(describe).collect(),
        };
        let engines = self.engines.iter().enumerate().map(|(index, engine)| {
            let reported = CatalogEngine {
                is_down: engine.is_dead,
                ..CatalogEngine::default()
            };
            ((worker(index), Incarnation(1)), reported)
        });
        let catalog = Catalog {
            nodes: [(worker(0).node, Incarnation(1))].into(),
            engines: engines.collect(),
            models: [(model(), served)].into(),
            announced: [model().name].into(),
            routers: self.routers.clone(),
            ..Catalog::default()
        };
        self.core.update_catalog(Arc::new(catalog), self.now);
    }
}
