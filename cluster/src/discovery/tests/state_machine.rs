//! Tests of the record store, patches and deltas, and cluster simulations over a lossy network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_ids::{EndpointName, Incarnation, ModelId, NodeId};

use crate::anti_entropy::RepairRequest;
use crate::discovery::*;
use crate::membership::{MemberView, RecordBroadcast, address_hash};

const SECOND: Duration = Duration::from_secs(1);

pub(super) fn name(index: usize) -> NodeId {
    NodeId::new(&format!("n{index:04}")).expect("name")
}

pub(super) fn member(node: NodeId, incarnation: u64) -> MemberView {
    let address = SocketAddr::from(([10, 0, 0, 1], 7));
    MemberView {
        node,
        incarnation: Incarnation(incarnation),
        address,
        suspect: false,
    }
}

pub(super) fn members(
    all: impl IntoIterator<Item = (NodeId, u64)>,
) -> BTreeMap<NodeId, MemberView> {
    all.into_iter()
        .map(|(node, incarnation)| (node.clone(), member(node, incarnation)))
        .collect()
}

pub(super) fn endpoint(index: usize) -> EndpointName {
    EndpointName::new(&format!("starling/worker-{index}/generate")).expect("name")
}

/// A worker instance with realistic metadata.
pub(super) fn worker(index: usize, lifecycle: Lifecycle) -> Instance {
    Instance {
        model: ModelId::new(&format!("org/model-{index:02}-instruct")).ok(),
        labels: [("engine", "embedded"), ("epoch", "1"), ("zone", "north")]
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
        card: Some(crate::record::BlobDigest([index as u8; 32])),
        bundle: Some(crate::record::BlobDigest([index as u8 + 1; 32])),
        capacity: Some(16),
        layout: Some(0x0123_4567_89ab_cdef),
        ..Instance::new(endpoint(index), InstanceKind::Worker, lifecycle)
    }
}

pub(super) fn record(node: NodeId, incarnation: u64, version: u64, instances: usize) -> NodeRecord {
    let address = SocketAddr::from(([10, 0, 0, 1], 7));
    let mut record = NodeRecord::new(node, Incarnation(incarnation), address);
    record.version = version;
    record.software = "starling 0.1.0".into();
    record.roles = vec!["worker".into()];
    record.instances = (0..instances)
        .map(|index| worker(index, Lifecycle::Serving))
        .collect();
    record.instances.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));
    record
        .instances
        .iter_mut()
        .for_each(|instance| instance.modified_version = version);
    record
}

fn new_store(others: &[(usize, u64)]) -> RecordStore {
    let mut store = RecordStore::new(Arc::new(record(NodeId::new("me").expect("name"), 1, 1, 0)));
    store.set_members(&members(
        others
            .iter()
            .map(|(index, incarnation)| (name(*index), *incarnation)),
    ));
    store
}

fn names(snapshot: &Snapshot) -> Vec<&str> {
    snapshot
        .nodes
        .iter()
        .map(|view| view.record.node.as_str())
        .collect()
}

fn broadcast(
    node: NodeId,
    incarnation: u64,
    version: u64,
    delta: Option<RecordDelta>,
) -> RecordBroadcast {
    let address_hash = address_hash(SocketAddr::from(([10, 0, 0, 1], 7)));
    RecordBroadcast {
        node,
        incarnation: Incarnation(incarnation),
        addr_hash: address_hash,
        version,
        delta,
        sender: None,
    }
}

#[test]
fn members_are_sorted_and_outdated_until_pulled() {
    let mut store = new_store(&[(9, 1), (1, 1)]);
    assert_eq!(names(&store.snapshot()), ["me", "n0001", "n0009"]);
    assert_eq!(store.outdated().len(), 2);

    assert_eq!(
        store.apply_patch(RecordPatch::full(&record(name(9), 1, 4, 2), 0)),
        Ok(true)
    );
    assert_eq!(
        store.apply_patch(RecordPatch::full(&record(name(9), 1, 4, 2), 0)),
        Ok(false)
    );
    assert_eq!(
        store
            .snapshot()
            .node(&name(9))
            .map(|view| view.record.version),
        Some(4)
    );

    assert_eq!(
        store.on_broadcast(&broadcast(name(9), 1, 5, None)),
        BroadcastOutcome::NeedsPull
    );
    assert!(store.outdated().contains(&name(9)));

    assert_eq!(
        store.apply_patch(RecordPatch::full(&record(name(9), 1, 5, 2), 0)),
        Ok(true)
    );
    assert!(!store.outdated().contains(&name(9)));
}

