//! A panic in any actor restarts that actor, and the node keeps serving. A hung engine is taken out
//! of service.

use std::time::Duration;

use serde_json::Value;
use starling_fake_server::Fault;

use crate::support::harness::{
    Cluster, HOLD_REQUESTS, NO_MECHANISMS, Node, WAIT_TIMEOUT, chat_request, client,
    fixed_length_request, held_request, wait_until,
};
use crate::support::server::Server;

async fn actors(cluster: &Cluster, node: &Node) -> Vec<Value> {
    let all = cluster.inspect("actors", node).await;
    all["actors"]
        .as_array()
        .cloned()
        .unwrap_or_default()
        .into_iter()
        .filter(|row| row["node"] == node.name.as_str())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn panicked_actors_restart_and_node_keeps_serving() {
    let cluster = Cluster::new().await;
    let node = cluster.up("one", &[]).await;
    let peer = cluster.join("two", &[&node.address], &[]).await;
    let is_serving = async || cluster.serving_workers("two", &node).await == 1;
    wait_until("the second node serves", WAIT_TIMEOUT, is_serving).await;

    let key = cluster.key_path();
    let rows = actors(&cluster, &node).await;
    assert!(!rows.is_empty());
    let mut kinds: Vec<String> = Vec::new();
    for row in rows {
        let path = row["path"].as_str().unwrap().to_owned();
        let kind = row["kind"].as_str().unwrap().to_owned();
        // Test one actor of each kind. Skip supervisors, which have their own tests, and the actor
        // for the CLI's connection, which has already closed.
        if kind == "supervisor" || kinds.contains(&kind) || path.contains("client") {
            continue;
        }

        let args = [
            "debug",
            "panic",
            &path,
            "--node",
            &node.address,
            "--key-file",
            key.to_str().unwrap(),
        ];
        let out = cluster.run(&args).await;
        let stderr = String::from_utf8_lossy(&out.stderr);
        // `handlers` serves the command's own stream, so its panic may overtake the reply.
        let lost_own_reply = path == "handlers" && stderr.contains("handler dropped the stream");
        assert!(out.status.success() || lost_own_reply, "{path}: {stderr}");

        let restarted = async || {
            let rows = actors(&cluster, &node).await;
            let row = rows.iter().find(|row| row["path"] == path.as_str());
            // A `link` actor (the connection to a peer) is recreated on demand instead of
            // restarted, so it may be absent and its restart count stays zero.
            let was_restarted = |row: &Value| kind == "link" || row["restarts"].as_u64() > Some(0);
            row.map_or(kind == "link", |row| {
                was_restarted(row) && row["state"] == "running"
            })
        };
        wait_until(&format!("{path} is restarted"), WAIT_TIMEOUT, restarted).await;

        let serving = async || {
            node.chat(&chat_request(&node.model, &format!("after {kind}"), 4))
                .await
                .0
                == 200
        };
        wait_until(
            &format!("the node serves after a panic of {path}"),
            WAIT_TIMEOUT,
            serving,
        )
        .await;

        kinds.push(kind);
    }

    eprintln!("panicked: {kinds:?}");
    assert!(kinds.len() >= 4, "{kinds:?}");
    let (status, body) = peer_chat(&node, &peer).await;
    assert_eq!(status, 200, "{body}");
}

/// Requests the peer's model through the gateway of `node`.
async fn peer_chat(node: &Node, peer: &Node) -> (u16, Value) {
    node.chat(&chat_request(&peer.model, "all done", 4)).await
}

const WORKER_ARGS: [&str; 4] = ["--role", "worker", "--http", "127.0.0.1:0"];
const SHORT_STALL_TIMEOUT: &str = "--engine-stall-timeout-secs=3";

async fn health(node: &Node) -> u16 {
    client()
        .get(node.url("/health"))
        .send()
        .await
        .unwrap()
        .status()
        .as_u16()
}

async fn worker_restarts(node: &Node) -> u64 {
    node.metric("starling_actor_restarts_total", "worker").await as u64
}

/// Waits until both the worker's `/health` and `starling instances` report the given readiness.
async fn wait_for_readiness(cluster: &Cluster, frontend: &Node, worker: &Node, ready: bool) {
    let status = if ready { 200 } else { 503 };
    wait_until(
        &format!("{} has readiness {ready}", worker.name),
        WAIT_TIMEOUT,
        async || {
            let rows = cluster.inspect("instances", frontend).await;
            let row = rows
                .as_array()
                .into_iter()
                .flatten()
                .find(|row| row["node"] == worker.name.as_str());
            row.is_some_and(|row| (row["routable"] == "yes") == ready)
                && health(worker).await == status
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_engine_fails_readiness_restarts_and_its_stream_fails_over() {
    let cluster = Cluster::new().await;
    let frontend = cluster
        .up("front", &["--role", "router,gateway", NO_MECHANISMS])
        .await;
    let hung = cluster
        .join(
            "hung",
            &[&frontend.address],
            &[&WORKER_ARGS[..], &[SHORT_STALL_TIMEOUT, HOLD_REQUESTS]].concat(),
        )
        .await;
    wait_for_readiness(&cluster, &frontend, &hung, true).await;
    let request = held_request(&hung.model, "a story");
    let mut stream = frontend.stream(&request).await;
    let first = stream.first_text().await;
    let healthy = cluster
        .join("healthy", &[&frontend.address], &WORKER_ARGS)
        .await;
    wait_for_readiness(&cluster, &frontend, &healthy, true).await;

    cluster.inject_fault(&frontend, "hung/0", "hang").await;
    let rest = stream.read_to_end().await;
    assert!(rest.done && rest.error.is_none(), "{rest:?}");
    assert_eq!(
        first + &rest.text,
        frontend.stream(&request).await.read_to_end().await.text
    );
    wait_until("the worker restarts", WAIT_TIMEOUT, async || {
        worker_restarts(&hung).await > 0
    })
    .await;
    wait_for_readiness(&cluster, &frontend, &hung, false).await;
    assert_eq!(health(&frontend).await, 200);

    cluster.inject_fault(&frontend, "hung/0", "none").await;
    wait_for_readiness(&cluster, &frontend, &hung, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_external_server_is_out_of_service_until_a_probe_completes() {
    let cluster = Cluster::new().await;
    let frontend = cluster
        .up("front", &["--role", "router,gateway", NO_MECHANISMS])
        .await;
    let join = async |name, server: &Server, flags: &[&str]| {
        let engine = server.node_flags();
        let engine = engine.each_ref().map(String::as_str);
        cluster
            .join(
                name,
                &[&frontend.address],
                &[&WORKER_ARGS[..], &engine, flags].concat(),
            )
            .await
    };
    let hung_server = Server::start(&cluster);
    // The stream outlasts every wait of this test.
    hung_server.set_token_delay(Duration::from_millis(300));
    let hung = join("hung", &hung_server, &["--engine-stall-timeout-secs=1"]).await;
    wait_for_readiness(&cluster, &frontend, &hung, true).await;
    let mut stream = frontend
        .stream(&fixed_length_request(&hung.model, "a story", 500))
        .await;
    stream.first_text().await;
    let healthy_server = Server::start(&cluster);
    let healthy = join("healthy", &healthy_server, &[]).await;
    wait_for_readiness(&cluster, &frontend, &healthy, true).await;

    hung_server.set_fault(Fault::Hang);
    let rest = stream.read_to_end().await;
    assert!(rest.done && rest.error.is_none(), "{rest:?}");
    wait_for_readiness(&cluster, &frontend, &hung, false).await;

    hung_server.set_fault(Fault::None);
    wait_for_readiness(&cluster, &frontend, &hung, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn suspended_process_does_not_restart_its_engine() {
    let cluster = Cluster::new().await;
    let node = cluster
        .up("one", &["--workers=1", SHORT_STALL_TIMEOUT, HOLD_REQUESTS])
        .await;
    let mut stream = node.stream(&held_request(&node.model, "a story")).await;
    stream.first_text().await;
    node.signal("STOP").await;
    // Keep the process suspended for longer than the engine stall timeout. This must not be
    // mistaken for a hung engine.
    tokio::time::sleep(Duration::from_secs(4)).await;
    node.signal("CONT").await;
    cluster.inject_fault(&node, "one/0", "none").await;

    let rest = stream.read_to_end().await;
    assert!(rest.done && rest.error.is_none(), "{rest:?}");
    assert_eq!(worker_restarts(&node).await, 0);
}
