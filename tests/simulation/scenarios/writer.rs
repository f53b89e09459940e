//! The one node that saves adapters and weight updates, through restarts and its loss.

use std::fs;

use serde_json::{Value, json};
use starling_actors::reconciler::writer;
use starling_ids::NodeId;

use super::adapters_on_demand::register;
use super::fleet::{Fleet, join_gateway};
use super::harness::{MODEL, Node, WAIT_TIMEOUT, simulate, wait_until};
use super::weight_updates::{command, update, wait_for_status, wait_until_settled};

/// Sends the fleet's requests to a new gateway, and returns the first, which is the writer.
async fn switch_gateway(fleet: &mut Fleet, name: &str) -> Node {
    let second = join_gateway(&fleet.cluster, name, &[&fleet.gateway.address]).await;
    second.wait_for_workers("a", 1).await;
    std::mem::replace(&mut fleet.gateway, second)
}

async fn try_update(fleet: &Fleet, name: &str) -> (u16, Value) {
    let body = json!({"model": MODEL, "checkpoint": fleet.write_files(name, "", name)});
    fleet.try_admin("weights/update", body).await
}

async fn wait_for_refusal(fleet: &Fleet, reason: &str) {
    wait_until(reason, WAIT_TIMEOUT, async || {
        let (status, response) = try_update(fleet, "refused").await;
        assert_eq!(status, 503, "{response}");
        response.to_string().contains(reason)
    })
    .await;
}

async fn promote(fleet: &Fleet, node: &str) -> Result<(), String> {
    let mesh = fleet.cluster.join_as_application(&fleet.gateway).await;
    let node = NodeId::new(node).unwrap();
    wait_until("the node is a member", WAIT_TIMEOUT, async || {
        mesh.snapshot().node(&node).is_some()
    })
    .await;
    let promoted = writer::promote(&mesh, &node).await;
    promoted.map_err(|error| error.message)
}

#[test]
fn aborted_update_stays_aborted_when_its_only_witness_restarts_first() {
    simulate(async |cluster| {
        let (mut fleet, workers) = Fleet::start(cluster, &["a", "b"]).await;
        update(&fleet, "good", "good").await;
        let good = fleet.complete(MODEL).await;

        let request = fleet.request(MODEL, &json!({"max_tokens": 2_000, "prompt": "Row on."}));
        let running = request.header("x-starling-worker", "b/0").send().await;
        assert_eq!(try_update(&fleet, "bad").await.0, 200);
        wait_for_status(&fleet, "one worker has the new weights", |status| {
            status["workers"][0]["tag"]["version"] == 2
        })
        .await;
        workers[0].kill().await;
        command(&fleet, "abort", json!({})).await;
        drop(running);

        workers[1].kill().await;
        fleet.gateway.kill().await;
        let alone = fleet.launch_worker("a", &[]).await;
        // A worker that started without its cluster would conclude within this time.
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        fleet.gateway = join_gateway(&fleet.cluster, "gateway", &[&alone.address]).await;

        fleet.gateway.wait_for_workers("a", 1).await;
        wait_until_settled(&fleet, "failed").await;
        assert_eq!(fleet.complete_on("a").await, good);
    });
}

#[test]
fn change_that_the_writer_cannot_save_has_no_effect() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a"]).await;
        update(&fleet, "one", "first").await;
        let expected = fleet.complete(MODEL).await;

        let file = fleet.cluster.path().join("gateway/desired-state.json");
        fs::remove_file(&file).unwrap();
        fs::create_dir(&file).unwrap();
        wait_for_refusal(&fleet, "failed to save").await;
        let status = command(&fleet, "status", json!({})).await;
        assert_eq!(status["update"]["id"], 1);
        assert_eq!(fleet.complete(MODEL).await, expected);

        fs::remove_dir(&file).unwrap();
        update(&fleet, "two", "second").await;
        assert_eq!(fleet.complete(MODEL).await.version, 2);
    });
}

#[test]
fn writer_that_restarts_ends_the_update_that_it_began() {
    simulate(async |cluster| {
        let (mut fleet, _workers) = Fleet::start(cluster, &["a", "b"]).await;
        let writer = switch_gateway(&mut fleet, "second").await;

        assert_eq!(try_update(&fleet, "one").await.0, 200);
        writer.kill().await;
        wait_for_status(&fleet, "the workers have the new weights", |status| {
            let mut workers = status["workers"].as_array().unwrap().iter();
            workers.all(|worker| worker["tag"]["version"] == 1)
        })
        .await;
        assert_eq!(fleet.complete(MODEL).await.version, 1);

        let _writer = join_gateway(&fleet.cluster, "gateway", &[&fleet.gateway.address]).await;
        wait_until_settled(&fleet, "complete").await;
    });
}

