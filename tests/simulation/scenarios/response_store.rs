//! Stored responses while gateways are frozen, killed and replaced.

use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};
use starling::admin::{AdminMessage, InstanceRow};
use tokio::time::sleep;

use super::harness::{Cluster, MODEL, Node, WAIT_TIMEOUT, simulate, wait_until};

const GATEWAY_ARGS: &[&str] = &["--role", "gateway"];

async fn create(gateway: &Node) -> Value {
    let body = json!({"model": MODEL, "input": "hi", "max_output_tokens": 4});
    let (status, response) = gateway.post("/v1/responses", &body).reply().await;
    assert_eq!(status, 200, "{response}");
    response
}

fn path(response: &Value) -> String {
    format!("/v1/responses/{}", response["id"].as_str().unwrap())
}

/// Waits until `observer` knows `count` gateways that store responses.
async fn wait_for_hosts(observer: &Node, count: usize) {
    wait_until("the gateways have joined", WAIT_TIMEOUT, async || {
        let rows: Vec<InstanceRow> = observer.admin(AdminMessage::Instances).await;
        let is_host = |row: &&InstanceRow| row.endpoint == "starling/actors/starling.response";
        rows.iter().filter(is_host).count() == count
    })
    .await;
}

#[test]
fn stopping_gateway_waits_for_a_stalled_successor() {
    simulate(async |cluster| {
        let old = cluster.up("old", &[]).await;
        let lost = cluster.join("lost", &[&old.address], GATEWAY_ARGS).await;
        let successor = cluster
            .join("successor", &[&old.address], GATEWAY_ARGS)
            .await;
        wait_for_hosts(&old, 3).await;

        // About half of these have no copy on the successor.
        let mut responses = Vec::new();
        for _ in 0..20 {
            responses.push(create(&old).await);
        }

        successor.freeze();
        lost.kill().await;
        old.terminate();
        // The stall outlasts the timeout of a call, but not that of the handover.
        sleep(Duration::from_secs(7)).await;
        successor.resume();
        old.exited().await;

        for response in &responses {
            assert_eq!(successor.get(&path(response)).reply().await.1, *response);
        }
    });
}

#[test]
fn deletion_is_refused_while_the_other_gateway_may_still_serve_the_response() {
    simulate(async |cluster| {
        let gateway = cluster.up("a", &[]).await;
        let other = cluster.join("b", &[&gateway.address], GATEWAY_ARGS).await;
        wait_for_hosts(&gateway, 2).await;
        let response = create(&gateway).await;
        let path = path(&response);

        other.freeze();
        let (_, refused) = gateway.delete(&path).reply().await;
        assert_eq!(refused["error"]["code"], "store_unreachable", "{refused}");
        assert_eq!(gateway.get(&path).reply().await.1, response);

        other.kill().await;
        wait_until("the deletion succeeds", WAIT_TIMEOUT, async || {
            gateway.delete(&path).reply().await.1["deleted"] == true
        })
        .await;
        let (_, reply) = gateway.get(&path).reply().await;
        assert_eq!(reply["error"]["code"], "not_found");
    });
}

async fn status(gateway: &Node, response: &Value) -> u16 {
    gateway.get(&path(response)).reply().await.0
}

/// Starts a gateway beside `worker`, and waits until a rolling update would go on.
async fn start_gateway(cluster: &Cluster, worker: &Node, machine: &str, args: &[&str]) -> Node {
    let args = [GATEWAY_ARGS, args].concat();
    let gateway = cluster.join(machine, &[&worker.address], &args).await;
    wait_until("the gateway is ready", WAIT_TIMEOUT, async || {
        gateway.get("/ready").send().await.status == 200
    })
    .await;
    gateway
}

async fn start_worker(cluster: &Cluster) -> Node {
    cluster.up("worker", &["--role", "router,worker"]).await
}

#[test]
fn gateway_that_missed_a_deletion_waits_for_the_other_under_any_name() {
    simulate(async |cluster| {
        let worker = start_worker(&cluster).await;
        let first = start_gateway(&cluster, &worker, "a", &[]).await;
        let stale = start_gateway(&cluster, &worker, "b", &[]).await;
        wait_for_hosts(&first, 2).await;
        let (kept, deleted) = (create(&first).await, create(&first).await);

        stale.kill().await;
        wait_until("the deletion succeeds", WAIT_TIMEOUT, async || {
            first.delete(&path(&deleted)).reply().await.1["deleted"] == true
        })
        .await;
        let missed = create(&first).await;
        first.kill().await;
        sleep(WAIT_TIMEOUT).await;

        let stale = start_gateway(&cluster, &worker, "b", &["--name", "c"]).await;
        for response in [&kept, &deleted, &missed] {
            assert_eq!(status(&stale, response).await, 503);
        }

        let _first = start_gateway(&cluster, &worker, "a", &["--name", "d"]).await;
        wait_for_hosts(&stale, 2).await;
        for (response, expected) in [(&kept, 200), (&deleted, 404), (&missed, 200)] {
            assert_eq!(status(&stale, response).await, expected);
        }
    });
}

#[test]
fn ready_gateway_can_stand_in_for_one_that_is_killed() {
    simulate(async |cluster| {
        let worker = start_worker(&cluster).await;
        let old = start_gateway(&cluster, &worker, "old", &[]).await;
        let responses = join_all((0..20).map(|_| create(&old))).await;

        // The votes cannot move while the old gateway's disk is full.
        let restart = async {
            sleep(Duration::from_secs(1)).await;
            let new = start_gateway(&cluster, &worker, "new", &[]).await;
            old.kill().await;
            new
        };
        let ((), new) = tokio::join!(old.machine.disk.fill_for(Duration::from_secs(6)), restart);

        wait_for_hosts(&new, 1).await;
        for response in &responses {
            assert_eq!(new.get(&path(response)).reply().await.1, *response);
        }
    });
}

fn check_replacement_of_full_stores(num_gateways: usize) {
    const ARGS: &[&str] = &["--response-store-size", "256KiB"];
    const EVICTIONS: &str = "starling_gateway_response_store_evictions_total";

    simulate(async move |cluster| {
        let worker = start_worker(&cluster).await;
        let mut gateways = Vec::new();
        for number in 0..num_gateways {
            gateways.push(start_gateway(&cluster, &worker, &format!("old{number}"), ARGS).await);
        }
        wait_for_hosts(&gateways[0], num_gateways).await;

        let mut responses = Vec::new();
        while gateways.iter().any(|it| it.metric(EVICTIONS, "") == 0.0) {
            responses.extend(join_all(gateways.iter().map(create)).await);
        }
        let statuses = join_all(responses.iter().map(|it| status(&gateways[0], it))).await;
        let mut statuses = statuses.into_iter();
        responses.retain(|_| statuses.next() == Some(200));
        assert!(responses.len() > 50, "{}", responses.len());

        for (number, gateway) in gateways.iter_mut().enumerate() {
            gateway.terminate();
            let duration = gateway.exited().await;
            assert!(duration < Duration::from_secs(10), "the handover stalled");
            *gateway = start_gateway(&cluster, &worker, &format!("new{number}"), ARGS).await;
        }
        for response in &responses {
            assert_eq!(gateways[0].get(&path(response)).reply().await.1, *response);
        }
    });
}

#[test]
fn rolling_replacement_of_two_full_gateways_loses_nothing() {
    check_replacement_of_full_stores(2);
}

#[test]
fn rolling_replacement_of_three_full_gateways_loses_nothing() {
    check_replacement_of_full_stores(3);
}
