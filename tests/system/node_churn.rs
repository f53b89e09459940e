//! Node churn: graceful shutdown, data loss and mismatched cluster keys.

use futures::future::join_all;

use crate::support::harness::{
    Cluster, HOLD_REQUESTS, NO_MECHANISMS, Node, SseStream, WAIT_TIMEOUT, chat_request,
    held_request, wait_until,
};
use crate::support::ports::free_address;

/// A worker with an HTTP server, for its metrics.
async fn start_worker(cluster: &Cluster, name: &str, seed: &Node, args: &[&str]) -> Node {
    let args = [&["--http", "127.0.0.1:0"], args].concat();
    let node = cluster.join(name, &[&seed.address], &args).await;
    wait_until("the worker is serving", WAIT_TIMEOUT, async || {
        cluster.serving_workers(name, seed).await == 1
    })
    .await;
    node
}

/// Returns the membership state and incarnation (boot counter) of node `name`, as seen by
/// `observer`.
async fn member_state(cluster: &Cluster, name: &str, observer: &Node) -> Option<(String, u64)> {
    let rows = cluster.inspect("nodes", observer).await;
    let row = rows
        .as_array()?
        .iter()
        .find(|row| row["name"] == name)?
        .clone();
    Some((
        row["state"].as_str()?.to_owned(),
        row["incarnation"].as_u64()?,
    ))
}

/// Opens streams that a worker with [`HOLD_REQUESTS`] has begun and cannot finish.
async fn open_held_streams(gateway: &Node, model: &str, count: usize) -> Vec<SseStream> {
    join_all((0..count).map(async |n| {
        let mut events = gateway
            .stream(&held_request(model, &format!("{n}: a story")))
            .await;
        events.first_text().await;
        events
    }))
    .await
}

