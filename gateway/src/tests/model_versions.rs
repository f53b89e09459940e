//! Several versions of one model behind the same name.

use serde_json::json;
use starling_protocol::generate::GenerateError;
use starling_protocol::model::ModelVersion;
use starling_protocol::origin::WeightsId;
use starling_protocol::sampling::FinishReason;

use super::harness::TestGateway;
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
    }
}
