//! Stored responses while a gateway is frozen.

use std::time::Duration;

use serde_json::{Value, json};
use starling::admin::{InstanceRow, op};
use tokio::time::sleep;

use super::harness::{MODEL, Node, WAIT_TIMEOUT, simulate, wait_until};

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
        let rows: Vec<InstanceRow> = observer.admin(op::INSTANCES, ()).await;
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
        sleep(Duration::from_secs(5)).await;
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
