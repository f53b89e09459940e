//! Transfers between workers whose KV layouts differ in dimension order.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use starling_backend_cpu::{CpuOptions, EmbeddedModel};
use starling_engine::backend::{BlockId, KvMemory};
use starling_engine::{
    CacheInventory, DisaggPhase, Engine, EngineError, IncomingBlocks, KvCache, MigratedSequence,
    SequenceId, SequenceRequest, StepOutput, SubmitError, UnavailableError, Waker,
};
use starling_hub::RepoCache;
use starling_ids::BlockHash;
use starling_kv::events::KvEvent;
use starling_kv::groups::CacheGroups;
use starling_kv::hash::HashSeed;
use starling_kv::layout::{KvLayout, KvOrder};
use starling_kv::offload::{DiskError, OffloadOptions, OffloadStats, TierReader};
use starling_kv_transport::Region;
use starling_protocol::load::EngineLoad;
use starling_protocol::model::{Capabilities, ModelCard};
use starling_protocol::tokenizer::TokenizerBundle;

use super::*;

/// Wraps a model so that its engines expose a different dimension order.
struct ReorderedModel {
    inner: Arc<dyn LoadedModel>,
    order: KvOrder,
}

impl LoadedModel for ReorderedModel {
    fn card(&self) -> &ModelCard {
        self.inner.card()
    }

    fn bundle(&self) -> &TokenizerBundle {
        self.inner.bundle()
    }

    fn create_engine(&self) -> Box<dyn Engine> {
        let mut inner = self.inner.create_engine();
        let inner_layout = self.inner.layout().expect("the model reports its layout");
        let memory = inner
            .kv()
            .and_then(|kv| kv.memory())
            .expect("the engine exposes its KV pool");
        let region = Region::shared("reordered", memory.region.len()).expect("memory");
        let exposed_layout = self.layout().expect("the model reports its layout");
        let capabilities = Capabilities {
            layout_digest: Some(exposed_layout.digest()),
            ..inner.capabilities().clone()
        };
        let exposed_pool = KvMemory {
            region,
            block_bytes: memory.block_bytes,
        };
        Box::new(ReorderedEngine {
            inner,
            capabilities,
            inner_pool: (memory, inner_layout),
            exposed_pool: (exposed_pool, exposed_layout),
        })
    }

    fn layout(&self) -> Option<KvLayout> {
        self.inner.layout().map(|layout| KvLayout {
            order: self.order,
            ..layout
        })
    }

    fn numerics_digest(&self) -> Option<u64> {
        self.inner.numerics_digest()
    }
}

/// Exposes a shadow KV pool, converting blocks to and from the inner engine's pool on export and
/// import.
struct ReorderedEngine {
    inner: Box<dyn Engine>,
    capabilities: Capabilities,
    inner_pool: (KvMemory, KvLayout),
    exposed_pool: (KvMemory, KvLayout),
}

fn convert_blocks(
    (from, from_layout): &(KvMemory, KvLayout),
    (to, to_layout): &(KvMemory, KvLayout),
    block_ids: &[BlockId],
) {
    let mut bytes = (
        vec![0; from_layout.block_bytes()],
        vec![0; to_layout.block_bytes()],
    );
    for block_id in block_ids {
        let offset = u64::from(block_id.0) * from.block_bytes;
        from.region.read(offset, &mut bytes.0).expect("in bounds");
        from_layout.convert(&bytes.0, to_layout.order, &mut bytes.1);
        to.region.write(offset, &bytes.1).expect("in bounds");
    }
}

impl ReorderedEngine {
    fn inner_kv(&mut self) -> &mut dyn KvCache {
        self.inner.kv().expect("the engine exposes its KV pool")
    }
}

impl Engine for ReorderedEngine {
    fn submit(&mut self, request: SequenceRequest) -> Result<(), SubmitError> {
        self.inner.submit(request)
    }

