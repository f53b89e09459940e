//! Test harness: a deterministic engine with fault injection and an in-process node.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt;
use rustix::process::{Resource, getrlimit, setrlimit};
use starling_cluster::config::ClusterConfig;
use starling_cluster::discovery::InstanceKind;
use starling_cluster::mesh::Mesh;
use starling_cluster::security::ClusterKey;
use starling_engine::{
    CacheInventory, DisaggPhase, Engine, EngineError, KvCache, LoadedModel, SequenceDelta,
    SequenceId, SequenceRequest, StepOutput, SubmitError, UnavailableError, Waker,
};
use starling_ids::{BlockHash, ModelId, NodeId, RequestId, TokenId};
use starling_kv::events::KvEvent;
use starling_kv::hash::{HashSeed, SeedParts, block_hashes};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::generate::{GenerateError, GenerateFrame, GenerateSpec};
use starling_protocol::load::EngineLoad;
use starling_protocol::model::{Capabilities, EngineLimits, ModelCard};
use starling_protocol::sampling::{FinishReason, SampledToken, SamplingParams, StopParams};
use starling_protocol::tokenizer::TokenizerBundle;
use starling_protocol::weights::{UpdateStage, WeightUpdate, Weights, WeightsSource, WeightsTag};

use crate::client::{GenerateCall, GenerateStream};
use crate::router::scheduling::queue::QueueConfig;
use crate::supervision_tree::{Node, NodeOptions};
use crate::worker::config::WorkerConfig;

/// A prompt with this token makes the engine panic in its next step.
pub(crate) const PANIC_TOKEN: TokenId = 6_666;
/// A prompt with this token makes the engine end that sequence with an error.
pub(crate) const ERROR_TOKEN: TokenId = 4_444;
/// A prompt with this token blocks the engine's step while [`TestModel::long_step`] is set. The
/// step keeps reporting progress to the watchdog.
pub(crate) const LONG_STEP_TOKEN: TokenId = 5_555;
/// A request with this `max_tokens` gets one token from a [`TestModel`], and then runs until it is
/// canceled.
pub(crate) const ENDLESS: u32 = 4_000;
/// Bounds every wait and request, so that a hung test fails.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(120);
const BLOCK_SIZE: usize = 16;
const CONTEXT_LENGTH: u32 = 4_096;

/// Keeps requests running until a test has reached its next step. Starts open.
#[derive(Debug, Clone)]
pub(crate) struct TokenGate(Arc<AtomicU32>);

impl TokenGate {
    pub(crate) fn new() -> Self {
        Self(Arc::new(AtomicU32::new(u32::MAX)))
    }

    /// Holds back the output after the first `num_tokens` tokens of a sequence.
    pub(crate) fn hold_after(&self, num_tokens: u32) {
        self.0.store(num_tokens, Ordering::SeqCst);
    }

    pub(crate) fn open(&self) {
        self.hold_after(u32::MAX);
    }

