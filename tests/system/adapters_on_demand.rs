//! Registered LoRA adapters, which simulated engines load into two slots each.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs;

use futures::future::join_all;
use serde_json::{Value, json};

use crate::support::fleet::{Fleet, MODEL, USER_KEY, complete, read_completion, under_load};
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
async fn twelve_adapters_share_four_slots_through_a_replacement_and_a_kill() {
    let (fleet, workers) = Fleet::start(&["a", "b"]).await;
    let names: Vec<_> = (0..12).map(|index| format!("lora-{index}")).collect();
    let mut expected = Vec::new();
    for name in &names {
        register(&fleet, name, name).await;
        expected.push(fleet.complete(name).await.text);
    }
    assert_eq!(BTreeSet::from_iter(&expected).len(), names.len());

    let is_replaced = Cell::new(false);
    let num_completed = Cell::new(0_usize);
    let send = async |number: usize| {
        let index = number % names.len();
        let must_be_new = is_replaced.get();
        let completion = complete(fleet.request(&names[index], &json!({"n": 2}))).await;
        num_completed.set(num_completed.get() + 1);
        (index, must_be_new, completion.text)
    };
    let change = async {
        register(&fleet, &names[0], "retrained").await;
        is_replaced.set(true);
        workers[0].signal("KILL").await;

        let target = num_completed.get() + names.len();
        wait_until("the other worker takes over", WAIT_TIMEOUT, async || {
            num_completed.get() >= target
        })
        .await;
    };
    let responses = Box::pin(under_load(|number| Box::pin(send(number)), change)).await;

    let retrained = fleet.complete(&names[0]).await.text;
    assert_ne!(retrained, expected[0]);
    for (index, must_be_new, text) in responses {
        if index == 0 && (must_be_new || text != expected[0]) {
            assert_eq!(text, retrained);
        } else {
            assert_eq!(text, expected[index], "{}", names[index]);
        }
    }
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
async fn removed_adapter_finishes_its_streams_and_takes_no_more() {
    let (fleet, _workers) = Fleet::start(&["a"]).await;
    let adapter = register(&fleet, "law", "good").await;
    let expected = fleet.complete("law").await;

    let request = fleet.request("law", &json!({"max_tokens": 150, "n": 2}));
    let running = request.send().await.unwrap();
    fleet.cli(&["adapters", "remove", "law"]).await;

    let versioned = format!("law@{}", adapter["digest"].as_str().unwrap());
    assert_eq!(status_of(&fleet, "law").await, 404);
    assert_eq!(status_of(&fleet, &versioned).await, 404);
    assert!(
        read_completion(running)
            .await
            .text
            .starts_with(&expected.text)
    );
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
    fleet.admin("adapters/remove", json!({"name": "art"})).await;

    fs::remove_dir_all(source).unwrap();
    fleet.restart(workers).await;
    let _worker = fleet.add_worker("late", &[]).await;
    assert_eq!(fleet.complete("law").await, expected);

    let args = ["--role", "gateway", "--http", "127.0.0.1:0"];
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
async fn prefill_worker_loads_the_adapter_too() {
    let (fleet, workers) = Fleet::start(&["a"]).await;
    let names = ["art", "law", "tax"];
    for name in names {
        register(&fleet, name, name).await;
    }
    let expected = join_all(names.map(|name| fleet.complete(name))).await;

    let _prefill = fleet.add_worker("b", &["--worker-role", "prefill"]).await;
    fleet.cli(&["workers", "role", "a/0", "decode"]).await;
    for (name, expected) in names.into_iter().zip(&expected) {
        fleet
            .check_remote_prefill(&workers[0], name, expected)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_routes_need_the_admin_scope_even_on_an_open_gateway() {
    let (fleet, _) = Fleet::start(&[]).await;
    let open = fleet.cluster.up("open", &["--role", "gateway"]).await;

    let adapters = ["add", "remove", "list"].map(|verb| format!("/admin/adapters/{verb}"));
    let weights = [
        "update", "reset", "pause", "call", "commit", "abort", "status",
    ];
    let weights = weights.map(|verb| format!("/admin/weights/{verb}"));
    for path in adapters.iter().chain(&weights) {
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
