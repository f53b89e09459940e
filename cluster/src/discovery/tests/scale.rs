//! Message sizes and update costs at 500 workers with 20 models each, and at 10,000 nodes.
//!
//! Only machine-independent bounds are asserted. Run the large cases with `cargo test --release -p
//! starling-cluster --lib discovery::tests::scale -- --ignored --nocapture`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_ids::Incarnation;

use super::state_machine::{SimNetwork, members, name, record};
use crate::anti_entropy;
use crate::discovery::*;
use crate::membership::{RecordBroadcast, address_hash};

/// Bytes of user data in one gossip packet.
const PACKET_BYTES: usize = 1_300;

#[test]
fn summary_and_delta_sizes_are_bounded() {
    let local = LocalRecord::new(record(name(499), 1, 1, 20));
    let full_bytes = rmp_serde::to_vec(&RecordPatch::full(&local.get(), 0))
        .expect("encodes")
        .len();
    let summary_bytes = rmp_serde::to_vec(&RecordPatch::summary(&local.get()))
        .expect("encodes")
        .len();

    let before = local.get();
    local
        .update(|record| record.instances[3].lifecycle = Lifecycle::Draining)
        .expect("update should be valid");
    let (updated, delta) = local.get_with_delta();
    let diff_bytes = rmp_serde::to_vec(&RecordPatch::full(&updated, before.version))
        .expect("encodes")
        .len();

    let node = name(499);
    let incarnation = Incarnation(u64::MAX);
    let version = updated.version;
    let broadcast = RecordBroadcast {
        node,
        incarnation,
        addr_hash: u32::MAX,
        version,
        delta,
        sender: None,
    };
    let broadcast = rmp_serde::to_vec(&broadcast).expect("encodes").len();

    println!(
        "20 instances: full {full_bytes} B, summary {summary_bytes} B, one-instance diff {diff_bytes} B, broadcast {broadcast} B"
    );
    assert!(
        summary_bytes < 2 * PACKET_BYTES && summary_bytes * 3 < full_bytes * 2,
        "{summary_bytes} of {full_bytes}"
    );
    assert!(
        diff_bytes < 400 && broadcast * 10 < PACKET_BYTES,
        "{diff_bytes}, {broadcast}"
    );
}

#[test]
fn join_with_40_workers_fetches_summaries_first() {
    measure_join(40, 20);
}

#[test]
#[ignore = "large: run by hand in release"]
fn join_with_500_workers_of_20_models() {
    measure_join(500, 20);
}

/// Adds one node to a converged cluster.
fn measure_join(workers: usize, instances: usize) {
    let mut net = SimNetwork::new(workers + 1, instances, 11, 0.0);
    let all = members((0..workers).map(|index| (name(index), 1)));
    for index in 0..workers {
        net.machines[index].set_members(&all, Duration::ZERO);
        for other in 0..workers {
            net.seed_record(index, other);
        }
    }

    net.messages = 0;
    net.bytes = 0;
    net.max_message_bytes = 0;

    net.join(workers);
    let summary_latency = net.run_until(Duration::from_secs(60), "summaries", |net| {
        let store = net.machines[workers].store();
        (0..workers).all(|index| store.record(&name(index)).is_some())
    });
    let messages = net.messages;
    let bytes = net.bytes;
    println!(
        "{workers} x {instances}: summaries after {summary_latency:?}: {messages} messages, {bytes} B"
    );

    let details_latency = net.run_until(
        Duration::from_secs(60),
        "full records",
        SimNetwork::is_converged,
    );
    let busiest = net
        .response_bytes
        .values()
        .max()
        .copied()
        .unwrap_or_default();
    println!(
        "{workers} x {instances}: full records {details_latency:?} later: {} messages, {} B, largest {} B, busiest node sent {busiest} B",
        net.messages, net.bytes, net.max_message_bytes
    );

    assert!(
        summary_latency + details_latency < Duration::from_secs(10),
        "ready within ten seconds"
    );
    assert!(
        net.max_message_bytes <= MAX_PULL_RESPONSE_BYTES + 8 * 1024,
        "one message of {} bytes",
        net.max_message_bytes
    );
}

#[test]
#[ignore = "measures time: run by hand in release"]
fn update_cost_at_10_000_nodes() {
    let nodes = 10_000;
    let local = Arc::new(record(name(nodes), 1, 1, 0));
    let mut machine = DirectoryStateMachine::new(local, 1, Duration::ZERO);
    let all = members((0..nodes).map(|index| (name(index), 1)));
    let start = Instant::now();
    machine.set_members(&all, Duration::ZERO);
    println!("10,000 members at once: {:?}", start.elapsed());

    let mut store = RecordStore::new(Arc::new(record(name(nodes), 1, 1, 0)));
    store.set_members(&all);
    let start = Instant::now();
    for index in 0..nodes {
        store
            .apply_patch(RecordPatch::full(&record(name(index), 1, 1, 20), 0))
            .expect("patch applies");
    }
    println!(
        "applied 10,000 records of 20 instances: {:?}",
        start.elapsed()
    );

    let start = Instant::now();
    for _ in 0..100 {
        store.set_members(&all);
    }
    println!(
        "a member list without a change: {:?}",
        start.elapsed() / 100
    );

    let start = Instant::now();
    let snapshots: Vec<Snapshot> = (0..100).map(|_| store.snapshot()).collect();
    println!(
        "a snapshot: {:?}, at most every {COALESCE_INTERVAL:?}",
        start.elapsed() / 100
    );
    drop(snapshots);

    let changes = vec![InstanceChange::Lifecycle(
        endpoint_hash(&super::state_machine::endpoint(3)),
        Lifecycle::Draining,
    )];
    let start = Instant::now();
    for version in 2..1_002 {
        let delta = Some(RecordDelta {
            base_version: 1,
            changes: changes.clone(),
        });
        let node = name(77);
        let incarnation = Incarnation(1);
        let address_hash = address_hash(all[&name(77)].address);
        let broadcast = RecordBroadcast {
            node,
            incarnation,
            addr_hash: address_hash,
            version,
            delta,
            sender: None,
        };
        assert_eq!(store.on_broadcast(&broadcast), BroadcastOutcome::Applied);
    }
    println!(
        "applied one lifecycle change: {:?}",
        start.elapsed() / 1_000
    );

    let root_bytes = rmp_serde::to_vec(&DirectoryRequest::CompareRoot(store.digest().root()))
        .expect("encodes")
        .len();
    let mut request = anti_entropy::start(store.digest());
    request.digests[7].hash ^= 1;
    let page = anti_entropy::respond(store.digest(), &request.digests);
    let page = rmp_serde::to_vec(&DirectoryResponse::Repair(page))
        .expect("encodes")
        .len();
    let sums = rmp_serde::to_vec(&DirectoryRequest::Repair(request))
        .expect("encodes")
        .len();
    println!(
        "anti-entropy: root {root_bytes} B, checksums {sums} B, one differing bucket {page} B"
    );
}