    pub(crate) fn limit(&self) -> u32 {
        self.0.load(Ordering::SeqCst)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct TestModel {
    pub(crate) step_time: Duration,
    pub(crate) prefill_time_per_token: Duration,
    pub(crate) max_num_seqs: u32,
    pub(crate) max_waiting: u32,
    /// Highest number of concurrent sequences on any engine of this model.
    pub(crate) peak_sequences: Arc<AtomicUsize>,
    pub(crate) long_step: Arc<AtomicBool>,
    pub(crate) gate: TokenGate,
    pub(crate) card: ModelCard,
    pub(crate) bundle: TokenizerBundle,
}

impl TestModel {
    pub(crate) fn new() -> Self {
        let bundle = TokenizerBundle {
            tokenizer_json: "x".repeat(200_000),
            chat_template: None,
            ..Default::default()
        };

        let parts = SeedParts {
            model: "test",
            tokenizer_digest: "t",
            ..SeedParts::default()
        };
        let card = ModelCard {
            id: ModelId::new("test").expect("name"),
            architecture: "test".to_owned(),
            checkpoint: String::new(),
            context_length: CONTEXT_LENGTH,
            vocab_size: 10_000,
            block_size: BLOCK_SIZE as u32,
            bundle_digest: bundle.digest(),
            eos_ids: Vec::new(),
            hash_seed: HashSeed::new(parts),
            processing: Default::default(),
            weights: Default::default(),
            retokenizes_media_prompts: false,
        };

        Self {
            step_time: Duration::ZERO,
            prefill_time_per_token: Duration::ZERO,
            max_num_seqs: 64,
            max_waiting: 64,
            peak_sequences: Arc::default(),
            long_step: Arc::default(),
            gate: TokenGate::new(),
            card,
            bundle,
        }
    }

    pub(crate) fn slow(ms: u64) -> Self {
        Self {
            step_time: Duration::from_millis(ms),
            ..Self::new()
        }
    }

    /// Returns a model whose first step outlasts the test, so that its workers report no load.
    pub(crate) fn with_endless_step() -> Self {
        Self::slow(3_600_000)
    }
}

impl LoadedModel for TestModel {
    fn card(&self) -> &ModelCard {
        &self.card
    }

    fn bundle(&self) -> &TokenizerBundle {
        &self.bundle
    }

    fn create_engine(&self) -> Box<dyn Engine> {
        let limits = EngineLimits {
            max_num_seqs: self.max_num_seqs,
            max_waiting: self.max_waiting,
            max_num_batched_tokens: 512,
            kv_blocks: 1_024,
        };
        let capabilities = Capabilities {
            card: self.card.clone(),
            layout_digest: Some(1),
            limits,
        };

        Box::new(TestEngine {
            capabilities,
            peak_sequences: self.peak_sequences.clone(),
            long_step: self.long_step.clone(),
            gate: self.gate.clone(),
            step_time: self.step_time,
            prefill_time_per_token: self.prefill_time_per_token,
            waiting: VecDeque::new(),
            running: Vec::new(),
            cache: HashSet::new(),
            parents: HashMap::new(),
            load: EngineLoad::default(),
        })
    }
}

struct RunningSequence {
    request: SequenceRequest,
    sampled: u32,
    cached: u32,
}

struct TestEngine {
    capabilities: Capabilities,
    peak_sequences: Arc<AtomicUsize>,
    long_step: Arc<AtomicBool>,
    gate: TokenGate,
    step_time: Duration,
    prefill_time_per_token: Duration,
    waiting: VecDeque<SequenceRequest>,
    running: Vec<RunningSequence>,
    cache: HashSet<BlockHash>,
    parents: HashMap<BlockHash, Option<BlockHash>>,
    load: EngineLoad,
}

impl TestEngine {
    fn start(&mut self, request: SequenceRequest, events: &mut Vec<KvEvent>) {
        let hashes = block_hashes(request.hash_seed, &request.prompt, BLOCK_SIZE);
        let hits = hashes
            .iter()
            .take_while(|hash| self.cache.contains(hash))
            .count();
        let cached = (hits * BLOCK_SIZE).min(request.prompt.len() - 1) as u32;
        self.load.tokens_cached += u64::from(cached);
        self.load.tokens_prefilled += request.prompt.len() as u64 - u64::from(cached);

        let parent = hits.checked_sub(1).map(|last| hashes[last]);
        let mut previous = parent;
        for hash in &hashes[hits..] {
            self.cache.insert(*hash);
            self.parents.insert(*hash, previous);
            previous = Some(*hash);
        }
        if hits < hashes.len() {
            events.push(KvEvent::Stored {
                parent,
                blocks: hashes[hits..].to_vec(),
            });
        }

        let sampled = request.resumed_tokens;
        self.running.push(RunningSequence {
            request,
            sampled,
            cached,
        });
    }
}

impl Engine for TestEngine {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn submit(&mut self, request: SequenceRequest) -> Result<(), SubmitError> {
        let limit = self.capabilities.limits.max_waiting as usize;
        if request.prompt.is_empty() {
            return Err(SubmitError::EmptyPrompt);
        }
        if self.waiting.len() >= limit {
            return Err(SubmitError::QueueFull {
                waiting: self.waiting.len(),
                limit,
            });
        }
        self.waiting.push_back(request);
        self.peak_sequences
            .fetch_max(self.waiting.len() + self.running.len(), Ordering::Relaxed);
        Ok(())
    }

    fn submit_phase(&mut self, _: SequenceRequest, _: DisaggPhase) -> Result<(), SubmitError> {
        Err(SubmitError::UnsupportedTransfer("disaggregation"))
    }

    fn cancel(&mut self, id: SequenceId) -> bool {
        let before = self.waiting.len() + self.running.len();
        self.waiting.retain(|request| request.id != id);
        self.running.retain(|running| running.request.id != id);
        before != self.waiting.len() + self.running.len()
    }

    fn step(&mut self) -> Result<StepOutput, EngineError> {
        let mut output = StepOutput::default();
        let before = self.load.tokens_prefilled;
        while self.running.len() < self.capabilities.limits.max_num_seqs as usize {
            let Some(request) = self.waiting.pop_front() else {
                break;
            };
            self.start(request, &mut output.events);
        }

        output.idle = self.running.is_empty();
        let prefilled = u32::try_from(self.load.tokens_prefilled - before).unwrap_or(u32::MAX);
        output.simulated_time = if output.idle {
            Duration::ZERO
        } else {
            self.step_time + self.prefill_time_per_token * prefilled
        };

        for running in &mut self.running {
            let prompt = &running.request.prompt;
            assert!(!prompt.contains(&PANIC_TOKEN), "injected engine panic");
            while prompt.contains(&LONG_STEP_TOKEN) && self.long_step.load(Ordering::SeqCst) {
                starling_engine::interface::stall::report_progress();
                std::thread::park_timeout(Duration::from_millis(10));
            }

            // A held sequence counts too, so that the router sees a healthy worker.
            self.load.tokens_generated += 1;
            let limit = match running.request.resumed_tokens + running.request.stop.max_tokens {
                ENDLESS => 1,
                _ => self.gate.limit(),
            };
            if running.sampled >= limit {
                continue;
            }

            let first = running.sampled == running.request.resumed_tokens;
            running.sampled += 1;
            let finish = if prompt.contains(&ERROR_TOKEN) {
                Some(FinishReason::Error)
            } else {
                (running.sampled - running.request.resumed_tokens
                    >= running.request.stop.max_tokens)
                    .then_some(FinishReason::Length)
            };

            let seed = running.request.sampling.seed as TokenId;
            let token = SampledToken {
                id: seed * 1_000 + running.sampled,
                logprob: None,
                top: Vec::new(),
            };
            output.deltas.push(SequenceDelta {
                id: running.request.id,
                tokens: vec![token],
                cached_tokens: first.then_some(running.cached),
                finish,
                parsed: None,
                prompt_logprobs: Vec::new(),
                routed_experts: None,
            });
        }

        let finished: Vec<_> = output
            .deltas
            .iter()
            .filter(|delta| delta.finish.is_some())
            .map(|delta| delta.id)
            .collect();
        self.running
            .retain(|running| !finished.contains(&running.request.id));
        Ok(output)
    }

    fn load(&self) -> EngineLoad {
        EngineLoad {
            running: self.running.len() as u32,
            waiting: self.waiting.len() as u32,
            prefill_tokens: self
                .waiting
                .iter()
                .map(|request| request.prompt.len() as u64)
                .sum(),
            blocks_cached: self.cache.len() as u32,
            ..self.load
        }
    }

    fn check_available(&self) -> Result<(), UnavailableError> {
        Ok(())
    }

    fn set_waker(&mut self, _waker: Waker) {}

    fn list_bucket(&self, bucket: usize) -> CacheInventory {
        let mut blocks = starling_kv::bucket_map::BucketMap::default();
        self.parents
            .keys()
            .for_each(|hash| _ = blocks.insert(*hash, ()));
        let on_device = |(hash, ()): (&BlockHash, &())| (starling_kv::index::Tier::Device, *hash);
        blocks.bucket(bucket).map(on_device).collect()
    }

    fn take_events(&mut self) -> Vec<KvEvent> {
        Vec::new()
    }

    fn kv(&mut self) -> Option<&mut dyn KvCache> {
        None
    }
}

/// An in-process node with its own mesh.
pub(crate) struct TestNode {
    pub(crate) mesh: Mesh,
    pub(crate) node: Node,
    _dir: tempfile::TempDir,
}

impl TestNode {
    pub(crate) async fn start(
        name: &str,
        model: TestModel,
        num_workers: u16,
        router: bool,
    ) -> Self {
        Self::join(name, Some((model, num_workers)), router, Vec::new()).await
    }

    /// Like [`Self::start_ready`], with any model.
    pub(crate) async fn with_model(
        name: &str,
        model: Arc<dyn LoadedModel>,
        num_workers: u16,
    ) -> Self {
        let worker_config = WorkerConfig {
            model,
            engine: "simulated".to_owned(),
            count: num_workers,
            role: WorkerRole::Both,
        };
        let options = NodeOptions {
            worker: Some(worker_config),
            router: true,
            ..NodeOptions::default()
        };
        let harness = Self::with_options(name, options, Vec::new()).await;
        harness.wait_for_workers(num_workers).await;
        harness
    }

    /// Like [`Self::start_ready`], with a custom queue configuration.
    pub(crate) async fn with_queue(
        name: &str,
        model: TestModel,
        num_workers: u16,
        queue: QueueConfig,
    ) -> Self {
        let worker_config = WorkerConfig {
            model: Arc::new(model),
            engine: "test".to_owned(),
            count: num_workers,
            role: WorkerRole::Both,
        };
        let options = NodeOptions {
            worker: Some(worker_config),
            router: true,
            queue,
            ..NodeOptions::default()
        };
        let harness = Self::with_options(name, options, Vec::new()).await;
        harness.wait_for_workers(num_workers).await;
        harness
    }

    /// Starts a worker-only node that joins through `seeds`, and waits until it is ready.
    pub(crate) async fn join_with_model(
        name: &str,
        model: Arc<dyn LoadedModel>,
        num_workers: u16,
        seeds: Vec<String>,
    ) -> Self {
        let worker_config = WorkerConfig {
            model,
            engine: "simulated".to_owned(),
            count: num_workers,
            role: WorkerRole::Both,
        };
        let harness = Self::with_options(
            name,
            NodeOptions {
                worker: Some(worker_config),
                ..NodeOptions::default()
            },
            seeds,
        )
        .await;
        with_timeout("ready", harness.node.ready()).await;
        harness
    }

    /// Starts a node that joins through `seeds`.
    pub(crate) async fn join(
        name: &str,
        workers: Option<(TestModel, u16)>,
        router: bool,
        seeds: Vec<String>,
    ) -> Self {
        let worker_config = |(model, num_workers)| WorkerConfig {
            model: Arc::new(model),
            engine: "test".to_owned(),
            count: num_workers,
            role: WorkerRole::Both,
        };
        Self::with_options(
            name,
            NodeOptions {
                worker: workers.map(worker_config),
                router,
                ..NodeOptions::default()
            },
            seeds,
        )
        .await
    }

    pub(crate) async fn with_options(name: &str, options: NodeOptions, seeds: Vec<String>) -> Self {
        raise_open_file_limit();

        let options = NodeOptions {
            expects_peers: !seeds.is_empty(),
            ..options
        };

        let dir = tempfile::tempdir().expect("create temp dir");
        let config = ClusterConfig {
            name: NodeId::new(name).expect("name"),
            bind: ([127, 0, 0, 1], 0).into(),
            advertise: None,
            seeds,
            data_dir: dir.path().to_owned(),
            keys: ClusterKey::from_bytes([7; 32]).into(),
            roles: Vec::new(),
            http: None,
            labels: std::collections::BTreeMap::new(),
            software: "test".to_owned(),
            timeouts: starling_cluster::config::LinkTimeouts::default(),
        };

        let mesh = Mesh::start(config).await.expect("mesh starts");
        let node = Node::start(&mesh, options).await.expect("node starts");
        Self {
            mesh,
            node,
            _dir: dir,
        }
    }

    /// Starts a node with a router and waits until every worker is serving and indexed.
    pub(crate) async fn start_ready(name: &str, model: TestModel, num_workers: u16) -> Self {
        let harness = Self::start(name, model, num_workers, true).await;
        harness.wait_for_workers(num_workers).await;
        harness
    }

    pub(crate) async fn wait_for_workers(&self, num_workers: u16) {
        with_timeout("ready", self.node.ready()).await;
        eventually("all workers are synced", || {
            self.node.num_synced_workers() == usize::from(num_workers)
        })
        .await;
        // Until the router is listed, clients route locally and hold no reservations.
        let routers = || self.mesh.snapshot().routable(InstanceKind::Router).count();
        eventually("the router is listed", || routers() > 0).await;
    }

    pub(crate) async fn generate(
        &self,
        spec: GenerateSpec,
    ) -> Result<GenerateStream, GenerateError> {
        self.generate_with_timeout(spec, HANG_TIMEOUT).await
    }

    pub(crate) async fn generate_with_timeout(
        &self,
        spec: GenerateSpec,
        time_left: Duration,
    ) -> Result<GenerateStream, GenerateError> {
        self.node
            .client()
            .generate(self.call(spec, time_left))
            .await
    }

    pub(crate) fn call(&self, spec: GenerateSpec, time_left: Duration) -> GenerateCall {
        GenerateCall {
            request: RequestId(rand::random()),
            spec,
            time_left,
            timeouts: Default::default(),
            part: Default::default(),
            trace_parent: None,
            baggage: Default::default(),
            tenant: String::new(),
            priority: 0,
            weight: 1,
            tokens_per_minute: None,
            session: None,
            ending: Default::default(),
            origin: Default::default(),
            constraints: Default::default(),
            trace: None,
            attempts: Default::default(),
            until_routed: Default::default(),
        }
    }

    /// Generates and reads to the end.
    pub(crate) async fn complete(
        &self,
        spec: GenerateSpec,
    ) -> Result<Vec<GenerateFrame>, GenerateError> {
        collect_frames(self.generate(spec).await?).await
    }

    /// Waits until no request is in flight, reserved or queued.
    pub(crate) async fn wait_until_idle(&self) {
        eventually("nothing in flight and nothing reserved", || {
            self.node.in_flight() == 0
                && self.node.num_reservations() == 0
                && self.node.num_queued() == 0
        })
        .await;
    }

    pub(crate) fn restarts(&self, path: &str) -> u64 {
        self.mesh
            .actor_registry()
            .snapshot()
            .iter()
            .find(|row| row.path == path)
            .map_or(0, |row| row.restarts)
    }

    pub(crate) async fn shutdown(self) {
        self.wait_until_idle().await;
        self.node.stop().await;
        self.mesh.leave().await;
    }
}

/// The nodes of concurrent tests need more descriptors than the usual soft limit of 1,024.
fn raise_open_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).expect("the soft limit can rise to the hard limit");
}

