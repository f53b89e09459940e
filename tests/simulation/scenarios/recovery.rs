//! The ways in which a request or a batch recovers that random seeds rarely reach. Each scenario fails
//! with its [planted bug](crate::planted_bugs).

use std::time::Duration;

use futures::future::{join, join_all};
use serde_json::Value;
use starling::admin::AdminMessage;
use starling::config::Key;
use starling_fake_server::{Dialect, Fault};
use tokio::time::{Instant, sleep};

use super::attached_servers::gateway_and_worker;
use super::client::fixed_length_request;
use super::engine_pauses::{self, complete, count_requests, two_workers};
use super::harness::{Cluster, MODEL, Node, WAIT_TIMEOUT, in_child, simulate, wait_until};
use super::partial_failures::start_with;
use crate::multimodal::engine::{SHORT_CHOICE_SEED, SHORT_CHOICE_TOKENS};
use crate::run::simulate_with;
use crate::scenario::Scenario;
use crate::workload::batch::Batch;
use crate::workload::prompt::Prompt;
use crate::{history, http};

/// Starts workers that take about 70 ms per token.
async fn start(cluster: &Cluster, num_workers: usize, flags: &[&str]) -> (Node, Vec<Node>) {
    let timing = cluster.write_file("timing.toml", "speedup = 0.1\n");
    let flags = [&["--timing", &timing], flags].concat();
    start_with(cluster, &[], num_workers, &flags).await
}

fn count_failovers(gateway: &Node) -> f64 {
    gateway.metric("starling_gateway_failovers_total", r#"outcome="resumed""#)
}

#[test]
fn stream_waits_for_the_only_worker_to_restart() {
    simulate(async |cluster| {
        let (gateway, _workers) = start(&cluster, 1, &[]).await;
        let body = fixed_length_request(MODEL, "tell a story of the sea", 100);
        let expected = gateway.stream(&body).await.read_to_end().await;

        let stream = gateway.stream(&body).await;
        sleep(Duration::from_secs(1)).await;
        gateway.inject_fault("w0/0", "crash").await;

        assert_eq!(stream.read_to_end().await, expected);
        assert_eq!(count_failovers(&gateway), 1.0);
    });
}

#[test]
fn request_waits_for_the_only_worker_to_reconnect() {
    simulate(async |cluster| {
        let (gateway, workers) = start(&cluster, 1, &[]).await;
        // Its indirect probes keep the worker a member.
        let _bridge = cluster
            .join("h", &[&gateway.address], &["--role", "gateway"])
            .await;
        let body = fixed_length_request(MODEL, "hello", 4);
        assert_eq!(gateway.chat(&body).await.0, 200);

        // The request is on its way to the worker when the link breaks.
        let sides = [[&gateway], [&workers[0]]];
        cluster.partition(&sides[0], &sides[1]);
        let outage = async {
            sleep(Duration::from_millis(100)).await;
            workers[0].machine.reset_connections();
            sleep(Duration::from_millis(3_500)).await;
            cluster.heal(&sides[0], &sides[1]);
        };
        let ((status, response), ()) = join(gateway.chat(&body), outage).await;

        assert_eq!(status, 200, "{response}");
    });
}

#[test]
fn queued_requests_return_to_a_restarted_shard() {
    simulate(async |cluster| {
        let (gateway, _workers) = start(&cluster, 1, &["--max-num-seqs", "1"]).await;
        let requests = join_all((0..12).map(async |index| {
            let body = fixed_length_request(MODEL, &format!("story {index}"), 20);
            gateway.chat(&body).await
        }));
        let restart = async {
            sleep(Duration::from_millis(500)).await;
            let panic = |reply| AdminMessage::Panic("router/shard".to_owned(), reply);
            assert!(gateway.admin(panic).await);
        };

        for (status, response) in join(requests, restart).await.0 {
            assert_eq!(status, 200, "{response}");
        }
        assert_eq!(gateway.metric("starling_router_fallbacks_total", ""), 0.0);
    });
}

#[test]
fn failover_continues_only_the_choices_that_have_not_ended() {
    // Only the multimodal engine ends a choice early.
    let scenario = || Scenario {
        server: None,
        is_multimodal: true,
        ..gateway_and_worker(Dialect::Vllm)
    };
    let check = async |cluster: &crate::cluster::Cluster| {
        engine_pauses::start(cluster).await;
        let mut body = fixed_length_request(MODEL, "tell a story of the sea", 100);
        body["n"] = 3.into();
        body["seed"] = (SHORT_CHOICE_SEED - 2).into();
        let chat = async || {
            let request = http::request("POST", "/v1/chat/completions", Some(body.clone()));
            let response = Box::pin(cluster.members[0].http.send(request)).await;
            let mut response: Value = serde_json::from_str(response.unwrap().body()).unwrap();
            let num_tokens = response["usage"]["completion_tokens"].take();
            (response["choices"].take(), num_tokens)
        };

        let started_at = Instant::now();
        let expected = chat().await;
        assert_eq!(expected.1, 200 + SHORT_CHOICE_TOKENS);

        let half_time = started_at.elapsed() / 2;
        let crash = async {
            sleep(half_time).await;
            cluster.members[1].crash(Duration::from_secs(1)).await;
        };
        assert_eq!(join(chat(), crash).await.0, expected);

        // The gateway drops output after a choice's end, so only the engine sees such a choice resume.
        let resumed = |kind| history::total(&format!("sequence with {kind} resumed from tokens"));
        assert_eq!([resumed("ended sibling"), resumed("early end")], [1, 0]);
    };
    in_child(|seed| simulate_with(seed, scenario, check));
}

#[test]
fn request_that_one_engine_calls_invalid_is_served_by_another() {
    let check = async |cluster: &crate::cluster::Cluster| {
        engine_pauses::start(cluster).await;
        sleep(Duration::from_secs(10)).await;
        let server = cluster.members[1].server.as_ref().unwrap();
        let (_, server) = server.current().unwrap();
        server.set_fault(Fault::Status(400));

        let mut prompts = (0..).map(|index| format!("{index} words"));
        wait_until("the engine rejects a request", WAIT_TIMEOUT, async || {
            complete(cluster, &prompts.next().unwrap(), 7).await;
            count_requests(&server, 7) > 0
        })
        .await;
    };
    in_child(|seed| simulate_with(seed, two_workers, check));
}

#[test]
fn batch_does_not_repeat_its_results_after_its_gateway_crashes() {
    let scenario = || Scenario {
        features: vec![(Key::planner_itl_ms, "300".to_owned())],
        ..gateway_and_worker(Dialect::Vllm)
    };
    let check = async |cluster: &crate::cluster::Cluster| {
        engine_pauses::start(cluster).await;
        let prompts = Prompt::draw_all();
        let batch = Batch::submit(cluster, &prompts).await;

        batch.wait_for_first_results(cluster).await;
        cluster.members[0].crash(Duration::from_secs(1)).await;

        batch.check_recovery(cluster).await;
    };
    in_child(|seed| simulate_with(seed, scenario, check));
}
