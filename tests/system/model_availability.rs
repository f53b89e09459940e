//! Tests the model list and the router's KV cache index when workers die or connections between
//! nodes break.

use serde_json::Value;

use crate::support::harness::{Cluster, WAIT_TIMEOUT, chat_request, client, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn model_stays_listed_when_one_worker_dies() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;
    let mut first = cluster
        .join("w1", &[&gateway.address], &["--served-model-name", "model"])
        .await;
    let second = cluster
        .join("w2", &[&gateway.address], &["--served-model-name", "model"])
        .await;

    let both_serving = async || {
        cluster.serving_workers("w1", &gateway).await
            + cluster.serving_workers("w2", &gateway).await
            == 2
    };
    wait_until("both workers are serving", WAIT_TIMEOUT, both_serving).await;

    let list_models = async || {
        let response = client()
            .get(gateway.url("/v1/models"))
            .send()
            .await
            .expect("the gateway should respond");
        assert_eq!(response.status(), 200);
        let list: Value = response.json().await.expect("JSON");
        list["data"]
            .as_array()
            .expect("data should be an array")
            .iter()
            .map(|model| model["id"].to_string())
            .collect::<Vec<_>>()
    };

    first
        .child
        .kill()
        .await
        .expect("the worker should be running");

    // The model must be listed both before and after the failure is detected.
    let removed = async || {
        assert_eq!(list_models().await, ["\"model\""]);
        !cluster.lists_instances_of("w1", &gateway).await
    };
    wait_until(
        "the dead worker is removed from the directory",
        WAIT_TIMEOUT,
        removed,
    )
    .await;
    assert_eq!(list_models().await, ["\"model\""]);
    drop(second);
}

#[tokio::test(flavor = "multi_thread")]
async fn index_follows_a_worker_again_after_a_link_failure() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;
    let worker = cluster.join("w1", &[&gateway.address], &[]).await;
    wait_until("the worker is serving", WAIT_TIMEOUT, async || {
        cluster.serving_workers("w1", &gateway).await == 1
    })
    .await;

    let blocks = async || gateway.metric("starling_index_blocks", "").await;
    let send_request = async |topic: &str| {
        let prompt = topic.repeat(20);
        let request_succeeds = async || {
            gateway
                .chat(&chat_request(&worker.model, &prompt, 2))
                .await
                .0
                == 200
        };
        wait_until("the request succeeds", WAIT_TIMEOUT, request_succeeds).await;
    };

    send_request("the sea and the moon ").await;
    wait_until("the blocks are indexed", WAIT_TIMEOUT, async || {
        blocks().await > 0.0
    })
    .await;
    let before = blocks().await;
    let resyncs = gateway.metric("starling_index_resyncs_total", "").await;

    let key = cluster.key_path();
    let args = [
        "debug",
        "panic",
        "links/w1",
        "--node",
        &gateway.address,
        "--key-file",
        key.to_str().unwrap(),
    ];
    let out = cluster.run(&args).await;
    assert!(
        out.status.success(),
        "{}",
        String::from_utf8_lossy(&out.stderr)
    );

    send_request("a mountain far away from both ").await;
    wait_until("the KV event stream resumes", WAIT_TIMEOUT, async || {
        blocks().await > before
    })
    .await;
    assert_eq!(
        gateway.metric("starling_index_resyncs_total", "").await,
        resyncs + 1.0,
        "one snapshot should be enough"
    );
}
