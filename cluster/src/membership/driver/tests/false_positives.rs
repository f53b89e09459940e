//! Tests that partitioned nodes and unconfirmed reports do not get healthy members declared down.

use foca::{Header, Message};

use super::harness::*;
use super::*;

/// Checks that the given nodes all list each other. The error is the first `(observer, missing)`
/// pair.
fn all_listed(cluster: &TestCluster, others: &[usize]) -> Result<(), (usize, usize)> {
    for observer in others {
        for other in others.iter().filter(|other| *other != observer) {
            listed_incarnation(&cluster.nodes[*observer], &format!("n{other}"))
                .ok_or((*observer, *other))?;
        }
    }
    Ok(())
}

/// When a partition heals, the cut-off node gets its first ack while its checks of all other
/// members are overdue. It must not take that ack as grounds to declare them down.
#[test]
fn healed_partition_causes_no_false_positives() {
    for seed in 100..103 {
        for outbound in [true, false] {
            let mut cluster = TestCluster::joined(seed, 0.0, 10);
            let blocked = if outbound {
                &mut cluster.outbound_blocked
            } else {
                &mut cluster.inbound_blocked
            };
            blocked.insert(address(9));
            let others: Vec<usize> = (0..9).collect();
            cluster.run(15 * SECOND + Duration::from_millis(37 * (seed - 100)));
            cluster.outbound_blocked.clear();
            cluster.inbound_blocked.clear();

            for step in 0..120 {
                cluster.run(SECOND / 40);
                assert_eq!(
                    all_listed(&cluster, &others),
                    Ok(()),
                    "seed {seed}, outbound blocked {outbound}, step {step}"
                );
            }
            cluster.run_until(10 * SECOND, "healed", TestCluster::is_converged);
            assert!(
                others
                    .iter()
                    .all(|observer| cluster.nodes[*observer].driver.identity().generation == 0),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn down_report_is_confirmed_with_the_member() {
    for seed in 110..114 {
        let mut cluster = TestCluster::joined(seed, 0.05, 10);

        let [sender, receiver, reported] =
            [1, 2, 5].map(|node: usize| cluster.nodes[node].driver.identity().clone());
        let header = Header {
            src: sender.clone(),
            src_incarnation: 0,
            dst: receiver.clone(),
            message: Message::Gossip,
        };
        let packet =
            message::build_packet(&header, Some(&Member::down(reported))).expect("encodes");
        cluster.deliver(
            sender.address(),
            receiver.address(),
            message::encode_swim(&packet),
        );

        let all: Vec<usize> = (0..10).collect();
        for step in 0..100 {
            cluster.run(SECOND / 40);
            assert_eq!(
                all_listed(&cluster, &all),
                Ok(()),
                "seed {seed}, step {step}"
            );
        }

        assert_eq!(
            cluster.nodes[5].driver.identity().generation,
            1,
            "seed {seed}: the reported member must rejoin"
        );
        assert!(cluster.is_converged());
    }
}

#[test]
fn rejoin_discards_failure_reports() {
    let mut driver = SwimDriver::new(
        Identity::new(name("me"), address(0), Incarnation(1)),
        1,
        SECOND,
    );
    let identity =
        |node: usize| Identity::new(name(&format!("n{node}")), address(node), Incarnation(1));
    driver.import(
        (1..4).map(|node| Member::alive(identity(node))).collect(),
        SECOND,
    );

    driver.apply_updates(
        vec![Member::down(identity(1))],
        member_updates::Rebroadcast::Yes,
    );
    assert!(
        driver
            .export()
            .iter()
            .any(|member| *member == Member::down(identity(1)))
    );

    let local = driver.identity().clone();
    driver.apply_updates(vec![Member::down(local)], member_updates::Rebroadcast::Yes);
    driver.flush_outbox();
    assert_eq!(driver.identity().generation, 1);
    assert!(
        !driver
            .export()
            .iter()
            .any(|member| member.state() == State::Down)
    );

    driver.reconcile_local_down(&[Member::alive(identity(1))]);
    driver.apply_updates(
        vec![Member::alive(identity(1))],
        member_updates::Rebroadcast::Yes,
    );
    assert_eq!(
        driver.member_count(),
        3,
        "a peer's alive update must revert the local down state"
    );
}
