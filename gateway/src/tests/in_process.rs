//! Tests for the requests of cluster members.

use std::time::Duration;

use futures::TryStreamExt;
use serde_json::{Value, json};
use starling_protocol::sampling::FinishReason;

use super::harness::{TestGateway, chat_body};
use crate::fixtures::cluster::{MockCluster, MockResponse};
use crate::{ApiError, ApiKey, Caller, GatewayConfig, InProcessClient, InProcessRequest};

const TRACE_PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

async fn chat(gateway: &TestGateway, tenant: &str, fields: Value) -> Result<Vec<Value>, ApiError> {
    let client = InProcessClient {
        app: gateway.app.clone(),
        router: gateway.router.clone(),
    };
    let request = InProcessRequest {
        path: "/v1/chat/completions",
        body: chat_body(fields).into(),
        tenant: tenant.to_owned(),
        priority: 3,
        session: Some("conversation".to_owned()),
        time_left: Duration::from_secs(7),
        trace_parent: Some(TRACE_PARENT.to_owned()),
        baggage: Default::default(),
    };
    client.call(request).await?.try_collect().await
}

#[tokio::test]
async fn request_has_the_limits_of_its_tenant_and_the_context_of_its_caller() {
    let cluster = MockCluster::new(|_| MockResponse::text("ab", FinishReason::Stop));
    let key = ApiKey {
        key: "key-of-search".to_owned(),
        caller: Caller {
            tenant: "search".to_owned(),
            tokens_per_minute: Some(600),
            ..Caller::default()
        },
    };
    let config = GatewayConfig {
        api_keys: vec![key].into(),
        ..GatewayConfig::default()
    };
    let gateway = TestGateway::with_config(&cluster, config);

    let documents = chat(&gateway, "search", json!({})).await.unwrap();
    assert_eq!(documents[0]["choices"][0]["message"]["content"], "ab");
    let call = cluster.calls().remove(0);
    assert_eq!((call.tokens_per_minute, call.priority), (Some(600), 3));
    assert_eq!(call.session.as_deref(), Some("conversation"));
    assert_eq!(call.trace_parent.as_deref(), Some(TRACE_PARENT));
    assert_eq!(call.timeouts.total, Some(Duration::from_secs(7)));
    assert!(call.spec.cache_salt.is_some());

    let error = chat(&gateway, "searches", json!({})).await.unwrap_err();
    assert_eq!(
        (error.status.as_u16(), error.param.as_deref()),
        (400, Some("tenant"))
    );
}

#[tokio::test]
async fn stream_that_fails_does_not_end_normally() {
    let cluster = MockCluster::new(|_| MockResponse::text("ab", FinishReason::Error));
    let streamed = chat(&TestGateway::new(&cluster), "", json!({"stream": true})).await;
    assert_eq!(streamed.unwrap_err().status.as_u16(), 500);
}