#[test]
fn promoted_node_replaces_a_lost_writer_which_cannot_undo_its_changes() {
    simulate(async |cluster| {
        let (mut fleet, _workers) = Fleet::start(cluster, &["a"]).await;
        update(&fleet, "one", "first").await;
        let writer = switch_gateway(&mut fleet, "second").await;

        writer.kill().await;
        // The lost writer has saved many changes that no other node has received.
        let file = fleet.cluster.path().join("gateway/desired-state.json");
        let mut saved: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        saved["state"]["revision"]["counter"] = json!(1_000);
        fs::write(&file, saved.to_string()).unwrap();

        wait_for_refusal(&fleet, "starling writer promote").await;
        assert_eq!(fleet.complete(MODEL).await.version, 1);

        promote(&fleet, "second").await.unwrap();
        update(&fleet, "two", "second").await;
        let expected = fleet.complete(MODEL).await;

        let _second = switch_gateway(&mut fleet, "gateway").await;
        assert_eq!(fleet.complete(MODEL).await, expected);
        update(&fleet, "three", "third").await;
        assert_eq!(fleet.complete(MODEL).await.version, 3);
    });
}

#[test]
fn running_writer_is_not_replaced() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a"]).await;
        update(&fleet, "one", "first").await;

        let refusal = promote(&fleet, "a").await.unwrap_err();
        assert!(refusal.contains("gateway is the writer"), "{refusal}");
    });
}

#[test]
fn node_with_the_writers_name_and_an_empty_disk_takes_no_changes() {
    simulate(async |cluster| {
        let (mut fleet, workers) = Fleet::start(cluster, &["a"]).await;
        update(&fleet, "one", "first").await;

        fleet.gateway.kill().await;
        fs::remove_file(fleet.cluster.path().join("gateway/desired-state.json")).unwrap();
        fleet.gateway = join_gateway(&fleet.cluster, "gateway", &[&workers[0].address]).await;
        fleet.gateway.wait_for_workers("a", 1).await;

        wait_for_refusal(&fleet, "lost its data directory").await;
        assert_eq!(fleet.complete(MODEL).await.version, 1);
    });
}

#[test]
fn adapter_outlives_its_source_and_the_nodes_that_first_had_it() {
    simulate(async |cluster| {
        let (mut fleet, workers) = Fleet::start(cluster, &["a"]).await;
        let writer = switch_gateway(&mut fleet, "second").await;
        let adapter = register(&fleet, "law", "good").await;
        let expected = fleet.complete("law").await;

        fs::remove_dir_all(adapter["source"].as_str().unwrap()).unwrap();
        std::mem::replace(&mut fleet.gateway, writer).kill().await;
        workers[0].kill().await;
        let _new = fleet.add_worker("b", &[]).await;
        fleet.gateway.wait_for_workers("a", 0).await;

        assert_eq!(fleet.complete("law").await, expected);
    });
}

#[test]
fn first_change_waits_for_the_node_that_may_be_the_writer() {
    simulate(async |cluster| {
        let keys = cluster.write_file("api-keys", "test-admin-key scopes=admin\n");
        let args = ["--api-keys-file", &keys, "--label", "writer=no"];
        let gateway = cluster.up("gateway", &args).await;
        let fleet = Fleet { gateway, cluster };
        wait_for_refusal(&fleet, "writer=yes").await;

        let seeds = [fleet.gateway.address.as_str()];
        let _first_by_name = fleet.cluster.join("a", &seeds, &["--role", "router"]).await;
        let args = ["--role", "router", "--label", "writer=yes"];
        let _labeled = fleet.cluster.join("b", &seeds, &args).await;
        wait_until("all nodes are members", WAIT_TIMEOUT, async || {
            fleet
                .gateway
                .inspect("nodes")
                .await
                .as_array()
                .unwrap()
                .len()
                == 3
        })
        .await;

        update(&fleet, "one", "first").await;
        let refusal = promote(&fleet, "a").await.unwrap_err();
        assert!(refusal.contains("b is the writer"), "{refusal}");
    });
}

#[test]
fn node_without_a_lasting_directory_cannot_be_promoted() {
    simulate(async |cluster| {
        let gateway = cluster.up("gateway", &["--label", "writer=no"]).await;
        let fleet = Fleet { gateway, cluster };

        let refusal = promote(&fleet, "gateway").await.unwrap_err();
        assert!(refusal.contains("set stateVolume"), "{refusal}");
    });
}

