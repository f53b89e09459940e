//! Cluster-level SWIM driver tests on a virtual clock. Failures report their random seed.

mod false_positives;
mod harness;

use harness::*;

use super::*;

#[test]
fn frozen_node_rejoins_within_five_seconds() {
    for (seed, n) in [(11, 10), (12, 30)] {
        let mut cluster = TestCluster::started(seed, 0.0, n);
        cluster.run_until(10 * SECOND, "joined", TestCluster::is_converged);
        cluster.freeze(4);
        cluster.run_until(6 * SECOND, "freeze detected", TestCluster::is_converged);
        cluster.run(24 * SECOND);
        cluster.thaw(4);
        let elapsed = cluster.run_until(5 * SECOND, "thawed node back", TestCluster::is_converged);
        cluster.run(10 * SECOND);
        assert!(
            cluster.is_converged(),
            "seed {seed}: the thawed node must not declare peers down"
        );
        println!("seed {seed}: {n} nodes: back after {elapsed:?}");
    }
}

#[test]
fn isolated_node_rejoins_with_and_without_seeds() {
    for (seed, isolated) in [(21, 2), (22, 0), (23, 5)] {
        let mut cluster = TestCluster::new(seed, 0.0);
        cluster.start("n0", 0, 1, &[]);
        for node in 1..6 {
            cluster.start(&format!("n{node}"), node, 1, &[0]);
        }
        cluster.run_until(10 * SECOND, "joined", TestCluster::is_converged);

        cluster.partitioned.insert(address(isolated));
        cluster.run(60 * SECOND);
        assert!(
            cluster.nodes[isolated].driver.members().is_empty(),
            "seed {seed}: the isolated node must list no peers"
        );

        cluster.partitioned.clear();
        let healed = cluster.run_until(30 * SECOND, "healed", TestCluster::is_converged);
        println!("seed {seed}: node {isolated} back after {healed:?}");
        assert!(
            cluster
                .nodes
                .iter()
                .all(|node| node.name_conflict.is_none()),
            "seed {seed}"
        );
    }
}

#[test]
fn partitioned_halves_merge() {
    let mut cluster = TestCluster::started(25, 0.02, 12);
    cluster.run_until(10 * SECOND, "joined", TestCluster::is_converged);
    cluster.partitioned.extend((0..6).map(address));
    cluster.run(40 * SECOND);
    cluster.partitioned.clear();
    let healed = cluster.run_until(30 * SECOND, "healed", TestCluster::is_converged);
    println!("seed 25: halves merged after {healed:?}");
}

#[test]
fn seeds_may_start_late_and_in_any_order() {
    for seed in 31..34 {
        let mut cluster = TestCluster::new(seed, 0.0);
        for node in [3, 4, 5] {
            cluster.start(&format!("n{node}"), node, 1, &[0, 1]);
        }
        cluster.run(20 * SECOND);
        for node in [1, 0] {
            cluster.start(&format!("n{node}"), node, 1, &[0, 1]);
        }
        cluster.run_until(5 * SECOND, "joined", TestCluster::is_converged);
    }
}

#[test]
fn restart_on_another_port_replaces_old_incarnation() {
    for seed in 41..44 {
        let mut cluster = TestCluster::started(seed, 0.0, 8);
        cluster.run_until(10 * SECOND, "joined", TestCluster::is_converged);
        cluster.nodes[5].running = false;
        cluster.run(Duration::from_millis(300));
        cluster.start("n5", 25, 2, &[0, 1]);
        let replaced = cluster.run_until(3 * SECOND, "restart known", TestCluster::is_converged);
        println!("seed {seed}: new incarnation propagated after {replaced:?}");
        cluster.run(20 * SECOND);
        assert!(
            cluster.is_converged(),
            "seed {seed}: stale updates must not affect the new incarnation"
        );
    }
}

#[test]
fn address_reused_under_new_name_leaves_one_entry() {
    let mut cluster = TestCluster::started(45, 0.0, 6);
    cluster.run_until(10 * SECOND, "joined", TestCluster::is_converged);
    cluster.nodes[5].running = false;
    cluster.start("renamed", 5, 1, &[0]);
    cluster.run_until(6 * SECOND, "old name down", TestCluster::is_converged);
    assert_eq!(listed_incarnation(&cluster.nodes[0], "n5"), None);
    assert_eq!(
        listed_incarnation(&cluster.nodes[0], "renamed"),
        Some(Incarnation(1))
    );
}