    fn submit_phase(
        &mut self,
        request: SequenceRequest,
        phase: DisaggPhase,
    ) -> Result<(), SubmitError> {
        self.inner.submit_phase(request, phase)
    }

    fn cancel(&mut self, id: SequenceId) -> bool {
        self.inner.cancel(id)
    }

    fn step(&mut self) -> Result<StepOutput, EngineError> {
        self.inner.step()
    }

    fn load(&self) -> EngineLoad {
        self.inner.load()
    }

    fn check_available(&self) -> Result<(), UnavailableError> {
        self.inner.check_available()
    }

    fn set_waker(&mut self, waker: Waker) {
        self.inner.set_waker(waker);
    }

    fn inventory(&self) -> CacheInventory {
        self.inner.inventory()
    }

    fn take_events(&mut self) -> Vec<KvEvent> {
        self.inner.take_events()
    }

    fn kv(&mut self) -> Option<&mut dyn KvCache> {
        Some(self)
    }

    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }
}

impl KvCache for ReorderedEngine {
    fn engine_cache(&self) -> Option<&Arc<starling_kv_transport::EngineCache>> {
        None
    }

    fn release_blocks(&mut self, block_ids: &[BlockId]) {
        self.inner_kv().release_blocks(block_ids);
    }

    fn reserve(&mut self, blocks: usize) -> Option<Vec<BlockId>> {
        self.inner_kv().reserve(blocks)
    }

    fn poll_cutover(&mut self, id: SequenceId, now: Instant) -> bool {
        self.inner_kv().poll_cutover(id, now)
    }

    /// Offloaded blocks would bypass the conversion, so there are no tiers.
    fn open_tiers(&mut self, _options: &OffloadOptions) -> Result<(), DiskError> {
        Ok(())
    }

    fn tier_stats(&self) -> Option<OffloadStats> {
        None
    }

    fn groups(&self) -> CacheGroups {
        CacheGroups::dense(self.capabilities().card.block_size as usize)
    }

    fn tier_reader(&self) -> Option<TierReader> {
        None
    }

    fn close_tiers(&mut self, _timeout: Duration) {}

    fn memory(&self) -> Option<KvMemory> {
        Some(self.exposed_pool.0.clone())
    }

    fn pin_prefix(&mut self, hashes: &[BlockHash], tokens: &[TokenId]) -> Vec<BlockId> {
        let block_ids = self.inner_kv().pin_prefix(hashes, tokens);
        convert_blocks(&self.inner_pool, &self.exposed_pool, &block_ids);
        block_ids
    }

    fn commit_blocks(
        &mut self,
        seed: HashSeed,
        tokens: &[TokenId],
        first: usize,
        block_ids: &[BlockId],
    ) {
        convert_blocks(&self.exposed_pool, &self.inner_pool, block_ids);
        self.inner_kv()
            .commit_blocks(seed, tokens, first, block_ids);
    }

    fn pin_sequence_blocks(&mut self, id: SequenceId, from: usize) -> Option<Vec<BlockId>> {
        let block_ids = self.inner_kv().pin_sequence_blocks(id, from)?;
        convert_blocks(&self.inner_pool, &self.exposed_pool, &block_ids);
        Some(block_ids)
    }

    fn migrate_out(&mut self, id: SequenceId, from: usize) -> Option<MigratedSequence> {
        let exported = self.inner_kv().migrate_out(id, from)?;
        convert_blocks(&self.inner_pool, &self.exposed_pool, &exported.block_ids);
        Some(exported)
    }

    fn migrate_in(
        &mut self,
        request: SequenceRequest,
        imported: IncomingBlocks,
    ) -> Result<(), SubmitError> {
        convert_blocks(&self.exposed_pool, &self.inner_pool, &imported.received);
        self.inner_kv().migrate_in(request, imported)
    }
}

