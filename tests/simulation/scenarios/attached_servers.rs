//! Weight updates of an attached vLLM or SGLang server, which outlives its node and has other clients.

use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use starling_fake_server::{Dialect, MODEL_NAME};
use starling_protocol::disagg::WorkerRole;
use tokio::time::sleep;

use super::harness::{WAIT_TIMEOUT, in_child, wait_until};
use crate::cluster::{Cluster, Member, eventually};
use crate::history::Invariant;
use crate::http::HttpError;
use crate::operator::call_any;
use crate::run::{check_workers, simulate_with};
use crate::scenario::{Change, NodeSpec, Scenario, ServerSpec};
use crate::server::model_path;

fn gateway_and_worker(dialect: Dialect) -> Scenario {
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

async fn wait_for_workers(cluster: &Cluster) {
    eventually(Invariant::ServiceReturns, async || {
        check_workers(cluster).await
    })
    .await;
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
        cluster.members[1].server.as_ref().unwrap().reload(1).await;
        sleep(Duration::from_secs(5)).await;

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
