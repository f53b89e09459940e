//! Several versions of one model behind the same name.

use serde_json::json;
use starling_protocol::generate::GenerateError;
use starling_protocol::model::ModelVersion;
use starling_protocol::sampling::FinishReason;

use super::client::Local;
use crate::fixtures::cluster::Accept;
use crate::fixtures::cluster::Cluster;
use crate::fixtures::cluster::Frames;
use crate::fixtures::cluster::Plan;
use crate::fixtures::cluster::card;

const SHORT: u32 = 100;
const LONG: u32 = 1_000;

/// Serves a short-context and a long-context version; the latter fails with `error`, if given.
fn gateway(error: Option<GenerateError>) -> Local {
    let long = ModelVersion::of(&card("m", LONG));
    Local::new(&Cluster::serving(vec![card("m", SHORT), card("m", LONG)], move |call| match &error {
        Some(error) if call.spec.version == Some(long) => {
            Plan { accept: Accept::Refuse(error.clone()), frames: Frames::List(Vec::new()) }
        }
        _ => Plan::text("ok", FinishReason::Stop),
    }))
}

#[tokio::test]
async fn model_is_listed_once_with_its_longest_context() {
    let gateway = gateway(None);
    let model = gateway.get("/v1/models/m").await.json();
    assert_eq!(model["max_model_len"], LONG);
    assert_eq!(gateway.get("/v1/models").await.json()["data"], json!([model]));
}

#[tokio::test]
async fn context_overflow_is_reported_only_if_no_version_fits() {
    let gateway = gateway(None);
    for index in 0..20 {
        assert_eq!(gateway.completions(json!({"prompt": index.to_string(), "max_tokens": 500})).await.status, 200);
        let reply = gateway.completions(json!({"prompt": index.to_string(), "max_tokens": 5_000})).await;
        assert_eq!(reply.status, 400);
        assert!(reply.text().contains(&LONG.to_string()), "{}", reply.text());
    }
}

#[tokio::test]
async fn overloaded_version_spills_over_but_never_turns_into_a_client_error() {
    let gateway = gateway(Some(GenerateError::Overloaded { retry_after_ms: 1 }));
    for index in 0..20 {
        assert_eq!(gateway.completions(json!({"prompt": index.to_string(), "max_tokens": 5})).await.status, 200);
        assert_eq!(gateway.completions(json!({"prompt": index.to_string(), "max_tokens": 500})).await.status, 503);
    }
}
