//! Prefix cache isolation and API key reloading.

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::{Value, json};

use crate::batch_admission::fast_node;
use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, client, wait_until};
use crate::support::server::Server;

fn key_file(cluster: &Cluster, lines: &[&str]) -> String {
    let path = cluster.path().join("api-keys");
    fs::write(&path, lines.join("\n")).unwrap();
    path.to_str().unwrap().to_owned()
}

async fn send(node: &Node, path: &str, key: &str, mut body: Value) -> Value {
    body["model"] = json!(node.model);
    client()
        .post(node.url(path))
        .bearer_auth(key)
        .json(&body)
        .send()
        .await
        .unwrap()
        .json()
        .await
        .unwrap()
}

async fn complete(node: &Node, key: &str) -> Value {
    send(
        node,
        "/v1/completions",
        key,
        json!({"prompt": "a secret prompt ".repeat(20), "max_tokens": 1}),
    )
    .await
}

async fn accepts(node: &Node, key: &str) -> bool {
    client()
        .get(node.url("/v1/models"))
        .bearer_auth(key)
        .send()
        .await
        .unwrap()
        .status()
        == 200
}

#[tokio::test(flavor = "multi_thread")]
async fn prefix_cache_is_shared_only_within_a_tenant_or_cache_group() {
    let cluster = Cluster::new().await;
    let cases = [
        ("test-key-1 tenant=a", false),
        ("test-key-2 tenant=a", true),
        ("test-key-3 tenant=b", false),
        ("test-key-4 tenant=c cache-group=a", false),
        ("test-key-5 tenant=d cache-group=a", true),
        ("test-key-6", false),
        ("test-key-7 tenant=e cache-group=public", true),
    ];

    let node = fast_node(
        &cluster,
        &[
            "--api-keys-file",
            &key_file(&cluster, &cases.map(|(line, _)| line)),
        ],
    )
    .await;

    for (line, hit) in cases {
        let reply = complete(&node, line.split(' ').next().unwrap()).await;
        assert_eq!(
            reply["usage"]["prompt_tokens_details"]["cached_tokens"]
                .as_u64()
                .unwrap()
                > 0,
            hit,
            "{line}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_without_cache_control_serves_only_keys_that_opt_out_of_isolation() {
    let cluster = Cluster::new().await;
    let server = Server::start(&cluster);
    let keys = key_file(
        &cluster,
        &[
            "test-key-1 tenant=a",
            "test-key-2 tenant=b cache-group=public",
        ],
    );

    let engine = [
        "--engine",
        "openai",
        "--engine-url",
        &server.url(),
        "--model",
        server.model.to_str().unwrap(),
    ];
    let node = cluster
        .up("a", &[&engine[..], &["--api-keys-file", &keys]].concat())
        .await;

    let reply = complete(&node, "test-key-1").await;
    assert!(
        reply["error"]["message"]
            .as_str()
            .unwrap()
            .contains("cache-group=public"),
        "{reply}"
    );

    let reply = complete(&node, "test-key-2").await;
    assert!(reply["error"].is_null(), "{reply}");
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_reload_on_symlink_swap_and_survive_an_unusable_file() {
    let cluster = Cluster::new().await;
    let root = cluster.path();

    let publish = |version: &str, content: Option<&str>| {
        fs::create_dir(root.join(version)).unwrap();
        if let Some(content) = content {
            fs::write(root.join(version).join("keys"), content).unwrap();
        }
        symlink(version, root.join("..next")).unwrap();
        fs::rename(root.join("..next"), root.join("..data")).unwrap();
    };

    publish("v1", Some("secret-old"));
    symlink("..data/keys", root.join("keys")).unwrap();
    let node = cluster
        .up(
            "a",
            &["--api-keys-file", root.join("keys").to_str().unwrap()],
        )
        .await;

    node.signal("HUP").await;
    wait_until("SIGHUP reloads", WAIT_TIMEOUT, async || {
        node.log_tail().contains("reloaded API keys")
    })
    .await;

    publish("v2", Some("secret-new"));
    wait_until("the new key works", WAIT_TIMEOUT, async || {
        accepts(&node, "secret-new").await
    })
    .await;

    for (content, reason) in [
        (Some("secret-old secret-typo"), "line 1"),
        (Some("secret-old weight=0"), "key number 1"),
        (Some(""), "holds no key"),
        (None, "cannot be read"),
    ] {
        publish(reason, content);
        node.signal("HUP").await;
        wait_until(reason, WAIT_TIMEOUT, async || {
            node.log_tail().contains(reason)
        })
        .await;
        assert!(accepts(&node, "secret-new").await && !accepts(&node, "secret-old").await);
        assert!(!node.log_tail().contains("secret-"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_does_not_stop_a_node_without_a_key_file() {
    let cluster = Cluster::new().await;
    let node = cluster.up("a", &[]).await;
    node.signal("HUP").await;
    assert!(accepts(&node, "any").await);
}