async fn terminate(node: &mut Node) -> Option<i32> {
    node.signal("TERM").await;
    tokio::time::timeout(WAIT_TIMEOUT, node.child.wait())
        .await
        .expect("the process should exit")
        .unwrap()
        .code()
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_node_rejoins_with_higher_incarnation_after_data_loss() {
    let cluster = Cluster::new().await;
    let address = free_address().to_string();
    let args = ["up", "--bind", &address, "--http", "127.0.0.1:0"];
    let mut first = cluster
        .launch("first", &args, &["--role", "router"])
        .ready()
        .await;

    first.child.kill().await.unwrap();
    let mut second = cluster
        .launch("first", &args, &["--role", "router"])
        .ready()
        .await;
    let other = start_worker(&cluster, "w1", &second, &[]).await;
    assert_eq!(
        member_state(&cluster, "first", &other)
            .await
            .map(|(_, incarnation)| incarnation),
        Some(2)
    );

    second.child.kill().await.unwrap();
    let down = async || member_state(&cluster, "first", &other).await.is_none();
    wait_until("the first node is down", WAIT_TIMEOUT, down).await;

    // Deleting the data directory resets the node's incarnation (boot counter) to 1, below the
    // value its peer remembers. The node has no seeds, so it learns this only when the peer
    // contacts it.
    std::fs::remove_dir_all(cluster.data_dir("first")).unwrap();
    let third = cluster
        .launch("first", &args, &["--role", "router"])
        .ready()
        .await;

    let rejoined = async || {
        let incarnation = member_state(&cluster, "first", &other)
            .await
            .map(|(_, incarnation)| incarnation);
        incarnation > Some(2) && member_state(&cluster, "w1", &third).await.is_some()
    };
    let elapsed = wait_until(
        "the node rejoins with a higher incarnation",
        WAIT_TIMEOUT,
        rejoined,
    )
    .await;
    eprintln!("rejoined {elapsed:?} after ready");
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_drains_on_sigterm() {
    let cluster = Cluster::new().await;
    let gateway = cluster
        .up("gw", &["--role", "router,gateway", NO_MECHANISMS])
        .await;
    let mut w1 = start_worker(&cluster, "w1", &gateway, &[HOLD_REQUESTS]).await;
    let streams = open_held_streams(&gateway, &w1.model, 6).await;
    let w2 = start_worker(&cluster, "w2", &gateway, &[]).await;
    assert!(w1.metric("starling_worker_sequences_running", "").await > 0.0);

    let shutdown = terminate(&mut w1);
    let new_requests = async {
        wait_until(
            "the worker stops admitting requests",
            WAIT_TIMEOUT,
            async || cluster.serving_workers("w1", &gateway).await == 0,
        )
        .await;
        for n in 0..5 {
            let (status, body) = gateway
                .chat(&chat_request(&w2.model, &format!("{n}: meanwhile"), 2))
                .await;
            assert_eq!(status, 200, "{body}");
        }
    };
    let outputs = join_all(streams.into_iter().map(|events| events.read_to_end()));
    let (code, (), outputs) = tokio::join!(shutdown, new_requests, outputs);

    assert_eq!(code, Some(0));
    assert!(
        outputs
            .iter()
            .all(|output| output.error.is_none() && output.done && output.finish_reason.is_some()),
        "{outputs:?}"
    );

    let removed = async || member_state(&cluster, "w1", &gateway).await.is_none();
    wait_until("the worker leaves the member list", WAIT_TIMEOUT, removed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_drains_on_sigterm() {
    let cluster = Cluster::new().await;
    let mut gateway = cluster.up("gw", &["--role", "router,gateway"]).await;
    let w1 = start_worker(&cluster, "w1", &gateway, &[HOLD_REQUESTS]).await;
    let streams = open_held_streams(&gateway, &w1.model, 10).await;

    gateway.signal("TERM").await;
    gateway.wait_for_log("shutting down gracefully").await;
    cluster.inject_fault(&w1, "w1/0", "none").await;

    let outputs = join_all(streams.into_iter().map(SseStream::read_to_end)).await;
    assert!(
        outputs
            .iter()
            .all(|output| output.error.is_none() && output.done),
        "{outputs:?}"
    );
    assert_eq!(
        tokio::time::timeout(WAIT_TIMEOUT, gateway.child.wait())
            .await
            .unwrap()
            .unwrap()
            .code(),
        Some(0)
    );

    let idle = async || w1.metric("starling_worker_sequences_running", "").await == 0.0;
    wait_until("the worker is idle", WAIT_TIMEOUT, idle).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn actor_listing_covers_every_member() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;
    let _w1 = start_worker(&cluster, "w1", &gateway, &[]).await;

    let listing = cluster.inspect("actors", &gateway).await;
    let actor_count = |node: &str| {
        listing["actors"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|row| row["node"] == node)
            .count()
    };
    assert!(actor_count("gw") > 5 && actor_count("w1") > 5, "{listing}");
    assert!(
        gateway.metric("starling_sessions_open", "").await >= 1.0,
        "the query should open a ractor session to the peer"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_key_mismatch_is_rejected_and_logged_on_both_nodes() {
    let cluster = Cluster::new().await;
    let node = cluster.up("one", &["--role", "router"]).await;
    wait_until("the node counts itself", WAIT_TIMEOUT, async || {
        node.metric("starling_gossip_members", "").await == 1.0
    })
    .await;

    let other = cluster.path().join("other.key");
    let keygen = cluster.run(&["keys", "new", other.to_str().unwrap()]).await;
    assert!(keygen.status.success());
    let args = ["--key-file", other.to_str().unwrap()];
    let outsider = cluster.launch("stranger", &["join", &node.address], &args);
    let (_, log) = outsider.try_ready().await.unwrap_err();

    assert!(log.contains("accepts none of this node's keys"), "{log}");
    node.wait_for_log("another cluster key").await;
    assert_eq!(node.metric("starling_gossip_members", "").await, 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_wildcard_bind_is_reachable() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;
    let wildcard_node = cluster
        .join("wild", &[&gateway.address], &["--bind", "0.0.0.0:0"])
        .await;
    assert!(
        !wildcard_node.address.starts_with("0.0.0.0"),
        "{}",
        wildcard_node.address
    );
    wait_until("the worker is serving", WAIT_TIMEOUT, async || {
        cluster.serving_workers("wild", &gateway).await == 1
    })
    .await;
    let (status, body) = gateway
        .chat(&chat_request(&wildcard_node.model, "hello", 2))
        .await;
    assert_eq!(status, 200, "{body}");
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_churn_leaks_no_actors_or_file_descriptors() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;

    let open_files = || {
        std::fs::read_dir(format!("/proc/{}/fd", gateway.pid))
            .unwrap()
            .count()
    };
    let actors = async || {
        let listing = cluster.inspect("actors", &gateway).await;
        let rows = listing["actors"].as_array().unwrap();
        rows.iter()
            .filter(|row| !row["path"].as_str().unwrap().contains("client"))
            .count()
    };

    let files = open_files();
    let before = actors().await;
    for round in 0..6 {
        let names: Vec<String> = (0..4).map(|n| format!("w{round}-{n}")).collect();
        let starts = names
            .iter()
            .map(async |name| cluster.join(name, &[&gateway.address], &[]).await);
        let mut nodes = join_all(starts).await;

        let listed = async || cluster.serving_workers(&names[0], &gateway).await == 1;
        wait_until("a worker is listed", WAIT_TIMEOUT, listed).await;
        let (status, body) = gateway
            .chat(&chat_request(&nodes[0].model, &format!("round {round}"), 2))
            .await;
        assert_eq!(status, 200, "{body}");

        for (n, node) in nodes.iter_mut().enumerate() {
            if n % 2 == 0 {
                assert_eq!(terminate(node).await, Some(0));
            } else {
                node.child.kill().await.unwrap();
            }
        }
    }

    let alone = async || {
        cluster
            .inspect("nodes", &gateway)
            .await
            .as_array()
            .is_some_and(|rows| rows.len() == 1)
    };
    wait_until("all workers leave the member list", WAIT_TIMEOUT, alone).await;
    wait_until(
        "the actor count returns to its baseline",
        WAIT_TIMEOUT,
        async || actors().await == before,
    )
    .await;

    // The CLI's connection may still be closing.
    let closed = async || open_files() <= files + 2;
    wait_until(
        "the file descriptor count returns to its baseline",
        WAIT_TIMEOUT,
        closed,
    )
    .await;
}
