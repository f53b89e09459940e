//! Weight updates from checkpoints and from a trainer.

use std::time::Duration;

use futures::future::join;
use serde_json::{Value, json};
use starling::admin::op;
use tokio::time::{Instant, sleep};

use super::fleet::{Completion, Fleet, complete, read_completion, under_load};
use super::harness::{Cluster, MODEL, WAIT_TIMEOUT, simulate, wait_until};

const MIN_VERSION_HEADER: &str = "x-starling-min-weights-version";

/// Writes `weights` to the checkpoint `name`, and waits until the workers have them.
pub(super) async fn update(fleet: &Fleet, name: &str, weights: &str) {
    let checkpoint = fleet.write_files(name, "", weights);
    apply(fleet, "update", json!({"checkpoint": checkpoint})).await;
}

/// Sends a command, and waits until its update is complete.
async fn apply(fleet: &Fleet, verb: &str, body: Value) {
    command(fleet, verb, body).await;
    wait_until_settled(fleet, "complete").await;
}

pub(super) async fn command(fleet: &Fleet, verb: &str, mut body: Value) -> Value {
    body["model"] = MODEL.into();
    fleet.admin(&format!("weights/{verb}"), body).await
}

pub(super) async fn wait_for_status(
    fleet: &Fleet,
    description: &str,
    condition: impl Fn(&Value) -> bool,
) {
    wait_until(description, WAIT_TIMEOUT, async || {
        condition(&command(fleet, "status", json!({})).await)
    })
    .await;
}

pub(super) async fn wait_until_settled(fleet: &Fleet, stage: &str) {
    wait_for_status(fleet, &format!("the update is {stage}"), |status| {
        status["is_settled"] == true && status["update"]["stage"] == stage
    })
    .await;
}

async fn send_tensors(fleet: &Fleet, weights: u64) -> Value {
    let call = json!({"route": "/update_weights", "body": {"weights": weights}});
    command(fleet, "call", call).await
}

async fn train(fleet: &Fleet, weights: u64) {
    command(fleet, "pause", json!({})).await;
    send_tensors(fleet, weights).await;
    apply(fleet, "commit", json!({})).await;
}

/// Returns the responses to requests with three choices that are sent around `change`.
async fn stream_during(fleet: &Fleet, change: impl Future<Output = ()>) -> Vec<Completion> {
    let send = async |_| complete(fleet.request(MODEL, &json!({"n": 3}))).await;
    under_load(send, Box::pin(change)).await
}

async fn check_update_under_load(cluster: Cluster, all_at_once: bool) {
    let (fleet, _workers) = Fleet::start(cluster, &["a", "b"]).await;
    let old = fleet.complete(MODEL).await;

    let checkpoint = fleet.write_files("one", "", "first");
    let body = json!({"checkpoint": checkpoint, "all_at_once": all_at_once});
    let responses = stream_during(&fleet, apply(&fleet, "update", body)).await;

    let new = fleet.complete_on("a").await;
    assert_eq!(fleet.complete_on("b").await, new);
    assert_eq!((old.version, new.version), (0, 1));
    assert_ne!(old.text, new.text);

    assert!(responses.contains(&old) && responses.contains(&new));
    for response in responses {
        assert!(response == old || response == new, "{response:?}");
    }
}

#[test]
fn rolling_update_fails_no_stream_and_mixes_no_weights() {
    simulate(async |cluster| {
        check_update_under_load(cluster, false).await;
    });
}

#[test]
fn update_of_all_at_once_fails_no_stream_and_mixes_no_weights() {
    simulate(async |cluster| {
        check_update_under_load(cluster, true).await;
    });
}

#[test]
fn broken_checkpoint_rolls_back_under_load() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a", "b"]).await;
        update(&fleet, "one", "first").await;
        let expected = fleet.complete(MODEL).await;

        let broken = fleet.write_files("two", "", "broken");
        let change = async {
            command(&fleet, "update", json!({"checkpoint": broken})).await;
            wait_until_settled(&fleet, "failed").await;
        };
        for response in stream_during(&fleet, Box::pin(change)).await {
            assert_eq!(response, expected);
        }
        assert_eq!(fleet.complete_on("a").await, expected);
    });
}

#[test]
fn stream_that_outlasts_the_timeout_fails_the_update_and_completes() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a", "b"]).await;
        let old = fleet.complete(MODEL).await;
        let request = fleet.request(MODEL, &json!({"max_tokens": 100, "prompt": "Row on."}));
        let running = request.header("x-starling-worker", "b/0").send().await;

        let checkpoint = fleet.write_files("one", "", "first");
        let body = json!({"checkpoint": checkpoint, "timeout_secs": 1, "all_at_once": true});
        command(&fleet, "update", body).await;

        assert_eq!(read_completion(running).await.version, 0);
        wait_until_settled(&fleet, "failed").await;
        assert_eq!(fleet.complete_on("a").await, old);
    });
}

