//! Stored responses across several gateways.

use reqwest::RequestBuilder;
use serde_json::{Value, json};

use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, client, wait_until};

const KEY: &str = "key-of-search";
const OTHER_KEY: &str = "key-of-ads";

async fn send(request: RequestBuilder, key: &str) -> Value {
    let response = request.bearer_auth(key).send().await.unwrap();
    response.json().await.unwrap()
}

async fn create(gateway: &Node, key: &str, mut body: Value) -> Value {
    body["model"] = "m".into();
    body["max_output_tokens"] = 4.into();
    send(client().post(gateway.url("/v1/responses")).json(&body), key).await
}

fn url(gateway: &Node, response: &Value) -> String {
    let id = response["id"]
        .as_str()
        .unwrap_or_else(|| panic!("{response}"));
    gateway.url(&format!("/v1/responses/{id}"))
}

/// Counts the gateways that `observer` knows to store responses.
async fn num_hosts(cluster: &Cluster, observer: &Node) -> usize {
    let rows = cluster.inspect("instances", observer).await;
    let rows = rows.as_array().into_iter().flatten();
    rows.filter(|row| row["endpoint"] == "starling/actors/starling.response")
        .count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_reaches_its_responses_through_any_gateway() {
    let cluster = Cluster::new().await;
    let keys = cluster.path().join("api-keys");
    let lines = format!("{KEY} tenant=search\n{OTHER_KEY} tenant=ads\n");
    std::fs::write(&keys, lines).unwrap();
    let args = ["--api-keys-file", keys.to_str().unwrap()];
    let peer_args = [&["--served-model-name", "m"], &args[..]].concat();
    let peer = cluster.up("peer", &peer_args).await;
    let owner_args = [&["--role", "gateway", "--http", "127.0.0.1:0"], &args[..]].concat();
    let owner = cluster.join("owner", &[&peer.address], &owner_args).await;
    wait_until("the gateways see each other", WAIT_TIMEOUT, async || {
        create(&owner, KEY, json!({"input": "hi"})).await["error"].is_null()
            && num_hosts(&cluster, &owner).await == 2
            && num_hosts(&cluster, &peer).await == 2
    })
    .await;

    // The padding exceeds a stream's flow control window.
    let body = json!({"input": "hi", "metadata": {"padding": "x".repeat(1_200_000)}});
    let first = create(&owner, KEY, body).await;
    assert!(send(client().get(url(&peer, &first)), KEY).await == first);
    let user = json!({"role": "user", "content": "hi"});
    let chained = json!({"input": "hi", "previous_response_id": first["id"]});
    let second = create(&peer, KEY, chained.clone()).await;
    let referenced = json!({"input": [user, {"id": first["output"][0]["id"]}, user]});
    let third = create(&peer, KEY, referenced).await;
    let input_tokens = |response: &Value| response["usage"]["input_tokens"].as_u64().unwrap();
    assert!(input_tokens(&second) > input_tokens(&first));
    assert_eq!(input_tokens(&second), input_tokens(&third));

    let is_not_found = |reply: Value| reply["error"]["code"] == "previous_response_not_found";
    for gateway in [&owner, &peer] {
        assert!(is_not_found(
            create(gateway, OTHER_KEY, chained.clone()).await
        ));
    }
    for (key, deleted) in [(OTHER_KEY, false), (KEY, true), (KEY, false)] {
        let reply = send(client().delete(url(&owner, &third)), key).await;
        assert_eq!(reply["deleted"] == true, deleted, "{reply}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_outlive_every_gateway_that_was_running_when_they_were_stored() {
    let cluster = Cluster::new().await;
    let worker = cluster
        .up(
            "worker",
            &["--role", "router,worker", "--served-model-name", "m"],
        )
        .await;
    let start = async |name: &str| {
        let gateway = cluster
            .join(name, &[&worker.address], &["--role", "gateway"])
            .await;
        wait_until("the gateway serves", WAIT_TIMEOUT, async || {
            create(&gateway, KEY, json!({"input": "hi", "store": false})).await["error"].is_null()
        })
        .await;
        gateway
    };
    let stored_bytes = async |gateway: &Node| {
        gateway
            .metric("starling_gateway_response_store_bytes", "")
            .await
    };

    let mut old = start("g0").await;
    let mut responses = Vec::new();
    for number in 0..20 {
        responses.push(create(&old, KEY, json!({"input": format!("question {number}")})).await);
    }
    let deleted = responses.pop().unwrap();
    send(client().delete(url(&old, &deleted)), KEY).await;

    // Nothing reads the responses in between, so only the repair can move them.
    for (name, signal) in [("g1", "KILL"), ("g2", "TERM"), ("g0", "KILL")] {
        let new = start(name).await;
        wait_until("the new gateway has the copies", WAIT_TIMEOUT, async || {
            let bytes = stored_bytes(&new).await;
            num_hosts(&cluster, &old).await == 2
                && bytes > 20_000.0
                && bytes == stored_bytes(&old).await
        })
        .await;
        old.signal(signal).await;
        old.child.wait().await.unwrap();
        old = new;
    }

    for response in &responses {
        assert_eq!(
            send(client().get(url(&old, response)), KEY).await,
            *response
        );
        let body = json!({"input": "hi", "previous_response_id": response["id"]});
        assert!(create(&old, KEY, body).await["error"].is_null());
    }
    assert_eq!(
        send(client().get(url(&old, &deleted)), KEY).await["error"]["code"],
        "not_found"
    );
}