/// Two processes share a name and incarnation, and gossip switches to the second address.
#[test]
fn name_conflict_replaces_record_of_losing_process() {
    let mut store = new_store(&[(3, 1)]);
    let loser = record(name(3), 1, 9, 2);
    let other_address = SocketAddr::from(([10, 0, 0, 2], 7));
    let winner = NodeRecord {
        address: other_address,
        ..record(name(3), 1, 4, 1)
    };

    assert_eq!(store.apply_patch(RecordPatch::full(&loser, 0)), Ok(true));
    assert_eq!(
        store.apply_patch(RecordPatch::full(&winner, 0)),
        Err(PatchRejectReason::Stale),
        "gossip still lists the loser"
    );

    let before = store.digest().root();
    let moved = MemberView {
        address: other_address,
        ..member(name(3), 1)
    };
    let diff = store.set_members(&[(name(3), moved)].into());
    assert_eq!(
        (diff.added, diff.removed),
        (vec![name(3)], vec![(name(3), Incarnation(1))])
    );
    assert_eq!(
        store.snapshot().nodes[1].record.address,
        other_address,
        "snapshot uses the winner's address"
    );
    assert!(store.record(&name(3)).is_none() && store.outdated().contains(&name(3)));

    assert_eq!(
        store.on_broadcast(&broadcast(name(3), 1, 10, None)),
        BroadcastOutcome::Ignored,
        "the loser's broadcast is ignored"
    );
    assert_eq!(
        store.apply_patch(RecordPatch::full(&loser, 0)),
        Err(PatchRejectReason::Stale)
    );

    let update = RecordBroadcast {
        addr_hash: address_hash(other_address),
        ..broadcast(name(3), 1, 4, None)
    };
    assert_eq!(store.on_broadcast(&update), BroadcastOutcome::NeedsPull);
    assert_eq!(
        store.apply_patch(RecordPatch::full(&winner, 0)),
        Ok(true),
        "accepted despite the lower version"
    );
    assert!(store.outdated().is_empty());
    assert_ne!(store.digest().root(), before);

    let same = NodeRecord {
        address: loser.address,
        ..winner.clone()
    };
    let mut other = store_with_record(&same);
    assert_ne!(
        other.digest().root(),
        store.digest().root(),
        "digest must depend on the address"
    );

    other.set_members(
        &[(
            name(3),
            MemberView {
                address: other_address,
                ..member(name(3), 1)
            },
        )]
        .into(),
    );
    assert_eq!(other.apply_patch(RecordPatch::full(&winner, 0)), Ok(true));
    assert_eq!(other.digest().root(), store.digest().root());
}

fn store_with_record(stored: &NodeRecord) -> RecordStore {
    let mut store = new_store(&[(3, 1)]);
    store
        .apply_patch(RecordPatch::full(stored, 0))
        .expect("patch applies");
    store
}

#[test]
fn record_of_dead_incarnation_is_not_resurrected() {
    let mut store = new_store(&[(3, 1)]);
    let full_patch =
        |incarnation, version| RecordPatch::full(&record(name(3), incarnation, version, 1), 0);
    assert_eq!(store.apply_patch(full_patch(1, 9)), Ok(true));

    let diff = store.set_members(&members([]));
    assert_eq!(diff.removed, [(name(3), Incarnation(1))]);
    assert_eq!(names(&store.snapshot()), ["me"]);
    assert_eq!(
        store.digest().len(),
        1,
        "dead node is removed from the digest"
    );
    assert_eq!(
        store.apply_patch(full_patch(1, 10)),
        Err(PatchRejectReason::NotMember)
    );

    store.set_members(&members([(name(3), 2)]));
    assert_eq!(
        store.apply_patch(full_patch(1, 11)),
        Err(PatchRejectReason::Stale)
    );
    assert_eq!(
        store.snapshot().nodes[1].record.version,
        0,
        "previous incarnation's record is dropped"
    );
    assert_eq!(
        store.on_broadcast(&broadcast(name(3), 1, 99, None)),
        BroadcastOutcome::Ignored
    );

    assert_eq!(store.apply_patch(full_patch(2, 1)), Ok(true));
    assert!(
        store.outdated().is_empty(),
        "stale broadcast must not trigger a pull"
    );
}

