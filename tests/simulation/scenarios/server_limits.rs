//! The limits of an attached server whose node is configured with none.

use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use starling_fake_server::{Dialect, FakeServer, Fault, MODEL_NAME};
use tokio::time::sleep;

use super::attached_servers::{gateway_and_worker, wait_for_workers};
use super::harness::in_child;
use crate::cluster::{Cluster, Member};
use crate::http;
use crate::run::simulate_with;
use crate::scenario::Scenario;

fn with_batch_size(max_num_seqs: u32) -> Scenario {
    let mut scenario = gateway_and_worker(Dialect::Vllm);
    let server = scenario.server.as_mut().unwrap();
    server.max_num_seqs = max_num_seqs;
    server.has_connector = false;
    scenario
}

async fn start(cluster: &Cluster) -> FakeServer {
    join_all(cluster.members.iter().map(Member::start)).await;
    wait_for_workers(cluster).await;
    let server = cluster.members[1].server.as_ref().unwrap();
    server.current().unwrap().1
}

/// Sends `count` requests at once, all of which must succeed.
async fn send_burst(cluster: &Cluster, count: u32, max_tokens: u32) {
    let send = async |index| {
        // The simulated network has a short listen queue.
        sleep(Duration::from_micros(200) * index).await;
        let prompt = format!("{index:<4}");
        let body = json!({"model": MODEL_NAME, "prompt": prompt, "max_tokens": max_tokens, "ignore_eos": true});
        let request = http::request("POST", "/v1/completions", Some(body));
        let client = &cluster.members[0].http;
        Box::pin(client.send(request)).await.unwrap();
    };
    join_all((0..count).map(send)).await;
}

#[test]
fn first_burst_reaches_a_large_server_whole() {
    let check = async |cluster: &Cluster| {
        let server = start(cluster).await;
        // No request ends before all are counted.
        server.set_fault(Fault::Hang);
        let count = async {
            sleep(Duration::from_millis(500)).await;
            assert_eq!(server.num_open_requests(), 600);
            server.set_fault(Fault::None);
        };
        tokio::join!(send_burst(cluster, 600, 1), count);
    };
    in_child(|seed| simulate_with(seed, || with_batch_size(1_024), check));
}

#[test]
fn full_server_keeps_a_quarter_of_a_batch_waiting_and_the_router_the_rest() {
    let check = async |cluster: &Cluster| {
        let server = start(cluster).await;
        // A request takes about 7 s.
        server.set_fault(Fault::Slow(25.0));
        let later = async {
            sleep(Duration::from_secs(5)).await;
            send_burst(cluster, 20, 40).await;
        };
        let count = async {
            sleep(Duration::from_secs(10)).await;
            assert_eq!(server.num_open_requests(), 8 + 2);
            server.set_fault(Fault::None);
        };
        tokio::join!(send_burst(cluster, 12, 40), later, count);
    };
    in_child(|seed| simulate_with(seed, || with_batch_size(8), check));
}
