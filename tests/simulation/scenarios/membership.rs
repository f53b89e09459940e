//! Detection and recovery times of whole nodes, and serving while the network fails.

use std::time::Duration;

use futures::future::{join, join_all};
use starling::admin::{AdminMessage, NodeRow};
use tokio::time::{Instant, sleep};

use super::client::chat_request;
use super::harness::{Cluster, MODEL, Node, WAIT_TIMEOUT, simulate, wait_until};

const GATEWAY_ARGS: &[&str] = &["--role", "router,gateway"];
/// Long enough for the failure detector to settle.
const FAULT_DURATION: Duration = Duration::from_secs(20);
/// Stale gossip and overdue timers would undo a convergence within this time.
const STABLE_PERIOD: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Starts `count` nodes. The first and those in `gateways` are gateways, and the others workers.
async fn start_nodes(cluster: &Cluster, count: usize, gateways: &[usize]) -> Vec<Node> {
    let first = cluster.up("n0", GATEWAY_ARGS).await;
    let others = join_all((1..count).map(async |index| {
        let args = if gateways.contains(&index) {
            GATEWAY_ARGS
        } else {
            &[]
        };
        cluster
            .join(&format!("n{index}"), &[&first.address], args)
            .await
    }))
    .await;

    let nodes = Vec::from_iter([first].into_iter().chain(others));
    assert_converges(&Vec::from_iter(&nodes), 10).await;
    nodes
}

async fn members(node: &Node) -> Vec<NodeRow> {
    node.admin(AdminMessage::Nodes).await
}

/// Returns whether each of `nodes` lists exactly these nodes, all alive.
async fn is_converged(nodes: &[&Node]) -> bool {
    let is_expected =
        |row: &NodeRow| row.state == "alive" && nodes.iter().any(|node| node.name == row.name);
    let views = join_all(nodes.iter().map(|node| members(node))).await;
    for (node, rows) in nodes.iter().zip(&views) {
        let states = Vec::from_iter(rows.iter().map(|row| (&row.name, &row.state)));
        tracing::debug!(node = %node.name, ?states, "member list");
    }
    views
        .iter()
        .all(|rows| rows.len() == nodes.len() && rows.iter().all(is_expected))
}

async fn assert_within(description: &str, target_secs: u64, condition: impl AsyncFnMut() -> bool) {
    let target = Duration::from_secs(target_secs);
    let elapsed = wait_until(description, target, condition).await;
    assert!(elapsed <= target, "{description} after {elapsed:?}");
}

/// Asserts that membership converges in time, and stays so.
async fn assert_converges(nodes: &[&Node], target_secs: u64) {
    assert_within("membership converges", target_secs, async || {
        is_converged(nodes).await
    })
    .await;

    let since = Instant::now();
    while since.elapsed() < STABLE_PERIOD {
        sleep(POLL_INTERVAL).await;
        assert!(is_converged(nodes).await, "membership diverged again");
    }
}

