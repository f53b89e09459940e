//! One worker (the consumer) pulls KV blocks that another (the producer) has offloaded to host
//! memory or disk.
//!
//! The simulated engine's output depends on block contents, so a corrupt block changes the output.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Condvar, Mutex};

use starling_cluster::transport::stream::Context;
use starling_ids::RequestId;
use starling_kv::offload::{BlockFile, DiskOptions, OffloadOptions, OffloadStats};
use starling_protocol::disagg::KvSource;
use starling_protocol::endpoints;
use starling_protocol::generate::WorkerRequest;
use starling_protocol::load::EngineLoad;

use super::*;
use crate::supervision_tree::NodeOptions;
use crate::worker::config::WorkerConfig;
use crate::worker::engine_handle::handle::EngineHandle;

/// Full blocks in a prompt of [`TOKENS`] tokens.
const BLOCKS: u32 = 31;
const TOKENS: u32 = 500;
/// Capacity for 512 blocks of 4 KiB, more than any test needs.
const DISK_BYTES: u64 = 4_096 * 512;

/// A model whose KV pool fits two prompts.
fn small_model() -> Arc<dyn LoadedModel> {
    let options = ModelOptions {
        path: None,
        overrides: Default::default(),
        served_name: None,
        kv_bytes: 0,
        max_num_seqs: 4,
        max_waiting: 64,
        max_num_batched_tokens: 256,
        identity: Default::default(),
    };
    slow_prefill_model(&options)
}

/// A consumer node that runs the router, and a producer node with offload tiers.
struct NodePair {
    consumer: TestNode,
    producer: TestNode,
}

impl NodePair {
    async fn new(name: &str, tiers: OffloadOptions) -> Self {
        let consumer = TestNode::with_model(&format!("{name}-consumer"), small_model(), 1).await;
        let seeds = vec![consumer.mesh.address().to_string()];
        let config = WorkerConfig {
            model: small_model(),
            engine: "simulated".to_owned(),
            count: 1,
            role: WorkerRole::Both,
        };
        let options = NodeOptions {
            worker: Some(config),
            tiers,
            ..NodeOptions::default()
        };
        let producer = TestNode::with_options(&format!("{name}-producer"), options, seeds).await;
        with_timeout("ready", producer.node.ready()).await;
        eventually("both workers report load", || {
            consumer.node.num_synced_workers() == 2
        })
        .await;
        Self { consumer, producer }
    }

    fn engine(harness: &TestNode) -> Arc<EngineHandle> {
        harness.node.workers()[0]
            .engine_handle
            .get()
            .expect("engine is running")
    }

    fn load(harness: &TestNode) -> EngineLoad {
        Self::engine(harness).load.borrow().load
    }

    /// Returns the producer's tier statistics.
    fn stats(&self) -> OffloadStats {
        Self::engine(&self.producer)
            .tier_stats
            .borrow()
            .expect("offloading is enabled")
    }

    /// Runs a prompt on the producer and forces its blocks to be offloaded. Returns the request and
    /// its output.
    async fn offload_prompt(&self, variant: TokenId, salt: &str) -> (GenerateSpec, Vec<TokenId>) {
        let spec = long_spec(variant, TOKENS, salt);
        let (expected, computed) = generate_on_worker(&self.producer, &spec, None).await;
        assert_eq!(computed, u64::from(TOKENS), "the prompt was not cached");

        let card = small_model().card().clone();
        let hashes = block_hashes(
            card.hash_seed.scoped(None, Some(salt)),
            &spec.prompt,
            card.block_size as usize,
        );
        let producer = self.producer.node.workers()[0].id.clone();
        eventually("indexed", || {
            self.consumer.node.hit_blocks(&producer, &hashes) == hashes.len()
        })
        .await;

        // Two more prompts evict the first from the device.
        for other in [1, 2] {
            generate_on_worker(
                &self.producer,
                &long_spec(variant + other, TOKENS, salt),
                None,
            )
            .await;
        }
        eventually("the prompt is evicted", || {
            self.consumer.node.hit_blocks(&producer, &hashes) == 0
        })
        .await;
        eventually("the prompt is offloaded", || {
            let stats = self.stats();
            stats.pending_writes == 0 && stats.host.blocks + stats.disk.blocks >= u64::from(BLOCKS)
        })
        .await;

        (spec, expected)
    }

