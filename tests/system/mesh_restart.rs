//! Node restarts: at the same or a new address, before the seed, and all at once.

use std::time::Duration;

use crate::support::harness::{Node, WAIT_TIMEOUT, chat_request, wait_until};
use crate::support::network::cluster::NetworkCluster;
use crate::support::network::measurements::record_duration;
use crate::support::network::observer::{wait_until_ok, wait_until_stable};

const GATEWAY_ARGS: &[&str] = &["--role", "router,gateway"];
const STABLE_PERIOD: Duration = Duration::from_secs(2);

/// Starts a seed and two workers and waits for membership to converge.
async fn start_nodes(net: &NetworkCluster) -> [Node; 3] {
    let nodes = [
        net.start(0, "seed", &[], GATEWAY_ARGS).await,
        net.start(1, "w1", &[0], &[]).await,
        net.start(2, "w2", &[0], &[]).await,
    ];
    let all: Vec<&Node> = nodes.iter().collect();
    wait_until_ok("membership converges", WAIT_TIMEOUT, || {
        net.observer.check_membership(&all, &["seed", "w1", "w2"])
    })
    .await;
    nodes
}

/// Checks that all `nodes` see `name` alive at `address`, with a boot counter above
/// `old_incarnation`.
async fn check_rejoined(
    net: &NetworkCluster,
    nodes: &[&Node],
    name: &str,
    address: &str,
    old_incarnation: u64,
) -> Result<(), String> {
    for node in nodes {
        let rows = net
            .observer
            .nodes(node)
            .await
            .ok_or(format!("{} does not respond", node.name))?;
        let found: Vec<_> = rows.iter().filter(|row| row.name == name).collect();
        let [row] = found[..] else {
            return Err(format!("{} lists {found:?}", node.name));
        };
        if row.state != "alive" || row.address != address || row.incarnation <= old_incarnation {
            return Err(format!("{} sees {row:?}", node.name));
        }
    }
    Ok(())
}