#[test]
fn summary_stays_outdated_until_full_record_arrives() {
    let mut store = new_store(&[(3, 1)]);
    let full = record(name(3), 1, 4, 3);
    assert_eq!(store.apply_patch(RecordPatch::summary(&full)), Ok(true));
    let stored = store.record(&name(3)).expect("record exists").clone();
    assert!(stored.partial && store.outdated().contains(&name(3)));

    let summaries: Vec<_> = stored
        .instances
        .iter()
        .map(|i| (i.endpoint.clone(), i.lifecycle, i.model.clone()))
        .collect();
    let expected: Vec<_> = full
        .instances
        .iter()
        .map(|i| (i.endpoint.clone(), i.lifecycle, i.model.clone()))
        .collect();
    assert_eq!(summaries, expected);
    assert!(
        stored
            .instances
            .iter()
            .all(|instance| instance.card.is_none() && instance.labels.is_empty())
    );

    assert_eq!(
        store.apply_patch(RecordPatch::full(&stored, 0)),
        Ok(false),
        "a partial replica yields only a summary"
    );

    assert_eq!(store.apply_patch(RecordPatch::full(&full, 0)), Ok(true));
    assert_eq!(
        (
            store.record(&name(3)).map(|stored| (**stored).clone()),
            store.outdated().len()
        ),
        (Some(full.clone()), 0)
    );

    assert_eq!(
        store.apply_patch(RecordPatch::summary(&NodeRecord { version: 5, ..full })),
        Ok(false),
        "labels are not thrown away"
    );
}

#[test]
fn stale_oversized_and_local_patches_are_rejected() {
    let mut store = new_store(&[(3, 1)]);
    let full_patch = |version| RecordPatch::full(&record(name(3), 1, version, 1), 0);
    assert_eq!(store.apply_patch(full_patch(5)), Ok(true));
    assert_eq!(
        store.apply_patch(full_patch(4)),
        Err(PatchRejectReason::Stale)
    );
    let me = NodeId::new("me").expect("name");
    assert_eq!(
        store.apply_patch(RecordPatch::full(&record(me, 1, 99, 0), 0)),
        Err(PatchRejectReason::Invalid)
    );
    let mut huge = record(name(3), 1, 6, 1);
    huge.software = "x".repeat(MAX_RECORD_BYTES);
    assert_eq!(
        store.apply_patch(RecordPatch::full(&huge, 0)),
        Err(PatchRejectReason::Invalid)
    );
    assert_eq!(store.record(&name(3)).map(|stored| stored.version), Some(5));
}

#[test]
fn gossip_and_links_must_agree_on_incarnation() {
    let mut store = new_store(&[(3, 1)]);
    let state = |store: &RecordStore| store.snapshot().node(&name(3)).map(|view| view.state);

    assert!(store.set_reachable(&name(3), Incarnation(1), false));
    assert_eq!(state(&store), Some(NodeState::Unreachable));
    assert!(store.set_reachable(&name(3), Incarnation(1), true));
    assert_eq!(state(&store), Some(NodeState::Alive));

    // A direct connection reveals that the node restarted before gossip does.
    store.set_reachable(&name(3), Incarnation(2), true);
    assert_eq!(state(&store), Some(NodeState::Unreachable));
    assert!(
        !store.set_reachable(&name(3), Incarnation(0), true),
        "older incarnations are ignored"
    );

    store.set_members(&members([(name(3), 2)]));
    assert_eq!(state(&store), Some(NodeState::Alive), "both agree again");

    let mut suspected = members([(name(3), 2)]);
    suspected.get_mut(&name(3)).expect("member").suspect = true;
    store.set_members(&suspected);
    assert_eq!(state(&store), Some(NodeState::Suspect));

    store.set_members(&members([(name(3), 3)]));
    assert_eq!(
        state(&store),
        Some(NodeState::Alive),
        "a new incarnation starts reachable"
    );
}