    /// Runs `spec` on the consumer with the producer as its KV source.
    async fn pull(&self, spec: &GenerateSpec) -> (Vec<TokenId>, u64) {
        let worker = self.producer.node.workers()[0].id.clone();
        let incarnation = self.producer.mesh.incarnation();
        let source = KvSource {
            worker,
            incarnation,
            compute: false,
            blocks: BLOCKS,
            host: BLOCKS,
            disk: 0,
            is_move: false,
            read_ms: 0,
            path: None,
        };
        generate_on_worker(&self.consumer, spec, Some(source)).await
    }

    async fn shutdown(self) {
        wait_until_released(&self.consumer).await;
        wait_until_released(&self.producer).await;
        eventually("tier reads finish", || self.stats().pending_reads == 0).await;
        with_timeout("node shutdown", self.producer.shutdown()).await;
        self.consumer.shutdown().await;
    }
}

/// Sends a request directly to a node's worker. Returns the output and the number of prefilled
/// tokens.
pub(super) async fn generate_on_worker(
    harness: &TestNode,
    spec: &GenerateSpec,
    source: Option<KvSource>,
) -> (Vec<TokenId>, u64) {
    let worker = harness.node.workers()[0].id.clone();
    let incarnation = harness.mesh.incarnation();
    let request = WorkerRequest {
        spec: spec.clone(),
        worker,
        incarnation,
        source,
        migrate_from: None,
        supports_migration: false,
        is_continuation: false,
    };
    let body = rmp_serde::to_vec(&request).expect("encodes");

    let context = Context::new(RequestId(rand::random()), HANG_TIMEOUT);
    let before = NodePair::load(harness).tokens_prefilled;
    let endpoint = endpoints::worker_generate(0);
    let opening = harness.mesh.open(
        harness.mesh.node(),
        incarnation,
        &endpoint,
        context,
        body.into(),
    );
    let mut opened = with_timeout("accepted", opening).await.expect("accepted");

    let mut frames: Vec<GenerateFrame> = Vec::new();
    while let Some(bytes) = with_timeout("a frame", opened.rx.recv()).await {
        frames.push(starling_codec::decode(&bytes.expect("no error")).expect("a frame"));
    }

    eventually("the request finishes", || {
        NodePair::load(harness).running == 0
    })
    .await;
    (
        output_tokens(&frames),
        NodePair::load(harness).tokens_prefilled - before,
    )
}

fn host_tier() -> OffloadOptions {
    OffloadOptions {
        host_bytes: 1 << 20,
        disk: None,
    }
}

