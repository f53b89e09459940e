//! Multi-prompt requests and unread streams must not reserve worker capacity that they do not use.

use futures::future::join_all;
use serde_json::json;

use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, chat_request, client, open_stream, post, wait_until,
};

/// A node with one fast simulated worker.
pub(crate) async fn fast_node(cluster: &Cluster, flags: &[&str]) -> Node {
    let timing = cluster.path().join("timing");
    std::fs::write(&timing, "speedup = 100.0\n").unwrap();
    cluster
        .up(
            "a",
            &[
                &["--workers", "1", "--timing", timing.to_str().unwrap()],
                flags,
            ]
            .concat(),
        )
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_batches_complete_on_one_slot() {
    let cluster = Cluster::new().await;
    let node = fast_node(
        &cluster,
        &["--max-num-seqs", "1", "--max-num-waiting-seqs", "1"],
    )
    .await;
    let url = node.url("/v1/completions");
    let body = json!({"model": node.model, "prompt": vec!["a"; 3], "n": 16, "max_tokens": 2, "ignore_eos": true});
    let streamed = async { open_stream(&url, &body).await.read_to_end().await };
    let (replies, streamed) =
        tokio::join!(join_all([post(&url, &body), post(&url, &body)]), streamed);
    assert!(streamed.done, "{:?}", streamed.error);
    for (status, reply) in replies {
        assert_eq!(status, 200, "{reply}");
        assert_eq!(reply["usage"]["completion_tokens"], 96);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_batch_leaves_a_slot_for_other_clients() {
    let cluster = Cluster::new().await;
    let node = cluster
        .up("a", &["--workers", "1", "--max-num-seqs", "4"])
        .await;
    let body = json!({"model": node.model, "prompt": vec!["a"; 16], "n": 16, "max_tokens": 30_000, "ignore_eos": true});
    let _batch = open_stream(&node.url("/v1/completions"), &body).await;
    wait_until("the batch uses the spare slots", WAIT_TIMEOUT, async || {
        reservations(&node).await == 3.0
    })
    .await;
    assert_eq!(
        node.chat(&chat_request(&node.model, "hello", 2)).await.0,
        200
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_stream_releases_its_reservation_when_the_engine_finishes() {
    let cluster = Cluster::new().await;
    let node = fast_node(&cluster, &["--write-timeout-secs", "600"]).await;
    // Echoing these long prompts fills the socket buffers before the first generated token is sent.
    let prompt = "\u{1}".repeat(30_000);
    let body = json!({
        "model": node.model, "prompt": vec![prompt; 8], "n": 16, "echo": true, "max_tokens": 200, "ignore_eos": true,
        "stream": true,
    });
    let unread = client()
        .post(node.url("/v1/completions"))
        .json(&body)
        .send()
        .await
        .unwrap();
    assert_eq!(unread.status(), 200);
    wait_until("no reservation is held", WAIT_TIMEOUT, async || {
        reservations(&node).await == 0.0
    })
    .await;
}

async fn reservations(node: &Node) -> f64 {
    node.metric("starling_router_reservations", "").await
}
