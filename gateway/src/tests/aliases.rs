//! Tests for listing model aliases and selecting models by them.

use std::sync::Arc;

use serde_json::json;
use starling_protocol::sampling::FinishReason;

use super::harness::TestGateway;
use crate::fixtures::cluster::{MockCluster, MockResponse};

fn cluster_with_alias() -> Arc<MockCluster> {
    let cluster = MockCluster::new(|_| MockResponse::text("hi", FinishReason::Stop));
    cluster.add_alias("other", "m");
    cluster
}

#[tokio::test]
async fn alias_request_equals_one_for_the_model_and_echoes_its_name() {
    let cluster = cluster_with_alias();
    let gateway = TestGateway::new(&cluster);
    for name in ["m", "other"] {
        let response = gateway.chat(json!({"model": name, "seed": 1})).await;
        assert_eq!(response.json()["model"], name);
    }

    let calls = cluster.calls();
    assert_eq!(calls[0].spec, calls[1].spec);
}

#[tokio::test]
async fn alias_is_listed_with_its_model_and_hides_an_adapter_of_that_name() {
    let cluster = cluster_with_alias();
    cluster.add_adapter("other", "m");
    let gateway = TestGateway::new(&cluster);

    let listing = gateway.get("/v1/models").await.json();
    let models = listing["data"].as_array().unwrap();
    let names: Vec<_> = models.iter().map(|model| &model["id"]).collect();
    assert_eq!(names, ["m", "other"]);
    assert_eq!(models[1]["root"], "m");
    assert_eq!(models[1]["max_model_len"], 4096);
    assert_eq!(gateway.get("/v1/models/other").await.json(), models[1]);

    gateway.chat(json!({"model": "other"})).await;
    assert_eq!(cluster.calls()[0].spec.adapter, None);
}
