//! Prefix cache isolation, what tenants see of each other, and API key reloading.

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
async fn keys_reload_on_symlink_swap_and_no_mistake_keeps_a_removed_key() {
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

    let published = async || cluster.inspect("nodes", &node).await.to_string();
    for (index, (content, reason)) in [
        (Some("secret-kept\nsecret-old secret-typo"), "line 2: after"),
        (Some("secret-old weight=0\nsecret-kept"), "line 1: weight"),
        (Some(""), "holds no key"),
        (None, "cannot be read"),
    ]
    .into_iter()
    .enumerate()
    {
        publish(&format!("valid-{index}"), Some("secret-new"));
        wait_until("the new key works", WAIT_TIMEOUT, async || {
            accepts(&node, "secret-new").await && !published().await.contains("api-keys-error")
        })
        .await;

        publish(&format!("invalid-{index}"), content);
        wait_until(reason, WAIT_TIMEOUT, async || {
            node.log_tail().contains(reason) && published().await.contains(reason)
        })
        .await;
        for key in ["secret-new", "secret-old", ""] {
            assert!(!accepts(&node, key).await, "{key} after {reason}");
        }
        let is_kept = content.is_some_and(|text| text.contains("secret-kept"));
        assert_eq!(accepts(&node, "secret-kept").await, is_kept, "{reason}");
        assert!(!node.log_tail().contains("secret-"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_are_visible_only_to_themselves_and_to_operators() {
    let cluster = Cluster::new().await;
    let keys = [
        "key-of-acme tenant=acme scopes=view",
        "key-without-view tenant=acme",
        "key-of-rival tenant=rival scopes=view",
        "key-of-operator scopes=view",
    ];
    let keys = key_file(&cluster, &keys);
    let node = cluster.up("a", &["--api-keys-file", &keys]).await;
    let get = async |path: &str, key: &str| {
        let response = client().get(node.url(path)).bearer_auth(key).send().await;
        response.unwrap().text().await.unwrap()
    };

    assert!(complete(&node, "key-of-acme").await["error"].is_null());
    let recent = get("/ui/data/requests", "key-of-acme").await;
    let recent: Value = serde_json::from_str(&recent).unwrap();
    let request = recent["requests"][0]["request"].as_str().unwrap();

    for path in [
        "/metrics",
        "/ui/data/requests",
        &format!("/ui/data/why/{request}"),
    ] {
        for (key, is_visible) in [
            ("key-of-acme", true),
            ("key-of-operator", true),
            ("key-of-rival", false),
            ("key-without-view", false),
            ("", false),
        ] {
            let text = get(path, key).await;
            assert_eq!(text.contains("acme"), is_visible, "{path} with {key:?}");
        }
    }
    wait_until(
        "the total includes hidden tenants",
        WAIT_TIMEOUT,
        async || {
            node.metric("starling_gateway_prompt_tokens_total", "")
                .await
                > 0.0
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_does_not_stop_a_node_without_a_key_file() {
    let cluster = Cluster::new().await;
    let node = cluster.up("a", &[]).await;
    node.signal("HUP").await;
    assert!(accepts(&node, "any").await);
}