#[test]
fn name_conflict_stops_exactly_one_node() {
    for (seed, incarnations) in [(51, (1, 1)), (52, (3, 1)), (53, (1, 3))] {
        let mut cluster = TestCluster::started(seed, 0.0, 6);
        cluster.run_until(10 * SECOND, "joined", TestCluster::is_converged);
        let one = cluster.start("w", 20, incarnations.0, &[0]);
        let two = cluster.start("w", 21, incarnations.1, &[1]);
        cluster.run_until(10 * SECOND, "conflict resolved", |cluster| {
            cluster.nodes[one].name_conflict.is_some() != cluster.nodes[two].name_conflict.is_some()
                && cluster.is_converged()
        });
        cluster.run(20 * SECOND);
        assert!(cluster.is_converged(), "seed {seed}");

        let loser = if incarnations.0 <= incarnations.1 {
            one
        } else {
            two
        };
        let conflict = cluster.nodes[loser]
            .name_conflict
            .clone()
            .expect("name conflict");
        assert!(
            !conflict.down && conflict.owner.is_some(),
            "seed {seed}: {conflict:?}"
        );
    }
}

#[test]
fn lost_boot_counter_conflicts_with_tombstone() {
    let mut cluster = TestCluster::started(55, 0.0, 4);
    cluster.start("w", 20, 7, &[0]);
    cluster.run_until(10 * SECOND, "joined", TestCluster::is_converged);
    cluster.nodes[4].running = false;
    cluster.run_until(6 * SECOND, "down", TestCluster::is_converged);
    let restarted = cluster.start("w", 20, 1, &[0]);
    cluster.run_until(5 * SECOND, "conflict detected", |cluster| {
        cluster.nodes[restarted].name_conflict.is_some()
    });
    let conflict = cluster.nodes[restarted]
        .name_conflict
        .clone()
        .expect("name conflict");
    assert!(
        conflict.down
            && conflict
                .owner
                .is_some_and(|owner| owner.incarnation == Incarnation(7))
    );
}

#[test]
fn leave_propagates_quickly_and_node_can_rejoin() {
    let mut cluster = TestCluster::started(71, 0.0, 8);
    cluster.run_until(10 * SECOND, "joined", TestCluster::is_converged);
    let now = cluster.now;
    cluster.nodes[3].driver.leave(now);
    cluster.apply_effects(3);
    cluster.nodes[3].running = false;
    let elapsed = cluster.run_until(SECOND, "leave propagated", TestCluster::is_converged);
    println!("leave propagated after {elapsed:?}");
    cluster.start("n3", 3, 2, &[0]);
    cluster.run_until(3 * SECOND, "rejoined", TestCluster::is_converged);
}

#[test]
fn leave_reaches_survivors_of_mass_failure() {
    for seed in 73..76 {
        let mut cluster = TestCluster::started(seed, 0.0, 30);
        cluster.run_until(10 * SECOND, "joined", TestCluster::is_converged);
        for dead in &mut cluster.nodes[3..29] {
            dead.running = false;
        }
        let now = cluster.now;
        cluster.nodes[29].driver.leave(now);
        cluster.apply_effects(29);
        cluster.nodes[29].running = false;
        let unknown = |cluster: &TestCluster| {
            (0..3).all(|node| listed_incarnation(&cluster.nodes[node], "n29").is_none())
        };
        cluster.run_until(SECOND / 2, "leave propagated", unknown);
    }
}

#[test]
fn leave_with_mismatched_identity_is_ignored() {
    let mut driver = SwimDriver::new(
        Identity::new(name("me"), address(0), Incarnation(1)),
        1,
        SECOND,
    );
    let current = Identity::new(name("w"), address(9), Incarnation(5)).with_generation(2);
    driver.import(vec![Member::alive(current.clone())], SECOND);

    let others = [
        Identity::new(name("w"), address(9), Incarnation(4)),
        Identity::new(name("w"), address(8), Incarnation(5)),
        current.clone().with_generation(1),
        Identity::new(name("stranger"), address(7), Incarnation(1)),
    ];
    for other in others {
        let payload =
            message::encode_control(&message::ControlMessage::Leave(other)).expect("encodes");
        driver
            .receive(address(9), &payload, SECOND)
            .expect("well formed");
        assert_eq!(driver.members().len(), 1);
    }

    let payload =
        message::encode_control(&message::ControlMessage::Leave(current)).expect("encodes");
    driver
        .receive(address(9), &payload, SECOND)
        .expect("well formed");
    assert!(driver.members().is_empty());
}

