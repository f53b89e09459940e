//! Tests for `POST /v1/chat/completions/batch`.

use std::sync::Arc;

use hyper::Request;
use serde_json::{Value, json};
use starling_protocol::generate::GenerateError;
use starling_protocol::sampling::FinishReason;

use super::harness::{TestGateway, chat_body, with_fields};
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockResponse};
use crate::{ApiKey, Caller, GatewayConfig};

const PATH: &str = "/v1/chat/completions/batch";

/// Responds with the length of the prompt.
fn cluster() -> Arc<MockCluster> {
    MockCluster::new(|call| {
        MockResponse::text(&call.spec.prompt.len().to_string(), FinishReason::Stop)
    })
}

fn conversation(text: &str) -> Value {
    json!([{"role": "user", "content": text}])
}

fn body(extra: Value) -> String {
    let messages = [conversation(&"long".repeat(30)), conversation("a")];
    with_fields(json!({"model": "m", "messages": messages}), extra)
}

#[tokio::test]
async fn choices_and_usage_are_those_of_separate_chats() {
    let gateway = TestGateway::new(&cluster());
    let batch = gateway.post(PATH, body(json!({}))).await.json();

    let mut total_tokens = 0;
    for (index, text) in ["long".repeat(30).as_str(), "a"].into_iter().enumerate() {
        let mut chat = gateway
            .chat(json!({"messages": conversation(text)}))
            .await
            .json();
        chat["choices"][0]["index"] = index.into();
        assert_eq!(batch["choices"][index], chat["choices"][0]);
        total_tokens += chat["usage"]["total_tokens"].as_u64().unwrap();
    }
    assert_eq!(batch["usage"]["total_tokens"], total_tokens);
    assert_eq!(gateway.app.admission.in_flight(), 0);
}

#[tokio::test]
async fn conversations_need_a_key_and_have_its_tenant_and_cache() {
    let key = ApiKey {
        key: "key-of-tenant-a".into(),
        caller: Caller {
            tenant: "a".into(),
            ..Caller::default()
        },
    };
    let config = GatewayConfig {
        api_keys: vec![key].into(),
        ..GatewayConfig::default()
    };
    let cluster = cluster();
    let gateway = TestGateway::with_config(&cluster, config);
    assert_eq!(gateway.post(PATH, body(json!({}))).await.status, 401);

    for (path, body) in [
        ("/v1/chat/completions", chat_body(json!({}))),
        (PATH, body(json!({}))),
    ] {
        let request = Request::post(path).header("x-api-key", "key-of-tenant-a");
        gateway.send(request.body(body.into()).unwrap()).await;
    }
    let [chat, first, second] = cluster.calls().try_into().unwrap();
    assert!(chat.spec.cache_salt.is_some());
    assert_ne!(first.request, second.request);
    for call in [first, second] {
        assert_eq!(call.tenant, "a");
        assert_eq!(call.spec.cache_salt, chat.spec.cache_salt);
    }
}

#[tokio::test]
async fn invalid_batch_names_its_field_and_runs_nothing() {
    let cluster = cluster();
    let gateway = TestGateway::new(&cluster);
    let file =
        json!([{"role": "user", "content": [{"type": "image_url", "image_url": "file:///a"}]}]);

    for (param, extra) in [
        ("messages", json!({"messages": []})),
        ("messages", json!({"messages": conversation("a")})),
        (
            "messages",
            json!({"messages": vec![conversation("a"); 129]}),
        ),
        (
            "messages[1]",
            json!({"messages": [conversation("a"), file]}),
        ),
        ("n", json!({"n": 2})),
        ("stream", json!({"stream": true})),
        ("chat_template", json!({"chat_template": "a"})),
    ] {
        let response = gateway.post(PATH, body(extra)).await;
        assert_eq!(response.error_param().as_deref(), Some(param));
    }
    assert!(cluster.calls().is_empty());
}

#[tokio::test]
async fn failure_of_one_conversation_cancels_the_others() {
    let cluster = MockCluster::new(|call| {
        let mut response = MockResponse::hang(Vec::new());
        if call.spec.prompt.len() < 120 {
            response.accept = AcceptBehavior::Reject(GenerateError::Internal("broken".to_owned()));
        }
        response
    });
    let gateway = TestGateway::new(&cluster);

    let response = gateway.post(PATH, body(json!({}))).await;
    assert_eq!(response.status, 500);
    assert_eq!(gateway.app.admission.in_flight(), 0);
    cluster.wait_for_running(0).await;
}

#[tokio::test]
async fn each_conversation_takes_a_permit() {
    let mut config = GatewayConfig::default();
    config.limits.max_requests = 2;
    let cluster = MockCluster::new(|_| MockResponse::hang(Vec::new()));
    let gateway = TestGateway::with_config(&cluster, config);

    let response = gateway.post(PATH, body(json!({}))).await;
    assert!(
        response.text().contains("max-concurrent-requests"),
        "{}",
        response.text()
    );
}