#[test]
fn lifecycle_change_is_piggybacked_on_broadcast() {
    let local = LocalRecord::new(record(name(3), 1, 1, 20));
    let mut store = new_store(&[(3, 1)]);
    assert_eq!(
        store.apply_patch(RecordPatch::full(&local.get(), 0)),
        Ok(true)
    );
    for lifecycle in [Lifecycle::Draining, Lifecycle::Drained] {
        local
            .update(|record| record.instances[4].lifecycle = lifecycle)
            .expect("update should be valid");
    }
    local
        .update(|record| {
            drop(
                record.instances[5]
                    .labels
                    .insert("epoch".into(), "2".into()),
            )
        })
        .expect("update should be valid");
    let (latest, delta) = local.get_with_delta();
    let delta = delta.expect("changes should fit in a delta");
    assert_eq!(
        (delta.base_version, delta.changes.len()),
        (1, 2),
        "three versions merge into two changes"
    );
    let update = broadcast(name(3), 1, latest.version, Some(delta));
    let length = rmp_serde::to_vec(&update).expect("encodes").len();
    assert!(length < 100, "{length} bytes");
    assert_eq!(store.on_broadcast(&update), BroadcastOutcome::Applied);
    assert_eq!(store.on_broadcast(&update), BroadcastOutcome::Ignored);
    let stored = store.record(&name(3)).expect("record exists");
    assert_eq!(
        (stored.version, stored.instances[4].lifecycle),
        (4, Lifecycle::Drained)
    );
    assert_eq!(stored.instances[5].labels["epoch"], "2");
    assert!(store.outdated().is_empty());

    // A delta cannot express a new instance, so this version must be pulled. A node that has not
    // pulled it cannot apply later deltas either.
    local
        .update(|record| record.instances.push(worker(30, Lifecycle::Warming)))
        .expect("update should be valid");
    assert_eq!(local.get_with_delta().1, None);
    local
        .update(|record| record.instances[0].lifecycle = Lifecycle::Draining)
        .expect("update should be valid");
    let (latest, delta) = local.get_with_delta();
    assert_eq!(delta.as_ref().map(|delta| delta.base_version), Some(5));
    assert_eq!(
        store.on_broadcast(&broadcast(name(3), 1, latest.version, delta)),
        BroadcastOutcome::NeedsPull
    );
    let since = stored_version(&store);
    let patch = RecordPatch::full(&latest, since);
    assert!(
        patch.base_version == since && rmp_serde::to_vec(&patch).expect("encodes").len() < 700,
        "patch should contain only the changes"
    );
    assert_eq!(store.apply_patch(patch), Ok(true));
    assert_eq!(
        without_versions(store.record(&name(3)).expect("record exists")),
        without_versions(&latest)
    );
}

fn stored_version(store: &RecordStore) -> u64 {
    store.record(&name(3)).map_or(0, |record| record.version)
}

/// Clears each instance's `modified_version` for comparisons. A replica updated by a delta stores
/// the broadcast's version there, which may be later than the original.
fn without_versions(record: &NodeRecord) -> NodeRecord {
    let mut record = record.clone();
    record
        .instances
        .iter_mut()
        .for_each(|instance| instance.modified_version = 0);
    record
}

#[test]
fn update_increments_version_unless_rejected() {
    let local = LocalRecord::new(record(name(1), 3, 0, 0));
    let changed = local.update(|record| {
        record.roles = vec!["worker".into(), "gateway".into()];
        record.version = 77;
        record.incarnation = Incarnation(9);
        record.instances = vec![
            worker(1, Lifecycle::Warming),
            worker(0, Lifecycle::Serving),
            worker(1, Lifecycle::Gone),
        ];
    });
    let changed = changed.expect("record should be within the size limit");

    assert_eq!((changed.version, changed.incarnation), (2, Incarnation(3)));
    assert_eq!(changed.roles, ["gateway", "worker"]);
    assert_eq!(
        changed
            .instances
            .iter()
            .map(|i| i.lifecycle)
            .collect::<Vec<_>>(),
        [Lifecycle::Serving, Lifecycle::Warming]
    );

    let rejected = [
        local.update(|record| record.software = "x".repeat(MAX_RECORD_BYTES)),
        local.update(|record| {
            drop(
                record
                    .labels
                    .insert("k".into(), "v".repeat(MAX_LABEL_BYTES + 1)),
            )
        }),
        local.update(|record| record.instances[1].lifecycle = Lifecycle::Joining),
    ];
    assert!(matches!(rejected[0], Err(PublishError::TooLarge { .. })));
    assert!(matches!(rejected[1], Err(PublishError::InvalidLabel(_))));
    assert!(
        matches!(&rejected[2], Err(PublishError::InvalidTransition { transition, .. }) if transition.from == Lifecycle::Warming)
    );
    assert_eq!(local.get(), changed);
}