#[test]
fn new_node_at_seed_address_is_discovered() {
    for seed in 35..38 {
        let mut cluster = TestCluster::new(seed, 0.0);
        for node in [0, 3, 4, 5] {
            cluster.start(&format!("n{node}"), node, 1, &[0]);
        }
        cluster.run_until(10 * SECOND, "joined", TestCluster::is_converged);
        cluster.nodes[0].running = false;
        cluster.run(20 * SECOND);
        cluster.start("successor", 0, 1, &[]);
        let found = cluster.run_until(6 * SECOND, "found", TestCluster::is_converged);
        println!("seed {seed}: found after {found:?}");
    }
}

#[test]
fn stale_incarnation_does_not_revive_member() {
    let mut driver = SwimDriver::new(
        Identity::new(name("me"), address(0), Incarnation(1)),
        1,
        SECOND,
    );
    let identity = |boot| Identity::new(name("w"), address(9), Incarnation(boot));
    let updates = [
        Member::alive(identity(1)),
        Member::down(identity(1)),
        Member::down(identity(10)),
        Member::alive(identity(2)),
    ];
    for update in updates {
        driver.import(vec![update], SECOND);
    }
    assert!(driver.members().is_empty());
    assert_eq!(driver.name_owner(&name("w")), Some((identity(10), true)));
}

#[test]
fn repeated_rejoins_leave_one_entry() {
    let mut driver = SwimDriver::new(
        Identity::new(name("me"), address(0), Incarnation(1)),
        1,
        SECOND,
    );
    for generation in 0..100 {
        let renewed =
            Identity::new(name("w"), address(9), Incarnation(1)).with_generation(generation);
        driver.import(
            vec![Member::alive(renewed.clone()), Member::down(renewed)],
            SECOND,
        );
    }
    assert_eq!(driver.export().len(), 2, "the member and the node itself");
}

#[test]
fn record_broadcast_reaches_all_nodes_within_two_seconds() {
    let mut cluster = TestCluster::started(81, 0.0, 20);
    cluster.run_until(10 * SECOND, "joined", TestCluster::is_converged);
    cluster.nodes[7].driver.announce_version(42, None);
    let all_received = |cluster: &TestCluster| {
        let received = |node: &Node| {
            node.broadcasts
                .iter()
                .any(|broadcast| broadcast.version == 42)
        };
        cluster.live().all(|(i, node)| i == 7 || received(node))
    };
    let elapsed = cluster.run_until(2 * SECOND, "broadcast propagated", all_received);
    println!("broadcast reached 20 nodes after {elapsed:?}");
}

fn total_rejoins(cluster: &TestCluster) -> u32 {
    cluster
        .nodes
        .iter()
        .map(|node| node.driver.identity().generation)
        .sum()
}

/// Mean bytes per second sent by a node, including encryption overhead and UDP/IP headers.
fn measure_traffic(cluster: &mut TestCluster, time: Duration) -> f64 {
    let packets = cluster.sent;
    let bytes = cluster
        .nodes
        .iter()
        .map(|node| node.bytes_sent)
        .sum::<u64>();
    cluster.run(time);
    let bytes = cluster
        .nodes
        .iter()
        .map(|node| node.bytes_sent)
        .sum::<u64>()
        - bytes;
    let overhead = (crate::security::SEAL_OVERHEAD as u64 + 28) * (cluster.sent - packets);
    (bytes + overhead) as f64 / time.as_secs_f64() / cluster.nodes.len() as f64
}

#[test]
fn join_propagates_within_a_second_in_small_clusters() {
    for (seed, n) in [(1, 3), (2, 10), (3, 10)] {
        let mut cluster = TestCluster::joined(seed, 0.0, n - 1);
        cluster.start("late", 90, 1, &[0]);
        let elapsed = cluster.run_until(SECOND, "join known", TestCluster::is_converged);
        println!("seed {seed}: {n} nodes: join known after {elapsed:?}");
    }
}