pub(crate) async fn collect_frames(
    stream: GenerateStream,
) -> Result<Vec<GenerateFrame>, GenerateError> {
    with_timeout("the complete output", stream.collect::<Vec<_>>())
        .await
        .into_iter()
        .collect()
}

pub(crate) fn spec(prompt: Vec<TokenId>, max_tokens: u32) -> GenerateSpec {
    GenerateSpec {
        model: ModelId::new("test").expect("name"),
        prompt,
        choices: 1,
        sampling: SamplingParams::greedy(),
        stop: StopParams {
            max_tokens,
            min_tokens: 0,
            token_ids: Vec::new(),
            ignore_eos: true,
        },
        logprobs: None,
        cache_salt: None,
        adapter: None,
        adapter_digest: None,
        partial_outputs: Vec::new(),
        structured_output: None,
        version: None,
        codec: Default::default(),
        media: Vec::new(),
    }
}

/// Returns a prompt of `len` tokens. Prompts with different seeds share no blocks.
pub(crate) fn prompt(seed: TokenId, len: u32) -> Vec<TokenId> {
    (0..len).map(|index| (seed * 31 + index) % 4_000).collect()
}

pub(crate) async fn with_timeout<T>(description: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(HANG_TIMEOUT, Box::pin(future)).await {
        Ok(value) => value,
        Err(_) => panic!("timed out waiting for: {description}"),
    }
}

pub(crate) async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    with_timeout(description, async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

/// The target of [`rolling_update`].
pub(crate) const NEW_WEIGHTS: WeightsTag = WeightsTag { version: 1, id: 7 };

/// Returns an update from the weights at start-up to a checkpoint.
pub(crate) fn rolling_update(stage: UpdateStage) -> WeightUpdate {
    let source = WeightsSource::Checkpoint {
        path: "/checkpoint".into(),
        digest: "digest".to_owned(),
    };
    WeightUpdate {
        id: NEW_WEIGHTS.id,
        stage,
        error: None,
        base: None,
        previous: Weights::default(),
        target: Weights {
            tag: NEW_WEIGHTS,
            source,
        },
        is_rolling: true,
        timeout_secs: 600,
    }
}
