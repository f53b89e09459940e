//! Weight updates of simulated engines, from checkpoints and from a trainer.

use futures::future::join;
use serde_json::{Value, json};

use crate::support::fleet::{Completion, Fleet, MODEL, complete, read_completion, under_load};
use crate::support::harness::{WAIT_TIMEOUT, wait_until};

const MIN_VERSION_HEADER: &str = "x-starling-min-weights-version";

/// Writes `weights` to the checkpoint `name`, and waits until the workers have them.
async fn update(fleet: &Fleet, name: &str, weights: &str) {
    let checkpoint = fleet.write_files(name, "", weights);
    fleet.cli(&["weights", "update", MODEL, &checkpoint]).await;
}

async fn command(fleet: &Fleet, verb: &str, mut body: Value) -> Value {
    body["model"] = MODEL.into();
    fleet.admin(&format!("weights/{verb}"), body).await
}

async fn wait_for_status(fleet: &Fleet, description: &str, condition: impl Fn(&Value) -> bool) {
    wait_until(description, WAIT_TIMEOUT, async || {
        condition(&command(fleet, "status", json!({})).await)
    })
    .await;
}

async fn wait_until_settled(fleet: &Fleet, stage: &str) {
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
    fleet.cli(&["weights", "commit", MODEL]).await;
}

/// Returns the responses to requests with three choices that are sent around `change`.
async fn stream_during(fleet: &Fleet, change: impl Future<Output = ()>) -> Vec<Completion> {
    let send = |_| complete(fleet.request(MODEL, &json!({"n": 3})));
    under_load(send, Box::pin(change)).await
}