#[derive(Debug, Clone)]
enum Mutation {
    Add(usize),
    Remove(usize),
    SetLifecycle(usize, u8),
    Label(usize, u8),
    NodeLabel(u8),
    Status(usize, u8),
    NodeStatus(u8),
}

fn mutation() -> impl Strategy<Value = Mutation> {
    prop_oneof![
        (0..50usize).prop_map(Mutation::Add),
        (0..50usize).prop_map(Mutation::Remove),
        (0..50usize, 0..6u8).prop_map(|(index, state)| Mutation::SetLifecycle(index, state)),
        (0..50usize, 0..9u8).prop_map(|(index, value)| Mutation::Label(index, value)),
        (0..9u8).prop_map(Mutation::NodeLabel),
        (0..50usize, 0..9u8).prop_map(|(index, value)| Mutation::Status(index, value)),
        (0..9u8).prop_map(Mutation::NodeStatus),
    ]
}

fn apply_mutation(local: &LocalRecord, mutation: &Mutation) {
    let find = |record: &NodeRecord, index: usize| {
        record
            .instances
            .iter()
            .position(|instance| instance.endpoint == endpoint(index))
    };

    let outcome = local.update(|record| match mutation {
        Mutation::Add(id) if find(record, *id).is_none() => {
            record.instances.push(worker(*id, Lifecycle::Joining))
        }
        Mutation::Add(_) => {}
        Mutation::Remove(id) => record
            .instances
            .retain(|instance| instance.endpoint != endpoint(*id)),
        Mutation::SetLifecycle(id, state) => {
            if let Some(index) = find(record, *id) {
                record.instances[index].lifecycle =
                    Lifecycle::try_from(*state).expect("valid lifecycle state");
            }
        }
        Mutation::Label(id, value) => {
            if let Some(index) = find(record, *id) {
                record.instances[index]
                    .labels
                    .insert("l".into(), value.to_string());
            }
        }
        Mutation::NodeLabel(value) => drop(record.labels.insert("n".into(), value.to_string())),
        Mutation::Status(id, value) => {
            if let Some(index) = find(record, *id) {
                record.instances[index].status = vec![*value].into();
            }
        }
        Mutation::NodeStatus(value) => record.status = vec![*value].into(),
    });

    assert!(
        matches!(outcome, Ok(_) | Err(PublishError::InvalidTransition { .. })),
        "{outcome:?}"
    );
}

proptest! {
    /// Replicas converge despite lost updates, both directly and through a relay.
    #[test]
    fn any_mix_of_deltas_and_patches_converges(
        steps in proptest::collection::vec((mutation(), 0..5u8), 1..120),
    ) {
        let local = LocalRecord::new(record(name(3), 1, 1, 2));
        let mut relay = new_store(&[(3, 1)]);
        let mut downstream = new_store(&[(3, 1)]);
        for (mutation, delivery) in &steps {
            apply_mutation(&local, mutation);
            let (latest, delta) = local.get_with_delta();
            let update = broadcast(name(3), 1, latest.version, delta);
            if *delivery > 0 {
                relay.on_broadcast(&update);
            }
            if *delivery > 1 && relay.outdated().contains(&name(3)) {
                let _stale_or_gap = relay.apply_patch(RecordPatch::full(&latest, stored_version(&relay)));
            }
            if *delivery > 2 && let Some(record) = relay.record(&name(3)) {
                let _stale_or_gap = downstream.apply_patch(RecordPatch::full(record, stored_version(&downstream)));
            }
            if *delivery > 3 {
                downstream.on_broadcast(&update);
            }
            for store in [&relay, &downstream] {
                let stored = store.record(&name(3)).filter(|stored| stored.version == latest.version);
                if let Some(stored) = stored {
                    prop_assert_eq!(without_versions(stored), without_versions(&latest));
                }
            }
        }
        let latest = local.get();
        for store in [&mut relay, &mut downstream] {
            let _result = store.apply_patch(RecordPatch::full(&latest, stored_version(store)));
            prop_assert_eq!(without_versions(store.record(&name(3)).expect("record exists")), without_versions(&latest));
        }
    }
}

