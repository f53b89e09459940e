//! Fuzzes discovery messages for panics and unbounded growth. Runs for `STARLING_FUZZ_SECONDS`
//! (default 1).

use std::time::{Duration, Instant};

use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_ids::{Incarnation, NodeId};

use super::state_machine::{endpoint, members, name, record, worker};
use crate::anti_entropy::{self, RepairRequest, RepairResponse};
use crate::discovery::*;
use crate::membership::{RecordBroadcast, address_hash};

fn new_machine() -> DirectoryStateMachine {
    let local = record(NodeId::new("me").expect("name"), 1, 1, 1);
    let mut machine = DirectoryStateMachine::new(std::sync::Arc::new(local), 1, Duration::ZERO);
    machine.set_members(
        &members((0..8).map(|index| (name(index), 1))),
        Duration::ZERO,
    );
    machine
}

/// Decodes `bytes` as every message type, delivers the results and checks the invariants.
fn feed(machine: &mut DirectoryStateMachine, bytes: &[u8], now: Duration) {
    if let Ok(patch) = starling_codec::decode::<RecordPatch>(bytes) {
        // The IDs of in-flight requests are not known here, so deliver the patch to the first 40.
        let response = DirectoryResponse::Patches {
            num_processed: u32::MAX,
            patches: vec![patch; 3],
        };
        (0..40).for_each(|request_id| machine.on_response(request_id, Some(response.clone()), now));
    }

    if let Ok(response) = starling_codec::decode::<DirectoryResponse>(bytes) {
        (0..40).for_each(|request_id| machine.on_response(request_id, Some(response.clone()), now));
    }

    if let Ok(request) = starling_codec::decode::<DirectoryRequest>(bytes)
        && request.is_within_limits()
    {
        let response = machine.handle_request(&name(3), &request, now);
        assert!(response.is_within_limits());
        let length = rmp_serde::to_vec(&response).expect("encodes").len();
        assert!(
            length <= MAX_RECORD_BYTES.max(2 * MAX_PULL_RESPONSE_BYTES),
            "{length} bytes"
        );
    }

    if let Ok(broadcast) = starling_codec::decode::<RecordBroadcast>(bytes) {
        machine.on_broadcast(&broadcast, now);
    }

    if let Ok(record) = starling_codec::decode::<NodeRecord>(bytes) {
        let patch = RecordPatch::full(&record, record.version / 2);
        let _result = patch.apply(&record);
    }

    let num_requests = machine
        .take_effects()
        .iter()
        .filter(|effect| matches!(effect, DirectoryEffect::SendRequest { .. }))
        .count();
    assert!(
        num_requests < 200,
        "one message triggered {num_requests} requests"
    );

    let store = machine.store();
    assert!(
        store.num_peers() <= 8 && store.digest().len() <= 9,
        "discovery messages must not add members"
    );

    for view in store.snapshot().nodes {
        let ordered = view
            .record
            .instances
            .windows(2)
            .all(|pair| pair[0].endpoint < pair[1].endpoint);
        assert!(ordered, "{:?}", view.record);
        assert!(rmp_serde::to_vec(&*view.record).expect("encodes").len() <= MAX_RECORD_BYTES);
    }
}

/// Returns valid encoded messages for the fuzzer to mutate.
fn corpus() -> Vec<Vec<u8>> {
    let full = record(name(3), 1, 9, 4);
    let newer = record(name(3), 1, 12, 2);

    let incarnation = Incarnation(1);
    let address_hash = address_hash(full.address);
    let entry = |index, version| DigestEntry {
        node: name(index),
        stamp: VersionStamp {
            incarnation,
            address_hash,
            version,
            is_full: true,
        },
    };

    let query = RecordQuery {
        node: NodeId::new("me").expect("name"),
        incarnation: Incarnation(1),
        base_version: 0,
    };

    let changes = vec![InstanceChange::Lifecycle(
        endpoint_hash(&endpoint(1)),
        Lifecycle::Draining,
    )];
    let broadcast = RecordBroadcast {
        node: name(3),
        incarnation: Incarnation(1),
        addr_hash: address_hash,
        version: 10,
        delta: Some(RecordDelta {
            base_version: 9,
            changes,
        }),
        sender: None,
    };

    let bytes = |value: Result<Vec<u8>, rmp_serde::encode::Error>| value.expect("encodes");
    vec![
        bytes(rmp_serde::to_vec(&RecordPatch::full(&full, 0))),
        bytes(rmp_serde::to_vec(&RecordPatch::summary(&full))),
        bytes(rmp_serde::to_vec(&RecordPatch::full(&newer, 9))),
        bytes(rmp_serde::to_vec(&full)),
        bytes(rmp_serde::to_vec(&broadcast)),
        bytes(rmp_serde::to_vec(&DirectoryRequest::Pull {
            summary_only: false,
            queries: vec![query; 3],
        })),
        bytes(rmp_serde::to_vec(&DirectoryRequest::Repair(
            anti_entropy::start(&VersionDigest::default()),
        ))),
        bytes(rmp_serde::to_vec(&DirectoryRequest::Repair(
            RepairRequest {
                digests: Vec::new(),
                pushed: vec![entry(2, 7), entry(99, 1)],
            },
        ))),
        bytes(rmp_serde::to_vec(&DirectoryResponse::OutOfSync)),
        bytes(rmp_serde::to_vec(&DirectoryResponse::Repair(
            RepairResponse {
                included: vec![1, 2],
                deferred: vec![3],
                entries: vec![entry(1, 2), entry(6, u64::MAX)],
            },
        ))),
        bytes(rmp_serde::to_vec(&DirectoryResponse::Patches {
            num_processed: 2,
            patches: vec![RecordPatch::full(&full, 0)],
        })),
    ]
}