async fn check_update_under_load(flags: &[&str]) {
    let (fleet, _workers) = Fleet::start(&["a", "b"]).await;
    let old = fleet.complete(MODEL).await;

    let checkpoint = fleet.write_files("one", "", "first");
    let mut args = vec!["weights", "update", MODEL, &checkpoint];
    args.extend(flags);
    let responses = stream_during(&fleet, fleet.cli(&args)).await;

    let new = fleet.complete_on("a", MODEL).await;
    assert_eq!(fleet.complete_on("b", MODEL).await, new);
    assert_eq!((old.version, new.version), (0, 1));
    assert_ne!(old.text, new.text);

    assert!(responses.contains(&old) && responses.contains(&new));
    for response in responses {
        assert!(response == old || response == new, "{response:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_update_fails_no_stream_and_mixes_no_weights() {
    Box::pin(check_update_under_load(&[])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn update_of_all_at_once_fails_no_stream_and_mixes_no_weights() {
    Box::pin(check_update_under_load(&["--all-at-once"])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_checkpoint_rolls_back_under_load() {
    let (fleet, _workers) = Fleet::start(&["a", "b"]).await;
    update(&fleet, "one", "first").await;
    let expected = fleet.complete(MODEL).await;

    let broken = fleet.write_files("two", "", "broken");
    let change = async {
        let output = fleet.try_cli(&["weights", "update", MODEL, &broken]).await;
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        wait_until_settled(&fleet, "failed").await;
    };
    for response in stream_during(&fleet, Box::pin(change)).await {
        assert_eq!(response, expected);
    }
    assert_eq!(fleet.complete_on("a", MODEL).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_that_outlasts_the_timeout_fails_the_update_and_completes() {
    let (fleet, _workers) = Fleet::start(&["a", "b"]).await;
    let old = fleet.complete(MODEL).await;
    let request = fleet.request(MODEL, &json!({"max_tokens": 600, "prompt": "Row on."}));
    let running = request
        .header("x-starling-worker", "b/0")
        .send()
        .await
        .unwrap();

    let checkpoint = fleet.write_files("one", "", "first");
    let body = json!({"checkpoint": checkpoint, "timeout_secs": 1, "all_at_once": true});
    command(&fleet, "update", body).await;

    assert_eq!(read_completion(running).await.version, 0);
    wait_until_settled(&fleet, "failed").await;
    assert_eq!(fleet.complete_on("a", MODEL).await, old);
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_catch_up_after_a_cluster_restart_until_a_reset() {
    let (mut fleet, workers) = Fleet::start(&["a"]).await;
    let old = fleet.complete(MODEL).await;
    update(&fleet, "one", "first").await;
    let new = fleet.complete(MODEL).await;

    fleet.restart(workers).await;
    let _restarted = fleet.add_worker("a", &[]).await;
    assert_eq!(fleet.complete(MODEL).await, new);
    let _late = fleet.add_worker("b", &[]).await;
    assert_eq!(fleet.complete_on("b", MODEL).await, new);

    fleet.cli(&["weights", "reset", MODEL]).await;
    assert_eq!(fleet.complete(MODEL).await, old);
}

#[tokio::test(flavor = "multi_thread")]
async fn overwritten_checkpoint_is_not_served_under_its_old_version() {
    let (fleet, _workers) = Fleet::start(&["a"]).await;
    update(&fleet, "latest", "first").await;
    let first = fleet.complete(MODEL).await;

    fleet.write_files("latest", "", "the second");
    let _late = fleet.launch_worker("b", &[]);
    wait_for_status(&fleet, "the new worker refuses the files", |status| {
        let error = status["workers"][1]["error"].as_str();
        error.is_some_and(|error| error.contains("no longer holds version 1"))
    })
    .await;
    assert_eq!(fleet.cluster.serving_workers("b", &fleet.gateway).await, 0);
    assert_eq!(fleet.complete(MODEL).await, first);

    update(&fleet, "latest", "the second").await;
    let second = fleet.complete_on("b", MODEL).await;
    assert_eq!(second.version, 2);
    assert_ne!(second.text, first.text);
}

#[tokio::test(flavor = "multi_thread")]
async fn drained_worker_loads_nothing_until_it_returns() {
    let (fleet, _workers) = Fleet::start(&["a", "b"]).await;
    fleet.cli(&["workers", "drain", "a/0"]).await;
    update(&fleet, "one", "first").await;
    let new = fleet.complete(MODEL).await;

    let status = command(&fleet, "status", json!({})).await;
    assert_eq!(status["workers"][0]["tag"], json!({"version": 0, "id": 0}));

    fleet.cli(&["workers", "drain", "a/0", "--undo"]).await;
    assert_eq!(fleet.complete_on("a", MODEL).await, new);
}

#[tokio::test(flavor = "multi_thread")]
async fn disaggregated_workers_update_under_load() {
    let (fleet, _) = Fleet::start(&[]).await;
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
}

#[tokio::test(flavor = "multi_thread")]
async fn request_during_a_pause_gets_the_trainers_weights() {
    let (fleet, _workers) = Fleet::start(&["a", "b"]).await;
    let old = fleet.complete(MODEL).await;
    command(&fleet, "pause", json!({"version": 40})).await;

    let trainer = Box::pin(async {
        let responses = send_tensors(&fleet, 7).await;
        assert_eq!(responses.as_object().unwrap().len(), 2, "{responses}");
        fleet.cli(&["weights", "commit", MODEL]).await;
    });
    let (new, ()) = join(fleet.complete(MODEL), trainer).await;

    assert_eq!(new.version, 40);
    assert_ne!(new.text, old.text);
    for node in ["a", "b"] {
        assert_eq!(fleet.complete_on(node, MODEL).await, new);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_worker_stays_out_until_the_trainer_sends_again() {
    let (fleet, mut workers) = Fleet::start(&["a", "b"]).await;
    train(&fleet, 7).await;
    let trained = fleet.complete(MODEL).await;

    workers[1].child.kill().await.unwrap();
    let _restarted = fleet.launch_worker("b", &[]);
    wait_for_status(&fleet, "the worker is back without the weights", |status| {
        let worker = &status["workers"][1];
        worker["phase"] == "updating" && worker["tag"]["version"] == 0
    })
    .await;
    for response in stream_during(&fleet, async {}).await {
        assert_eq!(response, trained);
    }

    train(&fleet, 7).await;
    let caught_up = fleet.complete_on("b", MODEL).await;
    assert_eq!((caught_up.version, caught_up.text), (2, trained.text));
}

#[tokio::test(flavor = "multi_thread")]
async fn abort_and_timeout_discard_the_trainers_tensors() {
    let (fleet, _workers) = Fleet::start(&["a"]).await;
    let old = fleet.complete(MODEL).await;

    command(&fleet, "pause", json!({})).await;
    send_tensors(&fleet, 7).await;
    command(&fleet, "abort", json!({})).await;
    assert_eq!(fleet.complete(MODEL).await, old);

    command(&fleet, "pause", json!({"timeout_secs": 2})).await;
    send_tensors(&fleet, 8).await;
    assert_eq!(fleet.complete(MODEL).await, old);

    wait_until_settled(&fleet, "failed").await;
    let (status, response) = fleet
        .try_admin("weights/commit", json!({"model": MODEL}))
        .await;
    assert_eq!(status, 400, "{response}");
    assert!(
        response.to_string().contains("did not commit"),
        "{response}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_right_after_an_abort_accepts_tensors() {
    let (fleet, _workers) = Fleet::start(&["a"]).await;
    for weights in 1..=5 {
        command(&fleet, "pause", json!({})).await;
        send_tensors(&fleet, weights).await;
        command(&fleet, "abort", json!({})).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn older_weights_never_answer_a_request_with_a_minimum_version() {
    let (fleet, _workers) = Fleet::start(&["a", "b"]).await;
    let request = || {
        fleet
            .request(MODEL, &json!({}))
            .header(MIN_VERSION_HEADER, "1")
    };
    assert_eq!(request().send().await.unwrap().status(), 503);

    let checkpoint = fleet.write_files("one", "", "first");
    command(&fleet, "update", json!({"checkpoint": checkpoint})).await;
    assert_eq!(complete(request()).await.version, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_skips_an_engine_that_has_only_aborted_tensors() {
    let (fleet, _workers) = Fleet::start(&["a", "b"]).await;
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
}

#[tokio::test(flavor = "multi_thread")]
async fn mistyped_route_keeps_the_trainers_last_weights() {
    let (fleet, _workers) = Fleet::start(&["a"]).await;
    train(&fleet, 7).await;
    let trained = fleet.complete(MODEL).await;

    command(&fleet, "pause", json!({})).await;
    let call = json!({"model": MODEL, "route": "/update_weight", "body": {}});
    let (status, response) = fleet.try_admin("weights/call", call).await;
    assert_eq!(status, 400, "{response}");
    assert_eq!(fleet.complete(MODEL).await, trained);
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_times_out_after_its_only_worker_has_restarted() {
    let (fleet, mut workers) = Fleet::start(&["a"]).await;
    command(&fleet, "pause", json!({"timeout_secs": 3})).await;

    workers[0].child.kill().await.unwrap();
    let _restarted = fleet.launch_worker("a", &[]);
    wait_until_settled(&fleet, "failed").await;
}
