//! Stored responses across two gateways.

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

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_reaches_its_responses_through_any_gateway_until_the_owner_stops() {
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
            && cluster.lists_instances_of("owner", &peer).await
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

    owner.signal("TERM").await;
    wait_until("the owner's response is gone", WAIT_TIMEOUT, async || {
        is_not_found(create(&peer, KEY, chained.clone()).await)
    })
    .await;
    let body = json!({"input": "hi", "previous_response_id": second["id"]});
    assert!(input_tokens(&create(&peer, KEY, body).await) > input_tokens(&second));
}