async fn terminate(node: &mut Node) {
    node.signal("TERM").await;
    let exit_status = tokio::time::timeout(WAIT_TIMEOUT, node.child.wait())
        .await
        .expect("the process should exit")
        .unwrap();
    assert_eq!(exit_status.code(), Some(0), "{}", node.log_tail());
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_node_rejoins() {
    let net = NetworkCluster::new(3).await;
    let [seed, mut w1, w2] = start_nodes(&net).await;

    w1.child.kill().await.unwrap();
    let restarted = net.launch(1, "w1", &[0], &[]);
    let observers = [&seed, &w2];
    let address = net.host(1).mesh_address();
    let rejoin_time = wait_until_stable("the node rejoins", WAIT_TIMEOUT, STABLE_PERIOD, || {
        check_rejoined(&net, &observers, "w1", &address, 1)
    })
    .await;
    record_duration(
        "rejoin after a kill and immediate restart",
        rejoin_time,
        3.0,
    );

    let restarted = restarted.ready().await;
    wait_until_ok("membership converges", WAIT_TIMEOUT, async || {
        net.observer
            .check_membership(&[&seed, &restarted, &w2], &["seed", "w1", "w2"])
            .await
    })
    .await;
    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_marked_down_rejoins() {
    let net = NetworkCluster::new(3).await;
    let [seed, mut w1, w2] = start_nodes(&net).await;
    w1.child.kill().await.unwrap();
    let observers = [&seed, &w2];
    let address = net.host(1).mesh_address();
    wait_until_ok("the killed node is marked down", WAIT_TIMEOUT, || {
        net.observer.check_membership(&observers, &["seed", "w2"])
    })
    .await;
    let restarted = net.launch(1, "w1", &[0], &[]);
    let rejoin_time = wait_until_stable("the node rejoins", WAIT_TIMEOUT, STABLE_PERIOD, || {
        check_rejoined(&net, &observers, "w1", &address, 1)
    })
    .await;
    record_duration("rejoin after being marked down", rejoin_time, 3.0);
    restarted.ready().await;
    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_started_before_its_seed_joins_once_the_seed_is_up() {
    let net = NetworkCluster::new(2).await;
    let early = net.launch(1, "early", &[0], &[]);
    // Let the join backoff reach its maximum.
    tokio::time::sleep(crate::support::network::measurements::fault_duration(6, 60)).await;
    let seed = net.start(0, "seed", &[], GATEWAY_ARGS).await;
    let all = [&seed];
    let join_time = wait_until_stable(
        "the node joins its seed",
        WAIT_TIMEOUT,
        STABLE_PERIOD,
        || net.observer.check_membership(&all, &["early", "seed"]),
    )
    .await;
    record_duration("join after a late seed is ready", join_time, 3.0);

    let early = early.ready().await;
    let joined = net
        .observer
        .check_membership(&[&early], &["early", "seed"])
        .await;
    assert_eq!(joined, Ok(()));
    let is_serving = async || seed.chat(&chat_request(&early.model, "hello", 4)).await.0 == 200;
    wait_until("the worker is serving", WAIT_TIMEOUT, is_serving).await;
    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_rejoins_from_a_new_address() {
    let net = NetworkCluster::new(4).await;
    let [seed, mut w1, w2] = start_nodes(&net).await;
    let observers = [&seed, &w2];

    w1.child.kill().await.unwrap();
    let new_port_address = format!("{}:7777", net.host(1).ip);
    let launched = net.launch(1, "w1", &[0], &["--bind", &new_port_address]);
    let rejoin_time = wait_until_stable(
        "the node rejoins on a new port",
        WAIT_TIMEOUT,
        STABLE_PERIOD,
        || check_rejoined(&net, &observers, "w1", &new_port_address, 1),
    )
    .await;
    record_duration("rejoin on a new port after a kill", rejoin_time, 5.0);
    let mut w1 = launched.ready().await;

    terminate(&mut w1).await;
    let new_host_address = net.host(3).mesh_address();
    let launched = net.launch(3, "w1", &[0], &[]);
    let rejoin_time = wait_until_stable(
        "the node rejoins on a new host",
        WAIT_TIMEOUT,
        STABLE_PERIOD,
        || check_rejoined(&net, &observers, "w1", &new_host_address, 2),
    )
    .await;
    record_duration(
        "rejoin on a new host after a graceful leave",
        rejoin_time,
        5.0,
    );
    let mut w1 = launched.ready().await;

    w1.child.kill().await.unwrap();
    let original_address = net.host(1).mesh_address();
    let launched = net.launch(1, "w1", &[0], &[]);
    let rejoin_time = wait_until_stable(
        "the node rejoins on the original host",
        WAIT_TIMEOUT,
        STABLE_PERIOD,
        || check_rejoined(&net, &observers, "w1", &original_address, 3),
    )
    .await;
    record_duration("rejoin on the original host after a kill", rejoin_time, 5.0);
    let w1 = launched.ready().await;

    wait_until_ok("membership converges", WAIT_TIMEOUT, async || {
        net.observer
            .check_membership(&[&seed, &w1, &w2], &["seed", "w1", "w2"])
            .await
    })
    .await;
    let is_serving = async || seed.chat(&chat_request(&w1.model, "hello", 4)).await.0 == 200;
    wait_until("the worker is serving", WAIT_TIMEOUT, is_serving).await;
    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn new_name_at_an_old_address_replaces_the_old_member() {
    let net = NetworkCluster::new(3).await;
    let [seed, mut w1, w2] = start_nodes(&net).await;
    w1.child.kill().await.unwrap();
    let renamed = net.start(1, "other", &[0], &[]).await;
    let all = [&seed, &renamed, &w2];
    let names = ["other", "seed", "w2"];
    let elapsed = wait_until_stable(
        "the new member replaces the old one",
        WAIT_TIMEOUT,
        STABLE_PERIOD,
        || net.observer.check_membership(&all, &names),
    )
    .await;
    record_duration("replacement of a member at the same address", elapsed, 5.0);
    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_rejoins_after_graceful_leave() {
    let net = NetworkCluster::new(3).await;
    let [seed, mut w1, w2] = start_nodes(&net).await;
    for old_incarnation in 1..4 {
        terminate(&mut w1).await;
        let observers = [&seed, &w2];
        let address = net.host(1).mesh_address();
        let launched = net.launch(1, "w1", &[0], &[]);
        let stable_period = Duration::from_secs(1);
        let rejoin_time =
            wait_until_stable("the node rejoins", WAIT_TIMEOUT, stable_period, || {
                check_rejoined(&net, &observers, "w1", &address, old_incarnation)
            })
            .await;
        record_duration("rejoin after a graceful leave", rejoin_time, 3.0);
        w1 = launched.ready().await;
    }
    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "benchmark; run `bench/run.py network-faults`"]
async fn benchmark_simultaneous_restart_of_twenty_nodes() {
    const COUNT: usize = 20;

    let net = NetworkCluster::new(COUNT).await;
    let names: Vec<String> = (0..COUNT).map(|n| format!("n{n:02}")).collect();

    // There is no bootstrap node: all nodes, including the seeds, join through the same three
    // seeds.
    let start = |host: usize| {
        let role: &[&str] = if host < 3 {
            GATEWAY_ARGS
        } else {
            &["--role", "worker"]
        };
        net.launch(host, &names[host], &[0, 1, 2], role)
    };
    let all_ready = async || {
        let launched: Vec<_> = (0..COUNT).map(start).collect();
        futures::future::join_all(launched.into_iter().map(|launched| launched.ready())).await
    };
    let expected: Vec<&str> = names.iter().map(String::as_str).collect();

    let mut nodes = all_ready().await;
    let all: Vec<&Node> = nodes.iter().collect();
    let elapsed = wait_until_stable("membership converges", WAIT_TIMEOUT, STABLE_PERIOD, || {
        net.observer.check_membership(&all, &expected)
    })
    .await;
    record_duration(
        "convergence of 20 nodes after a simultaneous start",
        elapsed,
        10.0,
    );

    for node in &mut nodes {
        node.child.start_kill().unwrap();
    }
    for node in &mut nodes {
        node.child.wait().await.unwrap();
    }

    let nodes = all_ready().await;
    let all: Vec<&Node> = nodes.iter().collect();
    let elapsed = wait_until_stable(
        "membership converges after the restart",
        WAIT_TIMEOUT,
        STABLE_PERIOD,
        || net.observer.check_membership(&all, &expected),
    )
    .await;
    record_duration(
        "convergence of 20 nodes after a simultaneous restart",
        elapsed,
        10.0,
    );

    wait_until_ok("the directory converges", WAIT_TIMEOUT, || {
        net.observer.check_instances(&all, COUNT - 3 + 15)
    })
    .await;
    net.finish();
}