/// Starts two nodes. The first runs the router; the second uses dimension order `order`.
async fn start_pair(
    name: &str,
    model: &Arc<dyn LoadedModel>,
    order: KvOrder,
) -> (TestNode, TestNode) {
    let first = TestNode::with_model(&format!("{name}-one"), model.clone(), 1).await;
    let seeds = vec![first.mesh.address().to_string()];
    let other = ReorderedModel {
        inner: model.clone(),
        order,
    };
    assert_ne!(other.layout(), model.layout());
    let second = TestNode::join_with_model(&format!("{name}-two"), Arc::new(other), 1, seeds).await;
    eventually("both workers report load", || {
        first.node.num_synced_workers() == 2
    })
    .await;
    (first, second)
}

fn prefilled(harness: &TestNode) -> u64 {
    let engines = harness
        .node
        .workers()
        .iter()
        .filter_map(|worker| worker.engine_handle.get());
    engines
        .map(|engine| engine.load.borrow().load.tokens_prefilled)
        .sum()
}

fn request(
    model: &Arc<dyn LoadedModel>,
    variant: TokenId,
    tokens: u32,
    salt: &str,
) -> GenerateSpec {
    GenerateSpec {
        model: model.card().id.clone(),
        ..long_spec(variant, tokens, salt)
    }
}

