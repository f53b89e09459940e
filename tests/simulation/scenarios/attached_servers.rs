//! Weight updates and adapters of an attached vLLM or SGLang server, which outlives its node and has other clients.

use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use starling::admin::{AdminMessage, WorkersResponse};
use starling::config::Key;
use starling_fake_server::{Dialect, MODEL_NAME, files};
use starling_protocol::disagg::WorkerRole;
use tokio::time::{sleep, timeout};

use super::harness::{WAIT_TIMEOUT, in_child, wait_until};
use crate::cluster::{Cluster, Member, eventually};
use crate::history::Invariant;
use crate::http::{self, HttpError};
use crate::operator::{UpdateKind, add_adapter, call_any, update_weights};
use crate::run::{check_workers, simulate_with};
use crate::scenario::{Change, NodeSpec, Scenario, ServerSpec};
use crate::server::model_path;

pub(super) fn gateway_and_worker(dialect: Dialect) -> Scenario {
    let node = |roles| NodeSpec {
        roles,
        num_workers: 1,
        worker_role: WorkerRole::Both,
    };
    Scenario {
        nodes: vec![node("gateway,router"), node("worker")],
        server: Some(ServerSpec {
            dialect,
            max_num_seqs: 4,
            has_connector: true,
            replay_capacity: None,
            stream_lag: Duration::ZERO,
        }),
        // Gives the gateway an admin key.
        changes: vec![Change::Update],
        ..Scenario::default()
    }
}

pub(super) async fn wait_for_workers(cluster: &Cluster) {
    eventually(Invariant::ServiceReturns, async || {
        check_workers(cluster).await
    })
    .await;
}

/// Returns what identifies the worker's weights, as the gateway sees it.
async fn weights_epoch(cluster: &Cluster) -> Option<String> {
    let reply = cluster
        .admin(&cluster.members[0], AdminMessage::Workers)
        .await;
    let rows: WorkersResponse = reply.unwrap();
    rows.workers.into_iter().next()?.weights_epoch
}

/// Sends a completion request for `model`, and returns its `x-starling-weights-version` header.
async fn served_version(cluster: &Cluster, model: &str) -> Result<String, HttpError> {
    let body = json!({"model": model, "prompt": "Hello", "max_tokens": 1});
    let request = http::request("POST", "/v1/completions", Some(body));
    let response = Box::pin(cluster.members[0].http.send(request)).await?;
    let version = &response.headers()["x-starling-weights-version"];
    Ok(version.to_str().unwrap().to_owned())
}

async fn restart_with_server(worker: &Member) {
    worker.stop().await;
    let server = worker.server.as_ref().unwrap();
    server.crash(Duration::from_secs(1)).await;
    worker.start().await;
}

/// Replaces the worker's node with one that has an empty disk, while an update has paused the server.
async fn replace_node_in_a_pause(cluster: &Cluster) {
    join_all(cluster.members.iter().map(Member::start)).await;
    wait_for_workers(cluster).await;
    let body = json!({"model": MODEL_NAME, "checkpoint": model_path(&cluster.directory, 1)});
    call_any(cluster, "weights/update", body).await.unwrap();

    let worker = &cluster.members[1];
    let (_, server) = worker.server.as_ref().unwrap().current().unwrap();
    wait_until("the server is paused", WAIT_TIMEOUT, async || {
        server.is_paused()
    })
    .await;
    std::fs::remove_dir_all(cluster.directory.join(&worker.machine.name)).unwrap();
    worker.crash(Duration::from_secs(1)).await;
    call_any(cluster, "weights/abort", json!({"model": MODEL_NAME}))
        .await
        .ok();

    worker.start().await;
    wait_for_workers(cluster).await;
}

#[test]
fn vllm_resumes_after_its_node_is_replaced_in_a_pause() {
    let scenario = || gateway_and_worker(Dialect::Vllm);
    in_child(|seed| simulate_with(seed, scenario, replace_node_in_a_pause));
}

#[test]
fn sglang_resumes_after_its_node_is_replaced_in_a_pause() {
    let scenario = || gateway_and_worker(Dialect::Sglang);
    in_child(|seed| simulate_with(seed, scenario, replace_node_in_a_pause));
}

#[test]
fn update_is_refused_on_weights_that_a_trainer_has_loaded() {
    let check = async |cluster: &Cluster| {
        join_all(cluster.members.iter().map(Member::start)).await;
        wait_for_workers(cluster).await;
        let at_startup = weights_epoch(cluster).await;

        cluster.members[1].server.as_ref().unwrap().reload(1).await;
        wait_until("the gateway sees new weights", WAIT_TIMEOUT, async || {
            let epoch = weights_epoch(cluster).await;
            epoch.is_some() && epoch != at_startup
        })
        .await;

        let body = json!({"model": MODEL_NAME, "checkpoint": model_path(&cluster.directory, 0)});
        let result = call_any(cluster, "weights/update", body).await;
        let Err(HttpError::Status(400, message)) = result else {
            panic!("the update is not refused: {result:?}");
        };
        assert!(
            message.contains("a rollback could not restore"),
            "{message}"
        );
    };
    in_child(|seed| simulate_with(seed, || gateway_and_worker(Dialect::Vllm), check));
}

