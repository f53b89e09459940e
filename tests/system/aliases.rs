//! Aliases that change while the cluster runs.

use serde_json::{Value, json};

use crate::support::fleet::{Fleet, MODEL};
use crate::support::harness::Node;

/// Starts a worker of the model `other`, which has the alias `chat`.
async fn add_other_model(fleet: &Fleet) -> Node {
    let args = ["--served-model-name", "other,chat", "--http", "127.0.0.1:0"];
    let worker = fleet
        .cluster
        .launch("b", &["join", &fleet.gateway.address], &args);
    let worker = worker.ready().await;
    fleet.wait_until_routable("b").await;
    worker
}

/// Returns whether a request for `name` can run on the worker of `node`.
async fn runs_on(fleet: &Fleet, name: &str, node: &str) -> bool {
    let request = fleet.request(name, &json!({"stream": false, "max_tokens": 1}));
    let response = request
        .header("x-starling-worker", format!("{node}/0"))
        .send()
        .await;
    response.unwrap().status().is_success()
}

async fn list(fleet: &Fleet) -> Vec<String> {
    let rows = fleet.admin("aliases/list", json!({})).await;
    let describe = |row: &Value| {
        let fields = ["name", "model", "source", "state"];
        fields.map(|field| row[field].as_str().unwrap()).join(" ")
    };
    rows.as_array().unwrap().iter().map(describe).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn registered_alias_overrides_a_workers_and_survives_a_restart() {
    let (mut fleet, mut workers) = Fleet::start(&["a"]).await;
    workers.push(add_other_model(&fleet).await);
    assert!(runs_on(&fleet, "chat", "b").await);

    fleet.cli(&["aliases", "set", "chat", MODEL]).await;
    fleet
        .admin("aliases/set", json!({"name": "gpt-*", "model": MODEL}))
        .await;
    assert!(runs_on(&fleet, "chat", "a").await);
    assert_eq!(
        list(&fleet).await,
        [
            "chat base registered active",
            "chat other worker overridden",
            "gpt-* base registered active"
        ]
    );

    fleet.cli(&["aliases", "remove", "chat"]).await;
    assert!(runs_on(&fleet, "chat", "b").await);

    fleet.restart(workers).await;
    let _worker = fleet.add_worker("late", &[]).await;
    assert!(runs_on(&fleet, "gpt-4o", "late").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn alias_takes_no_name_of_a_model_or_adapter_and_selects_only_a_model() {
    let (fleet, _workers) = Fleet::start(&["a"]).await;
    let source = fleet.write_files("law", "adapter_", "good");
    let adapter = json!({"name": "law", "model": MODEL, "source": source, "tenants": ["lawyers"]});
    fleet.admin("adapters/add", adapter).await;

    fleet.cli(&["aliases", "set", "other", MODEL]).await;
    let _other = add_other_model(&fleet).await;
    assert!(runs_on(&fleet, "other", "b").await);

    for (name, model, expected) in [
        (MODEL, "other", 400),
        ("law", MODEL, 400),
        ("a*b", MODEL, 400),
        ("new", "law", 404),
        ("new", "chat", 404),
    ] {
        let body = json!({"name": name, "model": model});
        let (status, response) = fleet.try_admin("aliases/set", body).await;
        assert_eq!(status, expected, "{name}: {response}");
    }
    let (status, _) = fleet
        .try_admin("aliases/remove", json!({"name": "chat"}))
        .await;
    assert_eq!(status, 404);
    assert_eq!(
        list(&fleet).await,
        [
            "chat other worker active",
            "other base registered overridden"
        ]
    );
}