/// Simulated cluster with random message delay and loss.
pub(super) struct SimNetwork {
    pub(super) machines: Vec<DirectoryStateMachine>,
    local_records: Vec<LocalRecord>,
    now: Duration,
    inflight: BTreeMap<(Duration, u64), SimMessage>,
    last_seq: u64,
    ticks: Vec<Duration>,
    rng: StdRng,
    loss: f64,
    gossip_enabled: bool,
    pub(super) messages: usize,
    pub(super) bytes: usize,
    pub(super) max_message_bytes: usize,
    /// Response bytes sent, by node index.
    pub(super) response_bytes: BTreeMap<usize, usize>,
}

enum SimMessage {
    Request(usize, usize, u64, DirectoryRequest),
    Response(usize, u64, Option<DirectoryResponse>),
    Broadcast(usize, RecordBroadcast),
}

impl SimNetwork {
    pub(super) fn new(nodes: usize, instances: usize, seed: u64, loss: f64) -> Self {
        let records = (0..nodes).map(|index| record(name(index), 1, 1, instances));
        let local_records: Vec<LocalRecord> = records.map(LocalRecord::new).collect();
        let machine = |(index, local): (usize, &LocalRecord)| {
            DirectoryStateMachine::new(local.get(), seed + index as u64, Duration::ZERO)
        };
        let machines = local_records.iter().enumerate().map(machine).collect();
        Self {
            machines,
            local_records,
            now: Duration::ZERO,
            inflight: BTreeMap::new(),
            last_seq: 0,
            ticks: vec![Duration::ZERO; nodes],
            rng: StdRng::seed_from_u64(seed),
            loss,
            gossip_enabled: true,
            messages: 0,
            bytes: 0,
            max_message_bytes: 0,
            response_bytes: BTreeMap::new(),
        }
    }

    /// Gives every node the full member list.
    pub(super) fn connect_all(&mut self) {
        let all = members((0..self.machines.len()).map(|index| (name(index), 1)));
        for index in 0..self.machines.len() {
            self.machines[index].set_members(&others(&all, index), self.now);
            self.apply_effects(index);
        }
    }

    /// Gives node `index` the record of `other`, bypassing the network.
    pub(super) fn seed_record(&mut self, index: usize, other: usize) {
        let record = self.local_records[other].get();
        let now = self.now;
        let entry = DigestEntry {
            node: name(other),
            stamp: VersionStamp {
                incarnation: Incarnation(1),
                address_hash: address_hash(record.address),
                version: record.version,
                is_full: true,
            },
        };
        if self.machines[index].store().record(&name(other)).is_some() {
            return;
        }

        // A pushed version triggers a pull, which is served synchronously.
        self.machines[index].handle_request(
            &name(other),
            &DirectoryRequest::Repair(RepairRequest {
                digests: Vec::new(),
                pushed: vec![entry],
            }),
            now,
        );
        for effect in self.machines[index].take_effects() {
            let DirectoryEffect::SendRequest {
                request_id,
                request: DirectoryRequest::Pull { queries, .. },
                ..
            } = effect
            else {
                continue;
            };

            let to_patch = |query: &RecordQuery| {
                RecordPatch::full(&self.local_records[Self::node_index(&query.node)].get(), 0)
            };
            let patches: Vec<RecordPatch> = queries.iter().map(to_patch).collect();
            let num_processed =
                u32::try_from(patches.len()).expect("patch count should fit in u32");

            self.machines[index].on_response(
                request_id,
                Some(DirectoryResponse::Patches {
                    num_processed,
                    patches,
                }),
                now,
            );
        }

        self.ticks[index] = self.machines[index].next_tick();
    }

    /// Adds the last node to the cluster.
    pub(super) fn join(&mut self, index: usize) {
        let all = members((0..self.machines.len()).map(|index| (name(index), 1)));
        for node in 0..self.machines.len() {
            self.machines[node].set_members(&others(&all, node), self.now);
            self.apply_effects(node);
        }
        assert_eq!(self.machines[index].store().num_peers(), index);
    }