#[test]
fn process_and_host_failures_are_detected_in_time() {
    for (seed, n, loss, limit) in [
        (4, 3, 0.0, 4),
        (5, 10, 0.0, 4),
        (6, 10, 0.05, 4),
        (7, 50, 0.0, 5),
        (8, 50, 0.2, 6),
    ] {
        let mut cluster = TestCluster::joined(seed, loss, n);

        cluster.kill(n - 1);
        let killed = cluster.run_until(
            limit * SECOND,
            "process failure detected",
            TestCluster::is_converged,
        );

        cluster.run(5 * SECOND);
        cluster.power_off(n - 2);
        let unplugged = cluster.run_until(
            limit * SECOND,
            "host failure detected",
            TestCluster::is_converged,
        );
        println!("seed {seed}: {n} nodes, loss {loss}: killed {killed:?}, unplugged {unplugged:?}");
        assert_eq!(total_rejoins(&cluster), 0, "seed {seed}");
    }
}

#[test]
fn hundred_nodes_converge_and_detect_failure_at_20_percent_loss() {
    let mut cluster = TestCluster::started(9, 0.2, 100);
    let joined = cluster.run_until(10 * SECOND, "joined", TestCluster::is_converged);
    cluster.run(5 * SECOND);
    cluster.power_off(50);
    let elapsed = cluster.run_until(
        6 * SECOND,
        "host failure detected",
        TestCluster::is_converged,
    );
    println!("seed 9: joined {joined:?}, death known {elapsed:?}");
    assert_eq!(total_rejoins(&cluster), 0);
}

#[test]
fn link_failure_hint_detects_crash_within_a_second() {
    for (seed, n) in [(10, 5), (11, 10)] {
        let mut cluster = TestCluster::joined(seed, 0.0, n);
        cluster.kill(0);
        let now = cluster.now;
        cluster.nodes[1]
            .driver
            .suspect_hint(&name("n0"), Incarnation(1), now);
        cluster.apply_effects(1);
        let elapsed = cluster.run_until(
            SECOND,
            "process failure detected",
            TestCluster::is_converged,
        );
        println!("seed {seed}: {n} nodes: known after {elapsed:?}");

        // Reporting a connection failure for a healthy node, or for the wrong incarnation of it,
        // must not get that node declared down.
        for incarnation in [1, 7] {
            let now = cluster.now;
            cluster.nodes[1]
                .driver
                .suspect_hint(&name("n2"), Incarnation(incarnation), now);
            cluster.apply_effects(1);
        }

        cluster.run(5 * SECOND);
        assert!(cluster.is_converged() && total_rejoins(&cluster) == 0);
    }
}

#[test]
fn mass_failure_is_detected() {
    for (seed, n, dead, limit) in [(12, 16, 8, 8), (13, 30, 27, 12)] {
        for host_up in [true, false] {
            let mut cluster = TestCluster::joined(seed, 0.0, n);
            for node in n - dead..n {
                if host_up {
                    cluster.kill(node)
                } else {
                    cluster.power_off(node)
                }
            }

            let elapsed = cluster.run_until(
                limit * SECOND,
                "all failures detected",
                TestCluster::is_converged,
            );
            println!(
                "seed {seed}: {dead} of {n} failed, host up {host_up}: detected after {elapsed:?}"
            );
            assert_eq!(
                total_rejoins(&cluster),
                0,
                "seed {seed}: no survivor may be declared down"
            );
        }
    }
}

#[test]
fn asymmetric_partition_does_not_affect_healthy_nodes() {
    for (seed, outbound) in [(14, true), (15, false)] {
        let mut cluster = TestCluster::joined(seed, 0.0, 10);
        if outbound {
            cluster.outbound_blocked.insert(address(4))
        } else {
            cluster.inbound_blocked.insert(address(4))
        };

        let others: Vec<usize> = (0..10).filter(|node| *node != 4).collect();
        for _ in 0..300 {
            cluster.run(SECOND);
            for one in &others {
                for other in others.iter().filter(|other| *other != one) {
                    assert!(
                        listed_incarnation(&cluster.nodes[*one], &format!("n{other}")).is_some(),
                        "seed {seed}: {one} lost {other}"
                    );
                }
                assert_eq!(
                    cluster.nodes[*one].driver.identity().generation,
                    0,
                    "seed {seed}: {one} had to rejoin"
                );
            }
        }
        let generation = cluster.nodes[4].driver.identity().generation;
        assert!(
            generation <= 2,
            "seed {seed}: the partitioned node rejoined {generation} times"
        );
        assert!(
            others
                .iter()
                .all(|one| listed_incarnation(&cluster.nodes[*one], "n4").is_none()),
            "seed {seed}"
        );
        cluster.outbound_blocked.clear();
        cluster.inbound_blocked.clear();
        let healed = cluster.run_until(10 * SECOND, "healed", TestCluster::is_converged);
        cluster.run(5 * SECOND);
        assert!(
            cluster.is_converged()
                && others
                    .iter()
                    .all(|one| cluster.nodes[*one].driver.identity().generation == 0)
        );
        println!("seed {seed}, outbound blocked {outbound}: healed after {healed:?}");
    }
}