/// Runs `disturbance`, during which none of `healthy` may lose another from its member list.
async fn without_false_positives(healthy: &[&Node], disturbance: impl Future<Output = ()>) {
    let watch = async |observer: &Node| {
        loop {
            let rows = members(observer).await;
            for node in healthy {
                let is_listed = rows.iter().any(|row| row.name == node.name);
                assert!(is_listed, "{} lost {}", observer.name, node.name);
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = Box::pin(disturbance) => {}
        _ = join_all(healthy.iter().map(|node| watch(node))) => unreachable!("watches never end"),
    }
}

/// Sends requests for the length of a fault, all of which must succeed.
async fn assert_serves(gateway: &Node) {
    let send = async || {
        let request = chat_request(MODEL, &rand::random::<u64>().to_string(), 4);
        let (status, body) = gateway.chat(&request).await;
        assert_eq!(status, 200, "{}: {body}", gateway.name);
    };
    let started = Instant::now();

    // A burst reaches every worker before the fault is detected.
    join_all((0..20).map(|_| send())).await;
    while started.elapsed() < FAULT_DURATION {
        sleep(POLL_INTERVAL).await;
        send().await;
    }
}

#[test]
fn killed_node_is_detected_within_five_seconds() {
    simulate(async |cluster| {
        let mut nodes = start_nodes(&cluster, 5, &[]).await;

        nodes.remove(3).kill().await;

        assert_converges(&Vec::from_iter(&nodes), 5).await;
    });
}

#[test]
fn frozen_node_rejoins_within_five_seconds_and_harms_no_other() {
    simulate(async |cluster| {
        let nodes = start_nodes(&cluster, 5, &[]).await;
        let all = Vec::from_iter(&nodes);
        let (frozen, healthy) = all.split_last().unwrap();

        without_false_positives(healthy, async {
            frozen.freeze();
            sleep(FAULT_DURATION).await;
            assert!(is_converged(healthy).await);

            frozen.resume();
            assert_converges(&all, 5).await;
        })
        .await;
    });
}

#[test]
fn congestion_fails_no_request_and_does_not_hide_a_killed_node() {
    simulate(async |cluster| {
        let nodes = start_nodes(&cluster, 8, &[]).await;
        let all = Vec::from_iter(&nodes);
        let (victim, survivors) = all.split_last().unwrap();

        let congestion = all
            .iter()
            .map(|node| node.machine.congest(10 * FAULT_DURATION));
        let exercise = async {
            without_false_positives(&all, assert_serves(all[0])).await;

            victim.kill().await;
            let is_detected = async || {
                let views = join_all(survivors.iter().map(|node| members(node))).await;
                views.concat().iter().all(|row| row.name != victim.name)
            };
            assert_within("the killed node is down", 6, is_detected).await;
        };
        tokio::select! {
            () = Box::pin(exercise) => {}
            _ = join_all(congestion) => panic!("the congestion ended too early"),
        }
    });
}

#[test]
fn both_sides_of_a_partition_serve_and_merge_within_fifteen_seconds() {
    simulate(async |cluster| {
        let nodes = start_nodes(&cluster, 6, &[3]).await;
        let all = Vec::from_iter(&nodes);
        let (left, right) = all.split_at(3);

        cluster.partition(left, right);
        join(assert_serves(left[0]), assert_serves(right[0])).await;
        assert!(is_converged(left).await && is_converged(right).await);

        cluster.heal(left, right);
        assert_converges(&all, 15).await;
    });
}

#[test]
fn isolated_gateway_is_unhealthy_within_ten_seconds_and_rejoins_within_fifteen() {
    simulate(async |cluster| {
        let router = cluster.up("router", &["--role", "router"]).await;
        let seeds = [router.address.as_str()];
        let worker = cluster.join("worker", &seeds, &[]).await;
        let gateway = cluster
            .join("gateway", &seeds, &["--role", "gateway"])
            .await;
        let all = [&gateway, &router, &worker];
        let (isolated, others) = all.split_at(1);
        let health = async || gateway.get("/health").send().await.status;
        assert_converges(&all, 10).await;
        assert_eq!(health().await, 200);

        cluster.partition(isolated, others);
        assert_within("the gateway is alone and unhealthy", 10, async || {
            is_converged(isolated).await && health().await == 503
        })
        .await;
        assert_converges(others, 10).await;

        cluster.heal(isolated, others);
        assert_converges(&all, 15).await;
        assert_eq!(health().await, 200);
    });
}

/// Drops all outbound or all inbound traffic of one node in ten.
async fn run_one_way_partition(cluster: Cluster, blocks_outbound: bool) {
    let nodes = start_nodes(&cluster, 10, &[]).await;
    let all = Vec::from_iter(&nodes);
    let (victim, healthy) = all.split_last().unwrap();
    let directions = Vec::from_iter(healthy.iter().map(|other| {
        if blocks_outbound {
            (victim.machine.ip, other.machine.ip)
        } else {
            (other.machine.ip, victim.machine.ip)
        }
    }));

    without_false_positives(healthy, async {
        cluster.network.begin_cut(&directions);
        assert_serves(all[0]).await;

        cluster.network.end_cut(&directions);
        assert_converges(&all, 15).await;
    })
    .await;
}

#[test]
fn outbound_partition_fails_no_request_and_harms_no_other_node() {
    simulate(async |cluster| run_one_way_partition(cluster, true).await);
}

#[test]
fn inbound_partition_fails_no_request_and_harms_no_other_node() {
    simulate(async |cluster| run_one_way_partition(cluster, false).await);
}

#[test]
fn restarted_node_rejoins_within_three_seconds() {
    simulate(async |cluster| {
        let mut nodes = start_nodes(&cluster, 3, &[]).await;
        let mut node = nodes.pop().unwrap();
        let others = Vec::from_iter(&nodes);

        for (incarnation, exit) in (2..).zip(["killed", "marked down", "left"]) {
            if exit == "left" {
                node.terminate();
                node.exited().await;
                assert_converges(&others, 1).await;
            } else {
                node.kill().await;
            }
            if exit == "marked down" {
                assert_converges(&others, 5).await;
            }

            node = cluster.launch("n2", &[&others[0].address], &[]).await;
            let is_back = |row: &NodeRow| {
                row.name == "n2" && row.state == "alive" && row.incarnation == incarnation
            };
            assert_within(&format!("a node that was {exit} rejoins"), 3, async || {
                let views = join_all(others.iter().map(|other| members(other))).await;
                views.iter().all(|rows| rows.iter().any(is_back))
            })
            .await;

            node.ready().await;
            assert_converges(&[others[0], others[1], &node], 1).await;
        }
    });
}

#[test]
fn node_rejoins_from_a_new_address_within_five_seconds() {
    simulate(async |cluster| {
        let mut nodes = start_nodes(&cluster, 3, &[]).await;
        let mut node = nodes.pop().unwrap();
        let data_dir = cluster.path().join("n2").display().to_string();
        let args = ["--name", "n2", "--data-dir", &data_dir];

        for (machine, exit) in [("second", "killed"), ("third", "left"), ("n2", "killed")] {
            if exit == "left" {
                node.terminate();
                node.exited().await;
            } else {
                node.kill().await;
            }

            node = cluster.launch(machine, &[&nodes[0].address], &args).await;
            let is_back = |row: &NodeRow| {
                row.name == "n2" && row.state == "alive" && row.address == node.address
            };
            assert_within(&format!("n2 rejoins from {machine}"), 5, async || {
                let views = join_all(nodes.iter().map(members)).await;
                views.iter().all(|rows| rows.iter().any(is_back))
            })
            .await;

            node.ready().await;
            assert_converges(&[&nodes[0], &nodes[1], &node], 1).await;
        }
    });
}

#[test]
fn new_name_at_an_old_address_replaces_the_old_member_within_five_seconds() {
    simulate(async |cluster| {
        let nodes = start_nodes(&cluster, 3, &[]).await;
        let data_dir = cluster.path().join("other").display().to_string();
        let args = ["--name", "other", "--data-dir", &data_dir];

        nodes[2].kill().await;
        let renamed = cluster.join("n2", &[&nodes[0].address], &args).await;

        assert_converges(&[&nodes[0], &nodes[1], &renamed], 5).await;
    });
}

#[test]
fn membership_converges_within_fifteen_seconds_of_a_name_conflict() {
    simulate(async |cluster| {
        let gateways = start_nodes(&cluster, 2, &[1]).await;
        let left = cluster.join("left", &[&gateways[0].address], &[]).await;
        let right = cluster.join("right", &[&gateways[1].address], &[]).await;
        let sides = [[&gateways[0], &left], [&gateways[1], &right]];
        cluster.partition(&sides[0], &sides[1]);
        join(left.kill(), right.kill()).await;

        let rivals = join_all(sides.iter().map(async |[gateway, old]| {
            let args = ["--name", "worker"];
            let rival = cluster.join(&old.name, &[&gateway.address], &args).await;
            rival.allow_failure();
            assert_converges(&[gateway, &rival], 15).await;
            rival
        }))
        .await;

        cluster.heal(&sides[0], &sides[1]);
        let has_exited = |node: &Node| node.process.has_exited();
        let one_exits = async || rivals.iter().any(has_exited);
        wait_until("one of the nodes exits", WAIT_TIMEOUT, one_exits).await;

        let survivor = rivals.iter().find(|node| !has_exited(node)).unwrap();
        assert_converges(&[&gateways[0], &gateways[1], survivor], 15).await;
    });
}

#[test]
fn node_joins_within_three_seconds_of_a_late_seed() {
    simulate(async |cluster| {
        let absent = cluster.up("seed", GATEWAY_ARGS).await;
        absent.kill().await;
        let early = cluster.launch("early", &[&absent.address], &[]).await;
        sleep(FAULT_DURATION).await;

        let seed = cluster.up("seed", GATEWAY_ARGS).await;

        assert_converges(&[&early, &seed], 3).await;
    });
}

#[test]
fn ten_nodes_converge_within_ten_seconds_of_a_simultaneous_restart() {
    simulate(async |cluster| {
        let nodes = start_nodes(&cluster, 10, &[1, 2]).await;
        join_all(nodes.iter().map(Node::kill)).await;

        // There is no bootstrap node: the seeds also join through the seeds.
        let seeds = Vec::from_iter(nodes[..3].iter().map(|node| node.address.as_str()));
        let restarted = join_all(nodes.iter().enumerate().map(|(index, node)| {
            let args = if index < seeds.len() {
                GATEWAY_ARGS
            } else {
                &[]
            };
            cluster.join(&node.name, &seeds, args)
        }))
        .await;

        assert_converges(&Vec::from_iter(&restarted), 10).await;
        for gateway in &restarted[..3] {
            wait_until("every worker is listed", WAIT_TIMEOUT, async || {
                let counts = nodes[3..]
                    .iter()
                    .map(|node| gateway.serving_workers(&node.name));
                join_all(counts).await.iter().all(|count| *count == 1)
            })
            .await;
        }
    });
}