    fn node_index(node: &NodeId) -> usize {
        node.as_str()
            .trim_start_matches('n')
            .parse()
            .expect("node name should end in an index")
    }

    fn send(&mut self, message: SimMessage, length: usize) {
        self.messages += 1;
        self.bytes += length;
        self.max_message_bytes = self.max_message_bytes.max(length);
        if self.rng.random_bool(self.loss) {
            // Simulate the requester's RPC timeout.
            if let SimMessage::Request(from, _, request_id, _)
            | SimMessage::Response(from, request_id, _) = message
            {
                self.enqueue(
                    self.now + SECOND,
                    SimMessage::Response(from, request_id, None),
                );
            }
            return;
        }
        let delay = Duration::from_micros(self.rng.random_range(200..20_000));
        self.enqueue(self.now + delay, message);
    }

    fn enqueue(&mut self, deliver_at: Duration, message: SimMessage) {
        self.last_seq += 1;
        self.inflight.insert((deliver_at, self.last_seq), message);
    }

    fn apply_effects(&mut self, index: usize) {
        for effect in self.machines[index].take_effects() {
            match effect {
                DirectoryEffect::SendRequest {
                    request_id,
                    to,
                    request,
                } => {
                    assert!(request.is_within_limits());
                    let length = rmp_serde::to_vec(&request).expect("encodes").len();
                    self.send(
                        SimMessage::Request(index, Self::node_index(&to), request_id, request),
                        length,
                    );
                }
                DirectoryEffect::Announce(version, delta) if self.gossip_enabled => {
                    let update = RecordBroadcast {
                        sender: Some(name(index)),
                        ..broadcast(name(index), 1, version, delta)
                    };
                    for to in 0..self.machines.len() {
                        self.send(SimMessage::Broadcast(to, update.clone()), 0);
                    }
                }
                DirectoryEffect::Announce(..)
                | DirectoryEffect::Publish(_)
                | DirectoryEffect::Down(..) => {}
            }
        }

        self.ticks[index] = self.machines[index].next_tick();
    }

    fn deliver(&mut self, message: SimMessage) {
        match message {
            SimMessage::Request(from, to, request_id, request) => {
                let response = self.machines[to].handle_request(&name(from), &request, self.now);
                assert!(response.is_within_limits());
                let length = rmp_serde::to_vec(&response).expect("encodes").len();
                *self.response_bytes.entry(to).or_default() += length;
                self.apply_effects(to);
                self.send(
                    SimMessage::Response(from, request_id, Some(response)),
                    length,
                );
            }
            SimMessage::Response(to, request_id, response) => {
                self.machines[to].on_response(request_id, response, self.now);
                self.apply_effects(to);
            }
            SimMessage::Broadcast(to, broadcast) => {
                self.machines[to].on_broadcast(&broadcast, self.now);
                self.apply_effects(to);
            }
        }
    }

    /// Runs until `done` and returns the simulated time taken. Panics after `limit`.
    pub(super) fn run_until(
        &mut self,
        limit: Duration,
        description: &str,
        done: impl Fn(&Self) -> bool,
    ) -> Duration {
        let start = self.now;
        loop {
            // Evaluating `done` costs more than a step, so steps are batched.
            for _ in 0..20 {
                self.step();
            }
            if done(self) {
                return self.now - start;
            }
            assert!(
                self.now < start + limit,
                "{description}: timed out after {limit:?}"
            );
        }
    }

    fn step(&mut self) {
        let next_delivery = self.inflight.first_key_value().map(|((time, _), _)| *time);
        let tick = self.ticks.iter().min().copied().unwrap_or_default();
        self.now = next_delivery
            .map_or(tick, |time| time.min(tick))
            .max(self.now);
        if next_delivery.is_some_and(|time| time <= self.now) {
            if let Some((_, message)) = self.inflight.pop_first() {
                self.deliver(message);
            }
            return;
        }
        for node in (0..self.machines.len())
            .filter(|node| self.ticks[*node] <= self.now)
            .collect::<Vec<_>>()
        {
            self.machines[node].tick(self.now);
            self.apply_effects(node);
        }
    }