/// Checks that each node can prefill for the other without recomputation.
async fn assert_disaggregates_both_ways(
    first: &TestNode,
    second: &TestNode,
    model: &Arc<dyn LoadedModel>,
) {
    let mut expected = Vec::new();
    for variant in 0..4 {
        expected.push(
            generate_with_record(first, request(model, variant, 500 + variant * 13, "whole"))
                .await
                .0,
        );
    }

    for (round, worker_roles) in [
        [WorkerRole::Prefill, WorkerRole::Decode],
        [WorkerRole::Decode, WorkerRole::Prefill],
    ]
    .into_iter()
    .enumerate()
    {
        for (harness, role) in [first, second].into_iter().zip(worker_roles) {
            harness.node.workers()[0].set_role(role);
        }
        let (prefill_node, decode_node) = if round == 0 {
            (first, second)
        } else {
            (second, first)
        };

        let mut disaggregated = 0;
        // Requests stay aggregated until the router sees the role change.
        for index in 0..100 {
            let salt = format!("split-{round}-{index}");
            let before = prefilled(decode_node);
            let variant = index % 4;
            let (tokens, worker, record) =
                generate_with_record(first, request(model, variant, 500 + variant * 13, &salt))
                    .await;
            assert_eq!(
                tokens, expected[variant as usize],
                "prompt {variant}, round {round}"
            );

            let Some((_, source)) = record.source.filter(|(decode, _)| *decode == worker) else {
                continue;
            };
            if &source.worker.node == prefill_node.mesh.node()
                && &worker.node == decode_node.mesh.node()
            {
                wait_until_released(decode_node).await;
                assert!(
                    prefilled(decode_node) - before < 16,
                    "the prompt was transferred, not recomputed"
                );
                disaggregated += 1;
            }

            if disaggregated == 4 {
                break;
            }
        }

        assert_eq!(disaggregated, 4, "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_converts_dimension_order() {
    let model = simulated_model();
    let (first, second) = start_pair("reordered", &model, KvOrder::LayerHeadKeysTransposed).await;
    assert_disaggregates_both_ways(&first, &second, &model).await;
    wait_until_released(&first).await;
    with_timeout("node shutdown", second.shutdown()).await;
    first.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_migrate_across_dimension_orders() {
    let model = simulated_model();
    let (first, second) =
        start_pair("reordered-move", &model, KvOrder::LayerHeadKeysTransposed).await;
    let spec = |variant: TokenId, salt: &str| {
        let mut spec = request(&model, variant, 300 + variant * 11, salt);
        spec.stop.max_tokens = 250;
        spec
    };

    let expected = async |variant| {
        output_tokens(
            &first
                .complete(spec(variant, "whole"))
                .await
                .expect("request succeeds"),
        )
    };
    let expected = futures::future::join_all((0..6).map(expected)).await;

    let streams =
        futures::future::join_all((0..6).map(|variant| first.generate(spec(variant, "moved"))))
            .await;
    let streams: Vec<_> = streams
        .into_iter()
        .map(|stream| stream.expect("accepted"))
        .collect();
    let num_migrating = streams
        .iter()
        .filter(|stream| &stream.worker.node == second.mesh.node())
        .count();
    assert!(num_migrating > 0, "at least one request must migrate");

    second.node.workers()[0].set_role(WorkerRole::Prefill);
    let outputs = futures::future::join_all(streams.into_iter().map(collect_frames)).await;
    for (variant, frames) in outputs.into_iter().enumerate() {
        assert_eq!(
            output_tokens(&frames.expect("request succeeds")),
            expected[variant],
            "request {variant}"
        );
    }

    let recomputed: u64 = [&first, &second]
        .iter()
        .flat_map(|harness| {
            harness
                .node
                .workers()
                .iter()
                .filter_map(|worker| worker.engine_handle.get())
        })
        .map(|engine| engine.load.borrow().load.tokens_recomputed)
        .sum();
    assert_eq!(recomputed, 0, "KV blocks migrated with the requests");

    wait_until_released(&first).await;
    with_timeout("node shutdown", second.shutdown()).await;
    first.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn layout_conversion_preserves_real_model_output() {
    let env_path = std::env::var_os("STARLING_TEST_MODEL").map(PathBuf::from);
    let cache = std::env::var_os("HOME")
        .map(PathBuf::from)
        .unwrap_or_default()
        .join(".cache/huggingface/hub");
    let name = "HuggingFaceTB/SmolLM2-135M-Instruct"
        .parse()
        .expect("valid repository name");
    let fetched = || RepoCache::new(&cache, &name).cached_snapshot("main");
    let path = env_path
        .or_else(fetched)
        .filter(|path| path.exists())
        .expect("test model not found; run `make model`");

    let options = ModelOptions {
        path: Some(path),
        overrides: Default::default(),
        served_name: None,
        kv_bytes: 128 << 20,
        max_num_seqs: 8,
        max_waiting: 64,
        max_num_batched_tokens: 256,
        identity: Default::default(),
    };
    let cpu = CpuOptions {
        threads: 1,
        ..CpuOptions::default()
    };
    let model: Arc<dyn LoadedModel> =
        Arc::new(EmbeddedModel::load(&options, cpu, &mut |_| {}).expect("loads"));

    let (first, second) = start_pair("reordered-real", &model, KvOrder::LayerKvTokenHeadDim).await;
    let spec = |salt: &str| {
        let mut spec = request(&model, 3, 300, salt);
        spec.stop.max_tokens = 12;
        spec
    };
    let expected =
        tokio::time::timeout(Duration::from_secs(120), first.complete(spec("whole"))).await;
    let expected = output_tokens(&expected.expect("in time").expect("request succeeds"));
    assert_eq!(expected.len(), 12);

    first.node.workers()[0].set_role(WorkerRole::Prefill);
    second.node.workers()[0].set_role(WorkerRole::Decode);
    let mut disaggregated = 0;
    for index in 0..40 {
        let before = prefilled(&second);
        let (tokens, worker, record) =
            generate_with_record(&first, spec(&format!("split-{index}"))).await;
        assert_eq!(tokens, expected);
        if record.source.is_some() && &worker.node == second.mesh.node() {
            wait_until_released(&second).await;
            assert!(
                prefilled(&second) - before < 16,
                "the prompt was transferred, not recomputed"
            );
            disaggregated += 1;
        }
        if disaggregated == 2 {
            break;
        }
    }

    assert_eq!(disaggregated, 2);

    wait_until_released(&first).await;
    with_timeout("node shutdown", second.shutdown()).await;
    first.shutdown().await;
}