#[test]
fn labeled_workers_of_a_new_cluster_wait_for_the_writers_state() {
    const WRITER: &[&str] = &["--role", "router", "--label", "writer=yes"];
    const WAITING: &[&str] = &["--label", "wait-for-writer=yes"];

    simulate(async |cluster| {
        let (mut fleet, _) = Fleet::start(cluster, &[]).await;
        let seeds = [fleet.gateway.address.as_str()];
        let writer = fleet.cluster.join("state", &seeds, WRITER).await;
        let worker = fleet.add_worker("a", WAITING).await;
        wait_until("the gateway knows the writer", WAIT_TIMEOUT, async || {
            let nodes = fleet.gateway.inspect("nodes").await;
            nodes.as_array().unwrap().len() == 3
        })
        .await;
        update(&fleet, "one", "first").await;
        let expected = fleet.complete(MODEL).await;

        worker.kill().await;
        writer.kill().await;
        fleet.gateway.kill().await;
        fleet.gateway = join_gateway(&fleet.cluster, "new-gateway", &[]).await;
        let _new = fleet.launch_worker("new", WAITING).await;
        // A worker that did not wait would serve within this time.
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        assert_eq!(fleet.gateway.serving_workers("new").await, 0);

        let seeds = [fleet.gateway.address.as_str()];
        let _writer = fleet.cluster.join("state", &seeds, WRITER).await;
        assert_eq!(fleet.complete_on("new").await, expected);
    });
}

/// Replaces a cluster that has had an update with new nodes of other names. Returns the new worker.
async fn start_over(fleet: &mut Fleet, workers: &[Node]) -> Node {
    update(fleet, "one", "first").await;
    workers[0].kill().await;
    fleet.gateway.kill().await;

    fleet.gateway = join_gateway(&fleet.cluster, "new-gateway", &[]).await;
    fleet.add_worker("new", &[]).await
}

#[test]
fn worker_from_an_earlier_cluster_changes_no_weights() {
    simulate(async |cluster| {
        let (mut fleet, workers) = Fleet::start(cluster, &["a"]).await;
        let _new = start_over(&mut fleet, &workers).await;
        let expected = fleet.complete(MODEL).await;

        let _old = fleet.add_worker("a", &[]).await;
        for node in ["a", "new"] {
            assert_eq!(fleet.complete_on(node).await, expected);
        }
        update(&fleet, "two", "second").await;
    });
}

#[test]
fn writer_from_an_earlier_cluster_cannot_stop_a_model() {
    simulate(async |cluster| {
        let (mut fleet, workers) = Fleet::start(cluster, &["a"]).await;
        let _new = start_over(&mut fleet, &workers).await;
        let expected = fleet.complete(MODEL).await;
        fs::remove_dir_all(fleet.cluster.path().join("files/one")).unwrap();

        let _old = join_gateway(&fleet.cluster, "gateway", &[&fleet.gateway.address]).await;
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        assert_eq!(fleet.complete(MODEL).await, expected);
    });
}

#[test]
fn writer_that_returns_to_new_nodes_restores_its_update() {
    simulate(async |cluster| {
        let (mut fleet, workers) = Fleet::start(cluster, &["a"]).await;
        let _new = start_over(&mut fleet, &workers).await;

        let _old = join_gateway(&fleet.cluster, "gateway", &[&fleet.gateway.address]).await;
        wait_until("the update is served", WAIT_TIMEOUT, async || {
            fleet.complete(MODEL).await.version == 1
        })
        .await;
    });
}

/// The old writer has no seeds, so it starts alone. The new worker finds it through its own seeds.
#[test]
fn writer_that_starts_alone_and_merges_later_cannot_stop_a_model() {
    simulate(async |cluster| {
        let (mut fleet, workers) = Fleet::start(cluster, &["a"]).await;
        update(&fleet, "one", "first").await;
        workers[0].kill().await;
        fleet.gateway.kill().await;
        fs::remove_dir_all(fleet.cluster.path().join("files/one")).unwrap();

        let old_address = fleet.gateway.address.clone();
        fleet.gateway = join_gateway(&fleet.cluster, "new-gateway", &[]).await;
        let seeds = [fleet.gateway.address.as_str(), &old_address];
        let _new = fleet.cluster.join("new", &seeds, &[]).await;
        let expected = fleet.complete_on("new").await;

        let old = join_gateway(&fleet.cluster, "gateway", &[]).await;
        old.wait_for_workers("new", 1).await;
        tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        assert_eq!(fleet.complete(MODEL).await, expected);

        update(&fleet, "two", "second").await;
    });
}
