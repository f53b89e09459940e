//! Weight updates from checkpoints.

use std::time::Duration;

use futures::future::{join, join_all};
use serde_json::{Value, json};
use starling::admin::AdminMessage;
use tokio::time::sleep;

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
fn update_does_not_wait_for_rollouts_that_may_continue_across_weights() {
    simulate(async |cluster| {
        let (fleet, _) = Fleet::start(cluster, &[]).await;
        let label = ["--label", "weight-changes=continue"];
        let _workers = join(fleet.add_worker("a", &label), fleet.add_worker("b", &label)).await;

        let sampling = json!({"max_tokens": 1_000, "ignore_eos": true, "n": 2});
        let body = json!({"token_ids": [40, 41], "sampling_params": sampling});
        let request = fleet.gateway.post("/inference/v1/generate", &body);
        let updates = async {
            for name in ["one", "two"] {
                sleep(Duration::from_secs(2)).await;
                update(&fleet, name, name).await;
            }
        };
        let rollout = request.bearer_auth(super::fleet::USER_KEY).reply();
        let ((status, response), ()) = join(rollout, updates).await;

        assert_eq!(status, 200, "{response}");
        for index in 0..2 {
            let spans = response["choices"][index]["weight_versions"]
                .as_array()
                .unwrap();
            let versions = Vec::from_iter(spans.iter().map(|span| &span["version"]));
            assert_eq!(versions, ["default", "1", "2"]);
            assert_eq!(spans[2]["end"], 1_000);
        }
    });
}

#[test]
fn first_worker_to_resume_does_not_get_every_rollout() {
    simulate(async |cluster| {
        let (fleet, _) = Fleet::start(cluster, &[]).await;
        let flags = ["--label", "weight-changes=continue"];
        let _first = fleet.add_worker("a", &flags).await;
        let late = fleet.add_worker("b", &flags).await;

        let rollouts = (0..12).map(|index: u32| {
            let fields = json!({"max_tokens": 200, "prompt": index.to_string()});
            complete(fleet.request(MODEL, &fields))
        });
        let change = async {
            sleep(Duration::from_secs(3)).await;
            let checkpoint = fleet.write_files("one", "", "first");
            let body = json!({"checkpoint": checkpoint, "all_at_once": true});
            command(&fleet, "update", body).await;

            sleep(Duration::from_millis(600)).await;
            late.freeze();
            sleep(Duration::from_secs(1)).await;
            late.resume();
            wait_until_settled(&fleet, "complete").await;

            sleep(Duration::from_millis(500)).await;
            let num_running = late.metric("starling_worker_sequences_running", "");
            assert!(num_running >= 4.0, "{num_running} of 12");
        };
        join(join_all(rollouts), change).await;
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
fn aborted_weights_are_not_served_if_their_rollback_fails() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a", "b"]).await;
        update(&fleet, "one", "first").await;
        let first = fleet.complete(MODEL).await;

        // The long stream keeps the update from completing.
        let request = fleet.request(MODEL, &json!({"max_tokens": 1_000, "prompt": "Row on."}));
        let _running = request.header("x-starling-worker", "b/0").send().await;
        let checkpoint = fleet.write_files("two", "", "second");
        command(&fleet, "update", json!({"checkpoint": checkpoint})).await;
        wait_for_status(&fleet, "the first worker has switched", |status| {
            let worker = &status["workers"][0];
            worker["tag"]["version"] == 2 && worker["phase"] == "serving"
        })
        .await;

        fleet.write_files("one", "", "overwritten");
        command(&fleet, "abort", json!({})).await;
        fleet.gateway.wait_for_workers("a", 0).await;

        // The worker tries again meanwhile.
        for _ in 0..30 {
            assert_eq!(fleet.complete(MODEL).await, first);
            assert_eq!(fleet.gateway.serving_workers("a").await, 0);
            sleep(Duration::from_secs(1)).await;
        }
    });
}

#[test]
fn drained_worker_loads_nothing_until_it_returns() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a", "b"]).await;
        fleet
            .gateway
            .admin(|reply| AdminMessage::Drain("a/0".to_owned(), reply))
            .await;
        fleet.gateway.wait_for_workers("a", 0).await;
        update(&fleet, "one", "first").await;
        let new = fleet.complete(MODEL).await;

        let status = command(&fleet, "status", json!({})).await;
        assert_eq!(status["workers"][0]["tag"], json!({"version": 0, "id": 0}));

        fleet
            .gateway
            .admin(|reply| AdminMessage::Undrain("a/0".to_owned(), reply))
            .await;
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