#[test]
fn workers_catch_up_after_a_cluster_restart_until_a_reset() {
    simulate(async |cluster| {
        let (mut fleet, workers) = Fleet::start(cluster, &["a"]).await;
        let old = fleet.complete(MODEL).await;
        update(&fleet, "one", "first").await;
        let new = fleet.complete(MODEL).await;

        fleet.restart(workers).await;
        let _restarted = fleet.add_worker("a", &[]).await;
        assert_eq!(fleet.complete(MODEL).await, new);
        let _late = fleet.add_worker("b", &[]).await;
        assert_eq!(fleet.complete_on("b").await, new);

        apply(&fleet, "reset", json!({})).await;
        assert_eq!(fleet.complete(MODEL).await, old);
    });
}

#[test]
fn overwritten_checkpoint_is_not_served_under_its_old_version() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a"]).await;
        update(&fleet, "latest", "first").await;
        let first = fleet.complete(MODEL).await;

        fleet.write_files("latest", "", "the second");
        let _late = fleet.launch_worker("b", &[]).await;
        wait_for_status(&fleet, "the new worker refuses the files", |status| {
            let error = status["workers"][1]["error"].as_str();
            error.is_some_and(|error| error.contains("no longer holds version 1"))
        })
        .await;
        assert_eq!(fleet.gateway.serving_workers("b").await, 0);
        assert_eq!(fleet.complete(MODEL).await, first);

        update(&fleet, "latest", "the second").await;
        let second = fleet.complete_on("b").await;
        assert_eq!(second.version, 2);
        assert_ne!(second.text, first.text);
    });
}

#[test]
fn drained_worker_loads_nothing_until_it_returns() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a", "b"]).await;
        fleet.gateway.admin::<u64>(op::DRAIN, ("a/0", ())).await;
        fleet.gateway.wait_for_workers("a", 0).await;
        update(&fleet, "one", "first").await;
        let new = fleet.complete(MODEL).await;

        let status = command(&fleet, "status", json!({})).await;
        assert_eq!(status["workers"][0]["tag"], json!({"version": 0, "id": 0}));

        fleet.gateway.admin::<()>(op::UNDRAIN, ("a/0", ())).await;
        assert_eq!(fleet.complete_on("a").await, new);
    });
}

#[test]
fn disaggregated_workers_update_under_load() {
    simulate(async |cluster| {
        let (fleet, _) = Fleet::start(cluster, &[]).await;
        let decode = fleet.add_worker("a", &["--worker-role", "decode"]).await;
        let _prefill = fleet.add_worker("b", &["--worker-role", "prefill"]).await;
        let old = fleet.complete(MODEL).await;

        let responses = stream_during(&fleet, update(&fleet, "one", "first")).await;
        let new = fleet.complete(MODEL).await;
        assert_ne!(old.text, new.text);
        for response in responses {
            assert!(response == old || response == new, "{response:?}");
        }
        fleet.check_remote_prefill(&decode, MODEL, &new).await;
    });
}

#[test]
fn request_during_a_pause_gets_the_trainers_weights() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a", "b"]).await;
        let old = fleet.complete(MODEL).await;
        command(&fleet, "pause", json!({"version": 40})).await;

        let trainer = Box::pin(async {
            // The request is waiting by then.
            sleep(Duration::from_secs(1)).await;
            let responses = send_tensors(&fleet, 7).await;
            assert_eq!(responses.as_object().unwrap().len(), 2, "{responses}");
            apply(&fleet, "commit", json!({})).await;
        });
        let (new, ()) = join(fleet.complete(MODEL), trainer).await;

        assert_eq!(new.version, 40);
        assert_ne!(new.text, old.text);
        for node in ["a", "b"] {
            assert_eq!(fleet.complete_on(node).await, new);
        }
    });
}

#[test]
fn restarted_worker_stays_out_until_the_trainer_sends_again() {
    simulate(async |cluster| {
        let (fleet, workers) = Fleet::start(cluster, &["a", "b"]).await;
        train(&fleet, 7).await;
        let trained = fleet.complete(MODEL).await;

        workers[1].kill().await;
        let _restarted = fleet.launch_worker("b", &[]).await;
        wait_for_status(&fleet, "the worker is back without the weights", |status| {
            let worker = &status["workers"][1];
            worker["phase"] == "updating" && worker["tag"]["version"] == 0
        })
        .await;
        for response in stream_during(&fleet, async {}).await {
            assert_eq!(response, trained);
        }

        train(&fleet, 7).await;
        let caught_up = fleet.complete_on("b").await;
        assert_eq!((caught_up.version, caught_up.text), (2, trained.text));
    });
}

