//! Shared-memory paths: opened once per pair of workers, and closed when the sender's node dies.

use std::collections::BTreeSet;

use futures::future::join_all;

use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, fixed_length_request, wait_until};

const PREFILL_WORKERS: usize = 2;

async fn join_prefill(cluster: &Cluster, decode: &Node) -> Node {
    let workers = PREFILL_WORKERS.to_string();
    let args = [
        "--role",
        "worker",
        "--http",
        "127.0.0.1:0",
        "--worker-role",
        "prefill",
        "--kv-transport",
        "shm",
        "--workers",
        &workers,
    ];
    let prefill = cluster.join("prefill", &[&decode.address], &args).await;
    wait_until(
        "the prefill workers are serving",
        WAIT_TIMEOUT,
        async || cluster.serving_workers("prefill", decode).await == PREFILL_WORKERS,
    )
    .await;
    prefill
}

/// Returns the inodes of the peers' KV pools that `node` maps, one per mapping. A node's own pools
/// are writable.
fn mapped_peer_pools(node: &Node) -> Vec<String> {
    let maps = std::fs::read_to_string(format!("/proc/{}/maps", node.pid)).unwrap();
    maps.lines()
        .filter(|line| line.contains(" r--s ") && line.contains("memfd:starling-kv "))
        .map(|line| line.split_whitespace().nth(4).unwrap().to_owned())
        .collect()
}

/// Counts the threads that copy between pools.
fn num_pool_threads(node: &Node) -> usize {
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid)).unwrap();
    threads
        .filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("comm")).ok())
        .filter(|name| name.trim() == "kv-pool")
        .count()
}

/// Sends bursts of 32 long prompts until `decode` has pulled from every prefill worker.
async fn pull_from_all_workers(decode: &Node) {
    wait_until("every prefill pool is mapped", WAIT_TIMEOUT, async || {
        let burst = (0..32).map(async |_| {
            let prompt = format!(
                "{} {}",
                rand::random::<u64>(),
                "stone and water, ".repeat(60)
            );
            decode
                .chat(&fixed_length_request(&decode.model, &prompt, 4))
                .await
        });
        for (status, response) in join_all(burst).await {
            assert_eq!(status, 200, "{response}");
        }
        BTreeSet::from_iter(mapped_peer_pools(decode)).len() == PREFILL_WORKERS
    })
    .await;
}

async fn wait_until_released(decode: &Node) {
    wait_until(
        "the dead node's pools are released",
        WAIT_TIMEOUT,
        async || mapped_peer_pools(decode).is_empty(),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_opens_one_path_per_peer_until_its_node_restarts_or_dies() {
    let cluster = Cluster::new().await;
    let args = [
        "--worker-role",
        "decode",
        "--kv-transport",
        "shm",
        "--workers",
        "1",
    ];
    let decode = cluster.up("decode", &args).await;
    let mut prefill = join_prefill(&cluster, &decode).await;

    pull_from_all_workers(&decode).await;
    let log = std::fs::read_to_string(cluster.path().join("decode.log")).unwrap();
    assert_eq!(
        log.matches("opened KV path").count(),
        PREFILL_WORKERS,
        "{log}"
    );
    assert_eq!(mapped_peer_pools(&decode).len(), PREFILL_WORKERS);
    assert!(
        decode
            .metric("starling_transfer_bytes_total", "transport=\"shm\"")
            .await
            > 0.0
    );

    // No request follows either fault, so no failed transfer can reveal it.
    prefill.child.kill().await.unwrap();
    let mut prefill = join_prefill(&cluster, &decode).await;
    wait_until_released(&decode).await;

    pull_from_all_workers(&decode).await;
    prefill.child.kill().await.unwrap();
    wait_until_released(&decode).await;
    let has_one_thread = async || num_pool_threads(&decode) == 1;
    wait_until("one pool thread remains", WAIT_TIMEOUT, has_one_thread).await;
}
