//! An unread stream must not reserve worker capacity that it does not use.

use serde_json::json;

use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, client, wait_until};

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
async fn unread_stream_releases_its_reservation_when_the_engine_finishes() {
    let cluster = Cluster::new().await;
    let node = fast_node(&cluster, &[]).await;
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
