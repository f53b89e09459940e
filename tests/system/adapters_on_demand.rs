//! Registered LoRA adapters, which simulated engines load into two slots each.

use std::fs;

use serde_json::{Value, json};

use crate::support::fleet::{Fleet, MODEL, USER_KEY};
use crate::support::harness::{Node, WAIT_TIMEOUT, client, wait_until};

fn registration(fleet: &Fleet, name: &str, weights: &str) -> Value {
    let source = fleet.write_files(weights, "adapter_", weights);
    json!({"name": name, "model": MODEL, "source": source})
}

async fn register(fleet: &Fleet, name: &str, weights: &str) -> Value {
    fleet
        .admin("adapters/add", registration(fleet, name, weights))
        .await
}

async fn list_models(gateway: &Node) -> Vec<String> {
    let request = client().get(gateway.url("/v1/models"));
    let response = request.bearer_auth(USER_KEY).send().await.unwrap();
    let body: Value = response.json().await.unwrap();

    let models = body["data"].as_array().into_iter().flatten();
    models
        .map(|model| model["id"].as_str().unwrap().to_owned())
        .collect()
}

async fn status_of(fleet: &Fleet, model: &str) -> u16 {
    let response = fleet.request(model, &json!({})).send().await.unwrap();
    response.status().as_u16()
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_registration_changes_nothing() {
    let (fleet, _workers) = Fleet::start(&["a"]).await;
    register(&fleet, "law", "good").await;
    let expected = fleet.complete("law").await;

    for (name, weights) in [("law", "broken"), ("art", "broken"), (MODEL, "good")] {
        let body = registration(&fleet, name, weights);
        let (status, response) = fleet.try_admin("adapters/add", body).await;
        assert_eq!(status, 400, "{name}: {response}");
    }

    assert_eq!(status_of(&fleet, "art").await, 404);
    assert_eq!(fleet.complete("law").await, expected);
    assert_ne!(fleet.complete(MODEL).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_nodes_serve_an_adapter_after_a_cluster_restart_without_its_source() {
    let (mut fleet, workers) = Fleet::start(&["a"]).await;
    let source = fleet.write_files("law", "adapter_", "good");
    fleet
        .cli(&["adapters", "add", "law", &source, "--model", MODEL])
        .await;
    let expected = fleet.complete("law").await;
    register(&fleet, "art", "other").await;
    fleet.cli(&["adapters", "remove", "art"]).await;

    fs::remove_dir_all(source).unwrap();
    fleet.restart(workers).await;
    let _worker = fleet.add_worker("late", &[]).await;
    assert_eq!(fleet.complete("law").await, expected);

    let keys = fleet.cluster.path().join("api-keys");
    let mut args = vec!["--role", "gateway", "--http", "127.0.0.1:0"];
    args.extend(["--api-keys-file", keys.to_str().unwrap()]);
    let second = fleet
        .cluster
        .join("second", &[&fleet.gateway.address], &args)
        .await;
    wait_until(
        "the new gateway lists the adapter",
        WAIT_TIMEOUT,
        async || list_models(&second).await == [MODEL, "law"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_routes_need_the_admin_scope_even_on_an_open_gateway() {
    let (fleet, _) = Fleet::start(&[]).await;
    let open = fleet.cluster.up("open", &["--role", "gateway"]).await;

    let adapters = ["add", "remove", "list"].map(|verb| format!("/admin/adapters/{verb}"));
    let weights = ["update", "reset", "abort", "status"];
    let weights = weights.map(|verb| format!("/admin/weights/{verb}"));
    let aliases = ["set", "remove", "list"].map(|verb| format!("/admin/aliases/{verb}"));
    for path in adapters.iter().chain(&weights).chain(&aliases) {
        for (gateway, key, expected) in [
            (&fleet.gateway, "unknown-key", 401_u16),
            (&fleet.gateway, USER_KEY, 403),
            (&open, USER_KEY, 403),
        ] {
            let request = client().post(gateway.url(path)).bearer_auth(key);
            let response = request.json(&json!({})).send().await.unwrap();
            assert_eq!(response.status(), expected, "{} {path}", gateway.name);
        }
    }
}