#[test]
fn fuzz_discovery_messages() {
    let seconds = std::env::var_os("STARLING_FUZZ_SECONDS")
        .and_then(|text| text.to_str()?.parse::<u64>().ok());
    let end = Instant::now() + Duration::from_secs(seconds.unwrap_or(1));
    let seed = crate::transport::wire::fuzz_seeds::initial_seed();
    let mut rng = StdRng::seed_from_u64(seed);

    let corpus = corpus();
    let mut rounds = 0_u64;
    let mut machine = new_machine();
    while Instant::now() < end {
        rounds += 1;
        if rounds.is_multiple_of(500) {
            machine = self::new_machine();
        }

        let mut bytes = corpus[rng.random_range(0..corpus.len())].clone();
        for _ in 0..rng.random_range(0..6) {
            let index = rng.random_range(0..bytes.len().max(1));
            match rng.random_range(0..5) {
                0 if !bytes.is_empty() => drop(bytes.remove(index.min(bytes.len() - 1))),
                1 => bytes.insert(index.min(bytes.len()), rng.random()),
                2 => bytes.truncate(index),
                3 => {
                    let other = &corpus[rng.random_range(0..corpus.len())];
                    let from = rng.random_range(0..other.len());
                    let to = (from + rng.random_range(0..40)).min(other.len());
                    bytes.extend_from_slice(&other[from..to]);
                }
                _ => {
                    if let Some(byte) = bytes.get_mut(index) {
                        *byte = rng.random();
                    }
                }
            }
        }

        let now = Duration::from_millis(rounds);
        machine.tick(now);
        feed(&mut machine, &bytes, now);
    }

    println!("{rounds} messages");
}

proptest! {
    #[test]
    fn random_bytes_do_not_panic(noise in proptest::collection::vec(any::<u8>(), 0..300)) {
        feed(&mut new_machine(), &noise, Duration::ZERO);
    }
}

#[test]
fn oversized_and_malformed_messages_are_rejected() {
    let query = RecordQuery {
        node: name(1),
        incarnation: Incarnation(1),
        base_version: 0,
    };
    assert!(
        !DirectoryRequest::Pull {
            summary_only: true,
            queries: vec![query; MAX_RECORDS_PER_PULL + 1]
        }
        .is_within_limits()
    );

    let mut request = anti_entropy::start(&VersionDigest::default());
    request.digests.push(request.digests[0]);
    assert!(!DirectoryRequest::Repair(request).is_within_limits());

    let stamp = VersionStamp {
        incarnation: Incarnation(1),
        address_hash: 0,
        version: 1,
        is_full: true,
    };
    let entries = vec![
        DigestEntry {
            node: name(1),
            stamp
        };
        MAX_DIGEST_ENTRIES + 1
    ];
    let request = RepairRequest {
        digests: Vec::new(),
        pushed: entries.clone(),
    };
    assert!(!DirectoryRequest::Repair(request).is_within_limits());

    for (deferred, entries) in [
        (Vec::new(), entries),
        (vec![0; NUM_BUCKETS + 1], Vec::new()),
    ] {
        let response = RepairResponse {
            included: Vec::new(),
            deferred,
            entries,
        };
        assert!(!DirectoryResponse::Repair(response).is_within_limits());
    }

    // A duplicate endpoint makes the instance count inconsistent.
    let mut duplicated = record(name(1), 1, 3, 1);
    duplicated.instances = vec![
        worker(0, Lifecycle::Serving),
        worker(0, Lifecycle::Draining),
    ];
    assert_eq!(
        RecordPatch::full(&duplicated, 0).apply(&duplicated),
        Err(PatchError::Malformed)
    );
}
