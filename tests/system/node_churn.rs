//! Node churn: graceful shutdown, data loss, freezes and mismatched cluster keys.

use std::time::{Duration, Instant};

use crate::probes::wait_for_status;
use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, chat_request, fixed_length_request, wait_until,
};
use crate::support::network::measurements::check_duration;
use crate::support::ports::free_address;

/// A worker with an HTTP server, for its metrics.
async fn start_worker(cluster: &Cluster, name: &str, seed: &Node) -> Node {
    let node = cluster
        .join(name, &[&seed.address], &["--http", "127.0.0.1:0"])
        .await;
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
    let other = start_worker(&cluster, "w1", &second).await;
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
        Duration::from_secs(20),
        rejoined,
    )
    .await;
    eprintln!("rejoined {elapsed:?} after ready");
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_drains_on_sigterm() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;
    let mut w1 = start_worker(&cluster, "w1", &gateway).await;
    let w2 = start_worker(&cluster, "w2", &gateway).await;

    let mut streams = Vec::new();
    for n in 0..6 {
        let mut events = gateway
            .stream(&fixed_length_request(
                &w1.model,
                &format!("{n}: a long story"),
                700,
            ))
            .await;
        events.first_text().await;
        streams.push(events);
    }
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
    let outputs = futures::future::join_all(streams.into_iter().map(|events| events.read_to_end()));
    let (code, (), outputs) = tokio::join!(shutdown, new_requests, outputs);

    assert_eq!(code, Some(0));
    assert!(
        outputs
            .iter()
            .all(|output| output.error.is_none() && output.done && output.finish_reason.is_some()),
        "{outputs:?}"
    );

    let removed = async || member_state(&cluster, "w1", &gateway).await.is_none();
    let elapsed = wait_until("the worker leaves the member list", WAIT_TIMEOUT, removed).await;
    check_duration("graceful leave", elapsed, 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_drains_on_sigterm() {
    let cluster = Cluster::new().await;
    let flags = ["--role", "router,gateway", "--drain-delay-secs", "5"];
    let mut gateway = cluster.up("gw", &flags).await;
    let w1 = start_worker(&cluster, "w1", &gateway).await;

    let mut streams = Vec::new();
    for n in 0..10 {
        let mut events = gateway
            .stream(&fixed_length_request(
                &w1.model,
                &format!("{n}: a story"),
                400,
            ))
            .await;
        events.first_text().await;
        streams.push(events);
    }

    gateway.signal("TERM").await;
    let late = async {
        wait_for_status(&gateway, "/ready", 503).await;
        gateway.chat(&chat_request(&w1.model, "late", 2)).await
    };
    let outputs = futures::future::join_all(streams.into_iter().map(|events| events.read_to_end()));
    let ((status, body), outputs) = tokio::join!(late, outputs);

    assert_eq!(status, 200, "{body}");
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
async fn actor_listing_reports_frozen_member_as_missing() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;
    let w1 = start_worker(&cluster, "w1", &gateway).await;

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

    w1.signal("STOP").await;
    let sent_at = Instant::now();
    let listing = cluster.inspect("actors", &gateway).await;
    let elapsed = sent_at.elapsed();
    w1.signal("CONT").await;
    check_duration("actor listing with a frozen member", elapsed, 5.0);
    assert_eq!(listing["missing"][0]["node"], "w1", "{listing}");
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_router_fails_no_request() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--role", "gateway"]).await;
    let routers = [
        cluster
            .join("r1", &[&gateway.address], &["--role", "router"])
            .await,
        cluster
            .join("r2", &[&gateway.address], &["--role", "router"])
            .await,
    ];
    let w1 = start_worker(&cluster, "w1", &gateway).await;

    for router in &routers {
        router.signal("STOP").await;
        for n in 0..4 {
            let sent_at = Instant::now();
            let (status, body) = gateway
                .chat(&chat_request(
                    &w1.model,
                    &format!("{n} {} is frozen", router.name),
                    2,
                ))
                .await;
            assert_eq!(status, 200, "{body}");
            check_duration("request with a frozen router", sent_at.elapsed(), 5.0);
        }

        router.signal("CONT").await;
        let rejoined = async || {
            member_state(&cluster, &router.name, &gateway)
                .await
                .is_some_and(|(state, _)| state == "alive")
        };
        wait_until("the router is back", WAIT_TIMEOUT, rejoined).await;
    }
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
    let outsider = cluster
        .launch("stranger", &["join", &node.address], &args)
        .ready()
        .await;

    let mismatch_logged = async || {
        outsider.log_tail().contains("no seed responds")
            && node.log_tail().contains("another cluster key")
    };
    wait_until(
        "both nodes log the failed join",
        Duration::from_secs(15),
        mismatch_logged,
    )
    .await;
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
        let mut nodes = futures::future::join_all(starts).await;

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