#[test]
fn abort_and_timeout_discard_the_trainers_tensors() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a"]).await;
        let old = fleet.complete(MODEL).await;

        command(&fleet, "pause", json!({})).await;
        send_tensors(&fleet, 7).await;
        command(&fleet, "abort", json!({})).await;
        assert_eq!(fleet.complete(MODEL).await, old);

        command(&fleet, "pause", json!({"timeout_secs": 2})).await;
        let paused_at = Instant::now();
        send_tensors(&fleet, 8).await;
        assert_eq!(fleet.complete(MODEL).await, old);
        let held = paused_at.elapsed();
        assert!((2..5).contains(&held.as_secs()), "{held:?}");

        wait_until_settled(&fleet, "failed").await;
        let (status, response) = fleet
            .try_admin("weights/commit", json!({"model": MODEL}))
            .await;
        assert_eq!(status, 400, "{response}");
        assert!(
            response.to_string().contains("did not commit"),
            "{response}"
        );
    });
}

#[test]
fn older_weights_never_answer_a_request_with_a_minimum_version() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a", "b"]).await;
        let request = || {
            fleet
                .request(MODEL, &json!({}))
                .header(MIN_VERSION_HEADER, "1")
        };
        assert_eq!(request().send().await.status, 503);

        let checkpoint = fleet.write_files("one", "", "first");
        command(&fleet, "update", json!({"checkpoint": checkpoint})).await;
        assert_eq!(complete(request()).await.version, 1);
    });
}

#[test]
fn commit_skips_an_engine_that_has_only_aborted_tensors() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a", "b"]).await;
        train(&fleet, 7).await;
        command(&fleet, "pause", json!({})).await;
        send_tensors(&fleet, 8).await;
        command(&fleet, "abort", json!({})).await;
        wait_until_settled(&fleet, "failed").await;

        command(&fleet, "pause", json!({})).await;
        let call = json!({"route": "/update_weights", "bodies": {"a": {"weights": 9}}});
        command(&fleet, "call", call).await;
        command(&fleet, "commit", json!({})).await;
        wait_until_settled(&fleet, "complete").await;

        let status = command(&fleet, "status", json!({})).await;
        assert_eq!(status["workers"][0]["tag"]["version"], 3);
        assert_eq!(status["workers"][1]["tag"]["version"], 0);
    });
}

#[test]
fn mistyped_route_keeps_the_trainers_last_weights() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a"]).await;
        train(&fleet, 7).await;
        let trained = fleet.complete(MODEL).await;

        command(&fleet, "pause", json!({})).await;
        let call = json!({"model": MODEL, "route": "/update_weight", "body": {}});
        let (status, response) = fleet.try_admin("weights/call", call).await;
        assert_eq!(status, 400, "{response}");
        assert_eq!(fleet.complete(MODEL).await, trained);
    });
}

#[test]
fn pause_times_out_after_its_only_worker_has_restarted() {
    simulate(async |cluster| {
        let (fleet, workers) = Fleet::start(cluster, &["a"]).await;
        command(&fleet, "pause", json!({"timeout_secs": 3})).await;

        workers[0].kill().await;
        let _restarted = fleet.launch_worker("a", &[]).await;
        wait_until_settled(&fleet, "failed").await;
    });
}

#[test]
fn stream_that_was_preempted_for_another_model_ends_before_an_update() {
    simulate(async |cluster| {
        let (fleet, _) = Fleet::start(cluster, &[]).await;
        let devices = format!("{}/gpu,min-stay-secs=1", fleet.cluster.path().display());
        let sharing = ["--shared-devices", devices.as_str()];
        let _worker = fleet.add_worker("a", &sharing).await;
        let request = || fleet.request(MODEL, &json!({"max_tokens": 300, "prompt": "Row on."}));
        let expected = complete(request()).await;

        let running = request().send().await;
        let other = ["--shared-devices", &devices.replace("secs=1", "secs=10")];
        let flags = [other.as_slice(), &["--served-model-name", "other"]].concat();
        let _other = fleet.add_worker("b", &flags).await;

        let (finished, ()) = join(read_completion(running), update(&fleet, "one", "first")).await;
        assert_eq!(finished, expected);
    });
}
