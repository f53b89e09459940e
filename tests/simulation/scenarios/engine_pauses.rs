//! A server that goes silent, as it does while it compiles a kernel, or for good.

use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use starling::admin::{AdminMessage, WorkersResponse};
use starling::config::Key;
use starling_fake_server::{Dialect, FakeServer, Fault, MODEL_NAME};
use tokio::time::{Instant, sleep};

use super::attached_servers::{gateway_and_worker, wait_for_workers};
use super::harness::{in_child, wait_until};
use crate::cluster::{Cluster, Member};
use crate::http::{self, TIMEOUT_HEADER};
use crate::run::simulate_with;
use crate::scenario::Scenario;

const PAUSE: Duration = Duration::from_secs(100);

fn one_worker() -> Scenario {
    gateway_and_worker(Dialect::Vllm)
}

pub(super) fn two_workers() -> Scenario {
    let mut scenario = one_worker();
    scenario.nodes.push(scenario.nodes[1].clone());
    // Otherwise the router moves the request before its worker has stalled.
    scenario.features = vec![(Key::mechanisms, "rebalancing=off".to_owned())];
    scenario
}

pub(super) async fn start(cluster: &Cluster) {
    join_all(cluster.members.iter().map(Member::start)).await;
    wait_for_workers(cluster).await;
}

/// Returns how long a request took, which must succeed.
pub(super) async fn complete(cluster: &Cluster, prompt: &str, max_tokens: u32) -> Duration {
    let body = json!({"model": MODEL_NAME, "prompt": prompt, "max_tokens": max_tokens, "ignore_eos": true});
    let mut request = http::request("POST", "/v1/completions", Some(body));
    request.headers_mut().remove(TIMEOUT_HEADER);

    let started = Instant::now();
    Box::pin(cluster.members[0].http.send(request))
        .await
        .unwrap();
    started.elapsed()
}

/// Silences the server that runs a request for 100 tokens, once that is decoding. The others may be
/// busy with their self-check.
async fn silence_busy_server(cluster: &Cluster) -> FakeServer {
    sleep(Duration::from_millis(300)).await;
    let members = cluster.members.iter();
    let mut servers = members.filter_map(|member| Some(member.server.as_ref()?.current()?.1));
    let server = servers
        .find(|server| count_requests(server, 100) > 0)
        .unwrap();
    server.set_fault(Fault::Hang);
    server
}

/// Returns the first worker's phase, and whether its status explains a problem.
async fn phase(cluster: &Cluster) -> (String, bool) {
    let reply = cluster
        .admin(&cluster.members[0], AdminMessage::Workers)
        .await;
    let rows: WorkersResponse = reply.unwrap();
    let row = rows.workers.into_iter().next().unwrap();
    (row.phase.unwrap(), row.phase_reason.is_some())
}

pub(super) fn count_requests(server: &FakeServer, max_tokens: u32) -> usize {
    let requests = server.requests().into_iter();
    requests
        .filter(|request| request.body["max_tokens"] == max_tokens)
        .count()
}

#[test]
fn requests_wait_for_the_only_worker_through_a_pause() {
    let check = async |cluster: &Cluster| {
        start(cluster).await;
        let pause = async {
            let server = silence_busy_server(cluster).await;
            sleep(PAUSE).await;
            assert_eq!(phase(cluster).await, ("serving".to_owned(), true));
            assert_eq!(count_requests(&server, 7), 1);
            server.set_fault(Fault::None);
            server
        };
        let late = async {
            sleep(PAUSE / 2).await;
            complete(cluster, "late", 7).await
        };

        let (running, late, server) = tokio::join!(complete(cluster, "early", 100), late, pause);
        assert!(running < PAUSE + Duration::from_secs(3), "{running:?}");
        assert!(late < PAUSE / 2 + Duration::from_secs(3), "{late:?}");
        assert_eq!(count_requests(&server, 7), 1);
        // A resumed stream would ask for the rest of its 100 tokens.
        assert!((50..100).all(|rest| count_requests(&server, rest) == 0));

        sleep(Duration::from_secs(3)).await;
        assert_eq!(phase(cluster).await, ("serving".to_owned(), false));
    };
    in_child(|seed| simulate_with(seed, one_worker, check));
}

#[test]
fn requests_leave_a_paused_worker_for_another_until_it_resumes() {
    let check = async |cluster: &Cluster| {
        start(cluster).await;
        let request = complete(cluster, "early", 100);
        let (running, server) = tokio::join!(request, silence_busy_server(cluster));
        assert!(running < Duration::from_secs(30), "{running:?}");

        let burst = async || {
            let prompts = ["a", "b", "c", "d", "e", "f", "g", "h"];
            join_all(prompts.map(|prompt| complete(cluster, prompt, 7))).await;
        };
        burst().await;
        assert_eq!(count_requests(&server, 7), 0);

        sleep(PAUSE - running).await;
        server.set_fault(Fault::None);
        // The router has also ejected the worker, for up to a minute.
        wait_until("the worker gets requests", PAUSE, async || {
            sleep(Duration::from_secs(5)).await;
            burst().await;
            count_requests(&server, 7) > 0
        })
        .await;
    };
    in_child(|seed| simulate_with(seed, two_workers, check));
}