#[test]
fn frozen_node_keeps_members_and_causes_no_false_positives() {
    for seed in [16, 17] {
        let mut cluster = TestCluster::joined(seed, 0.0, 10);
        cluster.freeze(4);
        cluster.run(60 * SECOND);
        assert_eq!(cluster.nodes[4].driver.member_count(), 9);

        cluster.thaw(4);
        let elapsed = cluster.run_until(
            5 * SECOND,
            "resumed node rejoined",
            TestCluster::is_converged,
        );
        for _ in 0..40 {
            cluster.run(SECOND / 2);
            assert!(cluster.is_converged(), "seed {seed}");
        }

        let frozen_rejoins = cluster.nodes[4].driver.identity().generation;
        assert_eq!(
            total_rejoins(&cluster),
            frozen_rejoins,
            "seed {seed}: only the frozen node may rejoin"
        );
        println!("seed {seed}: back after {elapsed:?}");
    }
}

#[test]
fn one_second_pause_is_tolerated() {
    let mut cluster = TestCluster::joined(18, 0.0, 10);
    for node in [3, 5, 7] {
        cluster.freeze(node);
        cluster.run(Duration::from_millis(1200));
        cluster.thaw(node);
        cluster.run(2 * SECOND);
        assert!(cluster.is_converged());
    }
    assert_eq!(total_rejoins(&cluster), 0);
}

#[test]
fn packet_loss_causes_no_false_positives_or_excess_traffic() {
    for (seed, n, loss, max_bytes) in [
        (61, 20, 0.0, 800.0),
        (62, 20, 0.05, 1000.0),
        (63, 20, 0.2, 1500.0),
        (64, 60, 0.2, 1500.0),
    ] {
        let mut cluster = TestCluster::started(seed, loss, n);
        cluster.run_until(20 * SECOND, "joined", TestCluster::is_converged);
        cluster.run(20 * SECOND);
        let bytes = measure_traffic(&mut cluster, if n > 20 { 20 * SECOND } else { 60 * SECOND });
        println!("seed {seed}: {n} nodes, loss {loss}: {bytes:.0} bytes a second");
        assert!(bytes < max_bytes, "seed {seed}: {bytes} bytes a second");
        assert!(cluster.is_converged());
        assert_eq!(
            total_rejoins(&cluster),
            0,
            "seed {seed}: a healthy node was declared down"
        );
    }
}

#[test]
fn name_conflict_is_reported_to_both_nodes() {
    for seed in [65, 66] {
        let mut cluster = TestCluster::joined(seed, 0.0, 6);
        let first = cluster.start("w", 20, 2, &[0]);
        cluster.run_until(5 * SECOND, "joined", TestCluster::is_converged);
        let second = cluster.start("w", 21, 1, &[1]);
        cluster.run_until(5 * SECOND, "both notified", |cluster| {
            let loser = &cluster.nodes[second];
            loser.name_conflict.is_some()
                && cluster.nodes[first]
                    .duplicates
                    .iter()
                    .any(|duplicate| duplicate == loser.driver.identity())
        });
        cluster.run(5 * SECOND);
        assert!(cluster.is_converged() && cluster.nodes[first].name_conflict.is_none());
    }
}

/// Runs a full sync and returns the bytes transferred and the number of round trips.
fn push_pull(client: &mut SwimDriver, server: &mut SwimDriver) -> (usize, usize) {
    let mut bytes = 0;
    let mut steps = 0;
    let mut next_request = Some(client.start_push_pull());
    while let Some(request) = next_request {
        let response = server
            .serve_push_pull(&request, SECOND)
            .expect("valid request");
        assert!(request.len().max(response.len()) <= MAX_PUSH_PULL_BYTES);
        bytes += request.len() + response.len();
        steps += 1;
        next_request = client
            .on_push_pull_response(&response, SECOND)
            .expect("valid response");
    }
    (bytes, steps)
}

