//! Single-node serving with the simulated and embedded engines.

use serde_json::json;

use crate::support::harness::{
    Cluster, HOLD_REQUESTS, WAIT_TIMEOUT, chat_request, client, endless_request, held_request,
    model_path, post, wait_until,
};

#[tokio::test(flavor = "multi_thread")]
async fn simulated_engine_serves_unary_and_streaming_chat() {
    let cluster = Cluster::new().await;
    let node = cluster.up("one", &[]).await;
    let (status, body) = node.chat(&chat_request(&node.model, "hello", 16)).await;
    assert_eq!(status, 200, "{body}\n{}", node.log_tail());
    assert_eq!(body["object"], "chat.completion");
    assert_eq!(body["usage"]["completion_tokens"], 16, "{body}");
    assert_eq!(body["choices"][0]["finish_reason"], "length");
    let output = node
        .stream(&chat_request(&node.model, "hello", 16))
        .await
        .read_to_end()
        .await;
    assert!(output.done && output.error.is_none(), "{output:?}");
    assert_eq!(
        output.text,
        body["choices"][0]["message"]["content"].as_str().unwrap(),
        "streaming and unary outputs should match"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the default model"]
async fn real_model_serves_chat_and_reuses_prefix() {
    let cluster = Cluster::new().await;
    let path = model_path();
    let node = cluster
        .up(
            "one",
            &[
                "--engine",
                "embedded",
                "--model",
                path.to_str().unwrap(),
                "--workers",
                "1",
            ],
        )
        .await;

    let (status, body) = node
        .chat(&chat_request(
            &node.model,
            "What is the capital of France? Answer briefly.",
            24,
        ))
        .await;
    assert_eq!(status, 200, "{body}\n{}", node.log_tail());
    let text = body["choices"][0]["message"]["content"].as_str().unwrap();
    assert!(text.contains("Paris"), "{text}");

    let (_, repeated) = node
        .chat(&chat_request(
            &node.model,
            "What is the capital of France? Answer briefly.",
            24,
        ))
        .await;
    assert_eq!(
        repeated["choices"][0]["message"]["content"], text,
        "a prefix cache hit should not change the output"
    );
    let cached = repeated["usage"]["prompt_tokens_details"]["cached_tokens"]
        .as_u64()
        .unwrap();
    assert!(cached >= 16 && cached % 16 == 0, "{repeated}");

    let output = node
        .stream(&chat_request(
            &node.model,
            "What is the capital of France? Answer briefly.",
            24,
        ))
        .await
        .read_to_end()
        .await;
    assert_eq!(output.text, text);
}

#[tokio::test(flavor = "multi_thread")]
async fn models_health_and_completions_endpoints_respond() {
    let cluster = Cluster::new().await;
    let node = cluster
        .up("one", &["--served-model-name", "test model"])
        .await;

    let list: serde_json::Value = client()
        .get(node.url("/v1/models"))
        .send()
        .await
        .unwrap()
        .json()
        .await
        .unwrap();
    assert_eq!(list["data"][0]["id"], "test model");

    for path in ["/health", "/live", "/metrics"] {
        assert_eq!(
            client().get(node.url(path)).send().await.unwrap().status(),
            200,
            "{path}"
        );
    }

    let body = json!({"model": "test model", "prompt": "once", "max_tokens": 8, "temperature": 0});
    let (status, body) = post(&node.url("/v1/completions"), &body).await;
    assert_eq!(
        (status, &body["object"]),
        (200, &json!("text_completion")),
        "{body}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn client_disconnect_cancels_the_sequence() {
    let cluster = Cluster::new().await;
    let node = cluster.up("one", &[]).await;
    let mut events = node
        .stream(&endless_request(&node.model, "a long story"))
        .await;
    events.first_text().await;
    let is_running = async || node.metric("starling_worker_sequences_running", "").await >= 1.0;
    wait_until("the sequence is counted", WAIT_TIMEOUT, is_running).await;
    drop(events);
    let idle = async || node.metric("starling_worker_sequences_running", "").await == 0.0;
    wait_until("the sequence is cancelled", WAIT_TIMEOUT, idle).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_finishes_running_requests_and_exits_cleanly() {
    let cluster = Cluster::new().await;
    let mut node = cluster.up("one", &["--workers=1", HOLD_REQUESTS]).await;
    let mut events = node.stream(&held_request(&node.model, "a story")).await;
    events.first_text().await;

    node.signal("TERM").await;
    node.wait_for_log("shutting down gracefully").await;
    cluster.inject_fault(&node, "one/0", "none").await;

    let output = events.read_to_end().await;
    assert!(
        output.done && output.finish_reason.is_some(),
        "the running request should complete: {output:?}"
    );
    let exit_status = tokio::time::timeout(WAIT_TIMEOUT, node.child.wait())
        .await
        .expect("the process should exit")
        .unwrap();
    assert!(exit_status.success(), "{exit_status}\n{}", node.log_tail());
    assert!(!cluster.data_dir("one").join("node.json").exists());
}