pub(super) fn disk_tier(dir: &Path, file: Option<Arc<dyn BlockFile>>) -> OffloadOptions {
    let disk = DiskOptions {
        dir: dir.to_owned(),
        bytes: DISK_BYTES,
        file,
        observer: None,
    };
    OffloadOptions {
        host_bytes: 0,
        disk: Some(disk),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pulls_blocks_from_peer_host_memory() {
    let nodes = NodePair::new("onboard-host", host_tier()).await;
    for (index, salt) in ["one", "two", "three"].into_iter().enumerate() {
        let (spec, expected) = nodes.offload_prompt(10 * index as u32, salt).await;
        let before = nodes.stats().host.fetched;
        let (tokens, computed) = nodes.pull(&spec).await;
        assert_eq!(tokens, expected);
        assert_eq!(
            computed,
            u64::from(TOKENS - BLOCKS * 16),
            "only the partial last block is prefilled"
        );
        eventually("tier statistics update", || {
            nodes.stats().host.fetched == before + u64::from(BLOCKS)
        })
        .await;
    }
    nodes.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pulls_blocks_from_peer_disk() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let nodes = NodePair::new("onboard-disk", disk_tier(dir.path(), None)).await;
    let (spec, expected) = nodes.offload_prompt(40, "disk").await;
    let (tokens, computed) = nodes.pull(&spec).await;
    assert_eq!(
        (tokens, computed),
        (expected, u64::from(TOKENS - BLOCKS * 16))
    );
    eventually("tier statistics update", || {
        nodes.stats().disk.fetched == u64::from(BLOCKS)
    })
    .await;
    nodes.shutdown().await;
}

/// A block file that fails or hangs after `reads_left` successful reads.
#[derive(Debug)]
struct FailingFile {
    bytes: Mutex<Vec<u8>>,
    reads_left: AtomicI64,
    hang: Mutex<bool>,
    released: Condvar,
}

impl FailingFile {
    fn new(hang: bool) -> Arc<Self> {
        let bytes = Mutex::default();
        let reads_left = AtomicI64::new(i64::MAX);
        Arc::new(Self {
            bytes,
            reads_left,
            hang: Mutex::new(hang),
            released: Condvar::new(),
        })
    }
}

impl BlockFile for FailingFile {
    fn load_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if self.reads_left.fetch_sub(1, Ordering::Relaxed) <= 0 {
            let hang = self.hang.lock().expect("lock");
            drop(self.released.wait_while(hang, |hang| *hang).expect("lock"));
            return Err(io::Error::other("unreadable"));
        }
        buffer.copy_from_slice(
            &self.bytes.lock().expect("lock")[offset as usize..offset as usize + buffer.len()],
        );
        Ok(())
    }

    fn store_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let mut bytes = self.bytes.lock().expect("lock");
        let end = offset as usize + data.len();
        let len = bytes.len().max(end);
        bytes.resize(len, 0);
        bytes[offset as usize..end].copy_from_slice(data);
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recomputes_from_first_unreadable_or_corrupt_block() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let file = FailingFile::new(false);
    let nodes = NodePair::new(
        "onboard-unreadable",
        disk_tier(dir.path(), Some(file.clone())),
    )
    .await;
    let (spec, expected) = nodes.offload_prompt(50, "unreadable").await;

    file.reads_left.store(20, Ordering::Relaxed);
    let (tokens, computed) = nodes.pull(&spec).await;
    assert_eq!(tokens, expected);
    let min_computed = u64::from(TOKENS - 20 * 16);
    assert!(
        (min_computed..u64::from(TOKENS)).contains(&computed),
        "{computed} tokens prefilled; expected 1 to 20 transferred blocks"
    );
    eventually("tier statistics update", || {
        nodes.stats().disk.read_errors > 0
    })
    .await;

    // Corrupt the stored blocks.
    file.reads_left.store(i64::MAX, Ordering::Relaxed);
    let (spec, expected) = nodes.offload_prompt(60, "changed").await;
    file.bytes
        .lock()
        .expect("lock")
        .iter_mut()
        .for_each(|byte| *byte ^= 1);
    assert_eq!(nodes.pull(&spec).await, (expected, u64::from(TOKENS)));
    eventually("tier statistics update", || nodes.stats().disk.corrupt > 0).await;

    nodes.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_peer_disk_times_out_and_request_succeeds() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let file = FailingFile::new(true);
    let nodes = NodePair::new("onboard-hangs", disk_tier(dir.path(), Some(file.clone()))).await;
    let (spec, expected) = nodes.offload_prompt(70, "hangs").await;
    file.reads_left.store(9, Ordering::Relaxed);
    let (tokens, computed) = nodes.pull(&spec).await;
    assert_eq!(tokens, expected);
    assert!(computed >= u64::from(TOKENS - 9 * 16), "{computed}");
    eventually("all transfers end", || {
        num_outbound_transfers(&nodes.producer) == 0
    })
    .await;
    wait_until_released(&nodes.consumer).await;
    // The hung read does not block other requests.
    let (other, computed) =
        generate_on_worker(&nodes.producer, &long_spec(75, TOKENS, "hangs"), None).await;
    assert_eq!((other.len(), computed), (40, u64::from(TOKENS)));
    *file.hang.lock().expect("lock") = false;
    file.released.notify_all();
    nodes.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_disconnect_during_onboarding_leaks_no_blocks() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let nodes = NodePair::new("onboard-left", disk_tier(dir.path(), None)).await;
    let (spec, expected) = nodes.offload_prompt(80, "left").await;
    let worker = nodes.producer.node.workers()[0].id.clone();
    let source = KvSource {
        worker,
        incarnation: nodes.producer.mesh.incarnation(),
        compute: false,
        blocks: BLOCKS,
        host: 0,
        disk: BLOCKS,
        is_move: false,
        read_ms: 0,
        path: None,
    };

    for _ in 0..12 {
        let request = generate_on_worker(&nodes.consumer, &spec, Some(source.clone()));
        // Disconnect at a random point.
        tokio::select! {
            biased;
            () = async { for _ in 0..rand::random_range(1..60) { tokio::task::yield_now().await } } => {}
            _ = request => {}
        }
    }

    eventually("all transfers end", || {
        num_outbound_transfers(&nodes.producer) == 0
    })
    .await;
    wait_until_released(&nodes.consumer).await;
    wait_until_released(&nodes.producer).await;
    assert_eq!(nodes.pull(&spec).await.0, expected);

    nodes.shutdown().await;
}