fn driver(port: usize) -> SwimDriver {
    SwimDriver::new(
        Identity::new(name(&format!("n{port}")), address(port), Incarnation(1)),
        port as u64,
        SECOND,
    )
}

fn alive_members(from: usize, to: usize) -> Vec<Member<Identity>> {
    let id = |i| Identity::new(name(&format!("crowd-{i}")), address(i), Incarnation(1));
    (from..to).map(|i| Member::alive(id(i))).collect()
}

#[test]
fn push_pull_merges_both_ways_and_is_cheap_when_in_sync() {
    let mut one = driver(1);
    let mut other = driver(2);
    one.import(alive_members(0, 300), SECOND);
    other.import(alive_members(200, 500), SECOND);
    push_pull(&mut one, &mut other);
    assert_eq!(one.fingerprint(), other.fingerprint());
    assert_eq!((one.member_count(), other.member_count()), (501, 501));
    let (bytes, steps) = push_pull(&mut one, &mut other);
    assert!(
        bytes < 700 && steps == 1,
        "{bytes} bytes in {steps} steps while in sync"
    );
    one.import(alive_members(600, 601), SECOND);
    let (bytes, steps) = push_pull(&mut one, &mut other);
    assert!(
        bytes < 2000 && steps <= 2,
        "{bytes} bytes in {steps} steps for one member"
    );
    assert_eq!(one.fingerprint(), other.fingerprint());
}

#[test]
fn large_push_pull_takes_several_rounds() {
    let mut joiner = driver(1);
    let mut member = driver(2);
    member.import(alive_members(0, 5000), SECOND);
    let (bytes, steps) = push_pull(&mut joiner, &mut member);
    assert!(steps >= 3, "{steps} steps");
    assert_eq!(joiner.fingerprint(), member.fingerprint());
    println!("5000 members in {steps} steps of {bytes} bytes");
}

#[test]
fn push_pull_delivers_down_state_without_recirculating_tombstones() {
    let mut informed = driver(1);
    let mut stale = driver(2);
    let mut fresh = driver(3);
    let dead = Identity::new(name("dead"), address(9), Incarnation(4));
    stale.import(vec![Member::alive(dead.clone())], SECOND);
    informed.import(vec![Member::down(dead.clone())], SECOND);

    push_pull(&mut stale, &mut informed);
    assert_eq!(
        stale.member_status(&name("dead")),
        Some((Incarnation(4), false)),
        "the down report must be confirmed first"
    );

    (1..=5).for_each(|step| stale.tick(SECOND + step * SECOND / 10));
    assert_eq!(
        stale.member_status(&name("dead")),
        Some((Incarnation(4), true))
    );

    for server in [&mut informed, &mut stale] {
        push_pull(&mut fresh, server);
    }
    for other in [&mut informed, &mut stale] {
        push_pull(other, &mut fresh);
    }
    assert!(!fresh.members().contains_key(&name("dead")));

    push_pull(&mut fresh, &mut stale);
    let before = stale.export().len();
    push_pull(&mut stale, &mut fresh);
    assert_eq!(stale.export().len(), before);
}

#[test]
fn joining_node_syncs_immediately() {
    let mut cluster = TestCluster::joined(91, 0.0, 40);
    let joiner = cluster.start("late", 60, 1, &[0]);
    let knows_all = |cluster: &TestCluster| cluster.nodes[joiner].driver.member_count() == 40;
    let elapsed = cluster.run_until(SECOND / 2, "joining node lists all members", knows_all);
    let propagated = cluster.run_until(2 * SECOND, "joiner known", TestCluster::is_converged);
    println!("the joiner knew all after {elapsed:?} and was known after {propagated:?}");
    assert!(cluster.push_pull_bytes > 0);
}

#[test]
fn size_class_follows_cluster_size() {
    let mut one = driver(1);
    let class = |driver: &SwimDriver| driver.size_class;
    one.import(alive_members(0, 60), SECOND);
    assert_eq!(class(&one), 1);
    let downs = |from, to| {
        alive_members(from, to)
            .into_iter()
            .map(|m| Member::down(m.id().clone()))
            .collect()
    };
    one.import(downs(0, 12), SECOND);
    assert_eq!(
        (one.member_count(), class(&one)),
        (48, 1),
        "hysteresis delays the change"
    );
    one.import(downs(12, 25), SECOND);
    assert_eq!(class(&one), 0);
}
