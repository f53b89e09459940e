//! Tests for listing LoRA adapters and selecting them by model name.

use std::sync::Arc;

use axum::body::Body;
use hyper::Request;
use serde_json::json;
use starling_protocol::sampling::FinishReason;

use super::harness::{TestGateway, chat_body};
use crate::fixtures::cluster::{MockCluster, MockResponse, card};

fn cluster_with_adapters() -> Arc<MockCluster> {
    let cards = vec![card("m", 4096), card("n", 512)];
    let cluster = MockCluster::with_models(cards, |_| MockResponse::text("hi", FinishReason::Stop));
    for (name, parent) in [("law", "m"), ("n", "m"), ("both", "m"), ("both", "n")] {
        cluster.add_adapter(name, parent);
    }
    cluster
}

#[tokio::test]
async fn selectable_adapters_are_listed_with_their_parent() {
    let gateway = TestGateway::new(&cluster_with_adapters());
    let listing = gateway.get("/v1/models").await.json();
    let models = listing["data"].as_array().unwrap();
    let names: Vec<_> = models.iter().map(|model| &model["id"]).collect();
    assert_eq!(names, ["m", "law", "n"]);
    assert_eq!(models[1]["parent"], "m");
    assert_eq!(gateway.get("/v1/models/law").await.json(), models[1]);
}

#[tokio::test]
async fn adapter_request_counts_against_its_base_model_and_echoes_its_name() {
    let cluster = cluster_with_adapters();
    let gateway = TestGateway::new(&cluster);
    let response = gateway.chat(json!({"model": "law"})).await;
    assert_eq!(response.json()["model"], "law");
    let spec = &cluster.calls()[0].spec;
    assert_eq!(spec.model.as_str(), "m");
    assert_eq!(spec.adapter.as_deref(), Some("law"));
}

#[tokio::test]
async fn adapter_cannot_shadow_a_base_model() {
    let cluster = cluster_with_adapters();
    TestGateway::new(&cluster).chat(json!({"model": "n"})).await;
    let spec = &cluster.calls()[0].spec;
    assert_eq!((spec.model.as_str(), &spec.adapter), ("n", &None));
}

#[tokio::test]
async fn ambiguous_or_conflicting_adapter_names_are_rejected() {
    let gateway = TestGateway::new(&cluster_with_adapters());
    for (model, status) in [("both", 400), ("law", 400), ("m", 200)] {
        let request = Request::post("/v1/chat/completions")
            .header("x-starling-adapter", "both")
            .body(Body::from(chat_body(json!({"model": model}))));
        let response = gateway.send(request.unwrap()).await;
        assert_eq!(response.status, status, "{model}");
    }
}