    pub(super) fn is_converged(&self) -> bool {
        let root = self.machines[0].store().digest().root();
        self.machines.iter().all(|machine| {
            machine.store().digest().root() == root && machine.store().outdated().is_empty()
        })
    }
}

fn others(all: &BTreeMap<NodeId, MemberView>, index: usize) -> BTreeMap<NodeId, MemberView> {
    let mut others = all.clone();
    others.remove(&name(index));
    others
}

#[test]
fn converges_despite_loss_and_reordering() {
    for (seed, loss) in [(1, 0.0), (2, 0.2), (3, 0.5)] {
        let mut net = SimNetwork::new(30, 3, seed, loss);
        net.connect_all();
        net.run_until(120 * SECOND, "first records", SimNetwork::is_converged);

        for round in 0..20 {
            let index = net.rng.random_range(0..30);
            let local = net.local_records[index].clone();
            let mutation = match round % 3 {
                0 => Mutation::Add(10 + round),
                1 => Mutation::Remove(round),
                _ => Mutation::Label(0, round as u8),
            };
            apply_mutation(&local, &mutation);
            let now = net.now;
            let (record, delta) = local.get_with_delta();
            net.machines[index].set_local_record(record, delta, now);
            net.apply_effects(index);
        }

        let elapsed = net.run_until(240 * SECOND, "changes", |net| {
            net.is_converged()
                && net.local_records.iter().enumerate().all(|(index, local)| {
                    let stored = net.machines[(index + 1) % 30].store().record(&name(index));
                    stored.is_some_and(|stored| stored.version == local.get().version)
                })
        });
        println!("seed {seed}, loss {loss}: converged in {elapsed:?}");

        for (index, local) in net.local_records.iter().enumerate() {
            for machine in &net.machines {
                let stored = machine.store().record(&name(index)).expect("record exists");
                assert_eq!(
                    without_versions(stored),
                    without_versions(&local.get()),
                    "seed {seed}"
                );
            }
        }
    }
}

#[test]
fn anti_entropy_converges_without_broadcasts() {
    let mut net = SimNetwork::new(20, 1, 7, 0.1);
    net.gossip_enabled = false;
    net.connect_all();
    net.run_until(120 * SECOND, "first records", SimNetwork::is_converged);

    for index in [3, 11] {
        let local = net.local_records[index].clone();
        apply_mutation(&local, &Mutation::Add(9));
        let now = net.now;
        net.machines[index].set_local_record(local.get(), None, now);
        net.apply_effects(index);
    }

    let has_updates = |net: &SimNetwork| {
        net.machines.iter().all(|machine| {
            [3, 11].iter().all(|index| {
                machine
                    .store()
                    .record(&name(*index))
                    .is_some_and(|stored| stored.version == 2)
            })
        })
    };
    let elapsed = net.run_until(60 * SECOND, "anti-entropy convergence", |net| {
        has_updates(net) && net.is_converged()
    });
    println!("anti-entropy spread two changes to 20 nodes in {elapsed:?}");
}

#[test]
fn pull_load_is_spread_across_relays() {
    let mut net = SimNetwork::new(100, 1, 5, 0.0);
    net.connect_all();
    net.run_until(120 * SECOND, "first records", SimNetwork::is_converged);
    net.response_bytes.clear();

    let local = net.local_records[0].clone();
    apply_mutation(&local, &Mutation::Add(9));
    let now = net.now;
    let (record, _) = local.get_with_delta();
    net.gossip_enabled = false;
    net.machines[0].set_local_record(record.clone(), None, now);
    net.apply_effects(0);

    // Model gossip as a broadcast tree with a fan-out of 3.
    for to in 1..100_usize {
        let sender = Some(name((to - 1) / 3));
        let update = RecordBroadcast {
            sender,
            ..broadcast(name(0), 1, record.version, None)
        };
        net.enqueue(
            now + Duration::from_millis(200 * (1 + u64::from(to.ilog(3)))),
            SimMessage::Broadcast(to, update),
        );
    }

    net.run_until(60 * SECOND, "one change", SimNetwork::is_converged);
    let sources: BTreeSet<usize> = net.response_bytes.keys().copied().collect();
    println!(
        "one record pulled by 99 from {} different nodes",
        sources.len()
    );
    assert!(sources.len() > 15, "{sources:?}");
}
