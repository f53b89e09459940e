//! Several versions of one model behind the same name.

use std::sync::Arc;

use axum::body::Body;
use hyper::Request;
use serde_json::json;
use starling_protocol::generate::GenerateError;
use starling_protocol::model::ModelVersion;
use starling_protocol::origin::WeightsId;
use starling_protocol::sampling::FinishReason;
use starling_protocol::weights::WeightsTag;

use super::harness::{TestGateway, TestResponse, chat_body};
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockFrames, MockResponse, card};

const SHORT_CONTEXT: u32 = 100;
const LONG_CONTEXT: u32 = 1_000;

/// Serves a short-context and a long-context version; the latter fails with `error`, if given.
fn gateway(error: Option<GenerateError>) -> TestGateway {
    let long = ModelVersion::from_card(&card("m", LONG_CONTEXT));
    TestGateway::new(&MockCluster::with_models(
        vec![card("m", SHORT_CONTEXT), card("m", LONG_CONTEXT)],
        move |call| match &error {
            Some(error) if call.spec.version == Some(long) => MockResponse {
                accept: AcceptBehavior::Reject(error.clone()),
                frames: MockFrames::List(Vec::new()),
            },
            _ => MockResponse::text("ok", FinishReason::Stop),
        },
    ))
}

#[tokio::test]
async fn model_is_listed_once_with_its_longest_context() {
    let gateway = gateway(None);
    let model = gateway.get("/v1/models/m").await.json();
    assert_eq!(model["max_model_len"], LONG_CONTEXT);
    assert_eq!(
        gateway.get("/v1/models").await.json()["data"],
        json!([model])
    );
}

#[tokio::test]
async fn context_overflow_is_reported_only_if_no_version_fits() {
    let gateway = gateway(None);
    for index in 0..20 {
        assert_eq!(
            gateway
                .completions(json!({"prompt": format!("{index:500}")}))
                .await
                .status,
            200
        );
        let response = gateway
            .completions(json!({"prompt": format!("{index:1500}")}))
            .await;
        assert_eq!(response.status, 400);
        assert!(
            response.text().contains(&LONG_CONTEXT.to_string()),
            "{}",
            response.text()
        );
    }
}

#[tokio::test]
async fn overloaded_version_spills_over_but_never_turns_into_a_client_error() {
    let gateway = gateway(Some(GenerateError::Overloaded {
        reason: "all workers are busy".to_owned(),
        retry_after_ms: 1,
    }));
    for index in 0..20 {
        assert_eq!(
            gateway
                .completions(json!({"prompt": index.to_string(), "max_tokens": 5}))
                .await
                .status,
            200
        );
        assert_eq!(
            gateway
                .completions(json!({"prompt": format!("{index:500}")}))
                .await
                .status,
            503
        );
    }
}

#[tokio::test]
async fn header_names_the_version_that_the_request_moved_to() {
    let version = ModelVersion(7);
    let gateway = TestGateway::new(&MockCluster::new(move |call| {
        call.origin.record_admission(WeightsId {
            version,
            tag: WeightsTag { version: 3, id: 9 },
            adapter_digest: None,
        });
        MockResponse::text("ok", FinishReason::Stop)
    }));

    for stream in [false, true] {
        let response = gateway
            .completions(json!({"prompt": "hi", "stream": stream}))
            .await;
        assert_eq!(
            response.headers["x-starling-model-version"],
            version.to_string()
        );
        assert_eq!(response.headers["x-starling-weights-version"], "3");
    }
}

/// Serves the weights versions 0 and 2.
fn updating_cluster() -> Arc<MockCluster> {
    let mut updated = card("m", LONG_CONTEXT);
    updated.weights.version = 2;
    MockCluster::with_models(vec![card("m", LONG_CONTEXT), updated], |_| {
        MockResponse::text("ok", FinishReason::Stop)
    })
}

async fn demand(gateway: &TestGateway, minimum: &str) -> TestResponse {
    let request = Request::post("/v1/chat/completions")
        .header("content-type", "application/json")
        .header("x-starling-min-weights-version", minimum);
    let body = Body::from(chat_body(json!({})));
    gateway.send(request.body(body).unwrap()).await
}

#[tokio::test]
async fn minimum_weights_version_is_met_or_refused() {
    let cluster = updating_cluster();
    let gateway = TestGateway::new(&cluster);
    for (minimum, status) in [("2", 200), ("3", 503), ("-1", 400)] {
        let response = demand(&gateway, minimum).await;
        assert_eq!(response.status, status, "{minimum}");
        assert_eq!(
            response.text().contains("min-weights-version"),
            status != 200
        );
    }
    assert_eq!(cluster.calls()[0].constraints.min_weights_version, 2);
}

#[tokio::test(start_paused = true)]
async fn request_waits_for_its_weights_until_their_update_fails() {
    let cluster = updating_cluster();
    let gateway = TestGateway::new(&cluster);
    cluster.target_weights_version.send_replace(3);

    let mut waiting = Box::pin(demand(&gateway, "3"));
    assert!(futures::poll!(&mut waiting).is_pending());

    let failed_at = tokio::time::Instant::now();
    cluster.target_weights_version.send_replace(2);
    assert!(waiting.await.text().contains("are version 2"));
    assert!(failed_at.elapsed().is_zero());
}

#[tokio::test]
async fn adapter_of_a_model_without_workers_is_listed() {
    let cluster = updating_cluster();
    cluster.add_adapter("law", "cold");
    cluster
        .cold_models
        .lock()
        .unwrap()
        .push(starling_ids::ModelId::new("cold").unwrap());
    let gateway = TestGateway::new(&cluster);

    let adapter = gateway.get("/v1/models/law").await.json();
    assert_eq!(adapter["id"], "law");
    assert_eq!(gateway.get("/v1/models").await.json()["data"][2], adapter);
}