/// The trainer changes the first worker's weights. Then the last worker starts with a new engine.
fn check_start_during_training(num_workers: usize) {
    let check = async move |cluster: &Cluster| {
        let trained = &cluster.members[1];
        join_all(cluster.members[..2].iter().map(Member::start)).await;
        wait_until("the worker serves", WAIT_TIMEOUT, async || {
            served_version(cluster, MODEL_NAME).await.is_ok()
        })
        .await;
        trained.server.as_ref().unwrap().reload(1).await;
        sleep(Duration::from_secs(5)).await;

        let late = &cluster.members[num_workers];
        let server = late.server.as_ref().unwrap();
        if num_workers == 1 {
            late.stop().await;
            server.crash(Duration::from_secs(1)).await;
        }
        // A trainer may wait for the node before it sends the weights.
        let start = timeout(Duration::from_secs(20), late.start()).await;
        assert!(start.is_ok(), "not ready for its trainer");

        sleep(Duration::from_secs(5)).await;
        let reply = cluster
            .admin(&cluster.members[0], AdminMessage::Workers)
            .await;
        let rows: WorkersResponse = reply.unwrap();
        let rows = serde_json::to_string(&rows).unwrap();
        let num_held = rows.matches("lacks the model's current weights").count();
        assert_eq!(num_held, 1, "{rows}");
        let served = served_version(cluster, MODEL_NAME).await;
        assert_eq!(served.is_ok(), num_workers > 1, "{served:?}");

        server.reload(1).await;
        wait_for_workers(cluster).await;
    };
    let scenario = move || {
        let mut scenario = gateway_and_worker(Dialect::Vllm);
        scenario
            .nodes
            .resize(num_workers + 1, scenario.nodes[1].clone());
        let labels = "weight-changes=continue,revision=run".to_owned();
        scenario.features.push((Key::labels, labels));
        scenario
    };
    in_child(|seed| simulate_with(seed, scenario, check));
}

#[test]
fn node_that_restarts_during_training_waits_for_the_trainer() {
    check_start_during_training(1);
}

#[test]
fn node_that_joins_during_training_waits_for_the_trainer() {
    check_start_during_training(2);
}

#[test]
fn adapter_and_update_do_not_follow_a_rollout_of_another_checkpoint() {
    let check = async |cluster: &Cluster| {
        join_all(cluster.members.iter().map(Member::start)).await;
        wait_for_workers(cluster).await;
        add_adapter(cluster, "law").await;
        Box::pin(update_weights(cluster, UpdateKind::Checkpoint)).await;
        assert_eq!(served_version(cluster, "law").await.unwrap(), "1");

        cluster.weights.set(1);
        restart_with_server(&cluster.members[1]).await;
        wait_for_workers(cluster).await;
        for _ in 0..20 {
            assert_eq!(served_version(cluster, "law").await.unwrap(), "1");
        }

        restart_with_server(&cluster.members[2]).await;
        wait_for_workers(cluster).await;
        assert_eq!(served_version(cluster, MODEL_NAME).await.unwrap(), "0");
        let refused = served_version(cluster, "law").await;
        assert!(matches!(refused, Err(HttpError::Status(503, _))));

        add_adapter(cluster, "law").await;
        assert_eq!(served_version(cluster, "law").await.unwrap(), "0");
    };
    let two_workers = || {
        let mut scenario = gateway_and_worker(Dialect::Vllm);
        scenario.nodes.push(scenario.nodes[1].clone());
        scenario
    };
    in_child(|seed| simulate_with(seed, two_workers, check));
}

#[test]
fn adapter_is_accepted_although_it_leaves_the_first_test_prompt_unchanged() {
    /// The simulated model continues that prompt with the same word as without an adapter.
    const WEIGHTS: u32 = 3_272_453_461;

    let check = async |cluster: &Cluster| {
        join_all(cluster.members.iter().map(Member::start)).await;
        wait_for_workers(cluster).await;
        let register = async |weights: u32| {
            let source = cluster.directory.join(weights.to_string());
            files::write_adapter(&source, weights, false);
            let body = json!({"name": "law", "model": MODEL_NAME, "source": source});
            call_any(cluster, "adapters/add", body).await
        };

        let without_effect = register(0).await;
        assert!(matches!(without_effect, Err(HttpError::Status(400, _))));
        register(WEIGHTS).await.unwrap();
    };
    in_child(|seed| simulate_with(seed, || gateway_and_worker(Dialect::Vllm), check));
}
