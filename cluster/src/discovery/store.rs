//! Stores a replica of each member's service discovery record and tracks which replicas are
//! outdated.
//!
//! A replica describes one process, identified by node ID, incarnation (boot counter) and address.
//! It is dropped when gossip reports that the process is down or that another process has taken
//! over its node ID.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use starling_ids::{Incarnation, NodeId};
use thiserror::Error;

use super::patch::PatchError;
use super::{NodeRecord, NodeState, NodeView, RecordPatch, Snapshot, VersionDigest, VersionStamp};
use crate::membership::{MemberView, RecordBroadcast, address_hash};

/// Reason why the store rejected a patch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum PatchRejectReason {
    /// The node that the record describes is unknown or down.
    #[error("not a member")]
    NotMember,
    /// The patch is from another incarnation or address, or is older than the replica.
    #[error("stale")]
    Stale,
    /// The replica does not match the patch's base version.
    #[error("base version is missing")]
    VersionGap,
    /// The patch is malformed or oversized, or targets the local record.
    #[error("invalid patch")]
    Invalid,
}

/// Result of handling a record broadcast.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BroadcastOutcome {
    /// The version is already known, or the process is not a current member.
    Ignored,
    /// The piggybacked delta was applied.
    Applied,
    /// The replica is outdated and must be pulled.
    NeedsPull,
}

#[derive(Debug)]
struct PeerState {
    member: MemberView,
    record: Arc<NodeRecord>,
    /// Highest version reported by a broadcast or digest.
    latest_version: u64,
    /// Last connectivity report for this peer: its incarnation and whether it was reachable.
    link: Option<(Incarnation, bool)>,
}

impl PeerState {
    fn is_outdated(&self) -> bool {
        self.record.version == 0 || self.record.partial || self.latest_version > self.record.version
    }

    fn stamp(&self) -> Option<VersionStamp> {
        (self.record.version > 0).then(|| stamp(&self.record))
    }

    fn view(&self) -> NodeView {
        let unreachable = self.link.is_some_and(|(incarnation, reachable)| {
            incarnation > self.member.incarnation || !reachable
        });
        let state = match (self.member.suspect, unreachable) {
            (true, _) => NodeState::Suspect,
            (false, true) => NodeState::Unreachable,
            (false, false) => NodeState::Alive,
        };
        NodeView {
            record: self.record.clone(),
            state,
        }
    }
}

/// The local record and the replicas of all peers' records.
#[derive(Debug)]
pub struct RecordStore {
    local_record: Arc<NodeRecord>,
    peers: BTreeMap<NodeId, PeerState>,
    outdated: BTreeSet<NodeId>,
    digest: VersionDigest,
    /// Derived from the fields above and sorted by node ID.
    views: Vec<NodeView>,
    changed: bool,
}

impl RecordStore {
    /// Creates a store containing only the local record.
    pub fn new(local_record: Arc<NodeRecord>) -> Self {
        let mut digest = VersionDigest::default();
        digest.set(&local_record.node, Some(stamp(&local_record)));
        let views = vec![NodeView {
            record: local_record.clone(),
            state: NodeState::Alive,
        }];
        Self {
            local_record,
            peers: BTreeMap::new(),
            outdated: BTreeSet::new(),
            digest,
            views,
            changed: true,
        }
    }

    /// Replaces the local record.
    pub fn set_local_record(&mut self, local_record: Arc<NodeRecord>) {
        self.digest
            .set(&local_record.node, Some(stamp(&local_record)));
        self.upsert_view(NodeView {
            record: local_record.clone(),
            state: NodeState::Alive,
        });
        self.local_record = local_record;
    }

    /// Applies a gossip member list and returns the changes. A new address within one incarnation
    /// counts as a new process: two processes had claimed the same name.
    pub fn set_members(&mut self, members: &BTreeMap<NodeId, MemberView>) -> MembershipDiff {
        let mut diff = MembershipDiff::default();
        let removed_entry = |(node, peer): (&NodeId, &PeerState)| {
            let peer = &peer.member;
            let is_same_process = |member: &MemberView| {
                member.incarnation == peer.incarnation && member.address == peer.address
            };
            let is_current = members.get(node).is_some_and(is_same_process);
            (!is_current).then(|| (node.clone(), peer.incarnation))
        };

        diff.removed = self.peers.iter().filter_map(removed_entry).collect();
        for (node, _) in &diff.removed {
            self.remove_peer(node);
        }

        let local_node = self.local_record.node.clone();
        for (node, member) in members.iter().filter(|(node, _)| **node != local_node) {
            match self.peers.get_mut(node) {
                Some(peer) if peer.member == *member => {}
                Some(peer) => {
                    peer.member = member.clone();
                    let view = peer.view();
                    self.upsert_view(view);
                }
                None => {
                    let record = NodeRecord::new(node.clone(), member.incarnation, member.address);
                    let peer = PeerState {
                        member: member.clone(),
                        record: Arc::new(record),
                        latest_version: 0,
                        link: None,
                    };
                    self.upsert_view(peer.view());
                    self.peers.insert(node.clone(), peer);
                    self.outdated.insert(node.clone());
                    diff.added.push(node.clone());
                }
            }
        }

        diff
    }

    fn remove_peer(&mut self, node: &NodeId) {
        self.peers.remove(node);
        self.outdated.remove(node);
        self.digest.set(node, None);
        if let Ok(index) = self.view_index(node) {
            self.views.remove(index);
            self.changed = true;
        }
    }

    /// Records a gossiped version and applies its delta if possible.
    pub fn on_broadcast(&mut self, broadcast: &RecordBroadcast) -> BroadcastOutcome {
        if !self.is_current_process(broadcast) {
            return BroadcastOutcome::Ignored;
        }
        let Some(peer) = self.peers.get_mut(&broadcast.node) else {
            return BroadcastOutcome::Ignored;
        };
        if broadcast.version <= peer.record.version {
            return BroadcastOutcome::Ignored;
        }

        let is_newer = broadcast.version > peer.latest_version;
        peer.latest_version = peer.latest_version.max(broadcast.version);

        let delta = broadcast.delta.as_ref();
        match delta.and_then(|delta| delta.apply(&peer.record, broadcast.version)) {
            Some(record) => {
                self.store_record(record);
                BroadcastOutcome::Applied
            }
            None if is_newer => {
                self.outdated.insert(broadcast.node.clone());
                BroadcastOutcome::NeedsPull
            }
            None => BroadcastOutcome::Ignored,
        }
    }

    /// Returns whether the broadcast matches the member's current incarnation and address.
    pub fn is_current_process(&self, broadcast: &RecordBroadcast) -> bool {
        let same_process = |member: &MemberView| {
            member.incarnation == broadcast.incarnation
                && address_hash(member.address) == broadcast.addr_hash
        };
        self.member(&broadcast.node).is_some_and(same_process)
    }

    /// Returns the nodes whose record is missing, stale or only a summary.
    pub const fn outdated(&self) -> &BTreeSet<NodeId> {
        &self.outdated
    }

    /// Applies a patch and returns whether the replica changed.
    pub fn apply_patch(&mut self, patch: RecordPatch) -> Result<bool, PatchRejectReason> {
        if patch.node == self.local_record.node {
            return Err(PatchRejectReason::Invalid);
        }

        let peer = self
            .peers
            .get(&patch.node)
            .ok_or(PatchRejectReason::NotMember)?;
        if patch.incarnation != peer.member.incarnation || patch.address != peer.member.address {
            return Err(PatchRejectReason::Stale);
        }

        let incoming = VersionStamp {
            incarnation: patch.incarnation,
            address_hash: address_hash(patch.address),
            version: patch.version,
            is_full: patch.is_full(),
        };
        match peer.stamp() {
            _ if incoming.version == 0 => return Err(PatchRejectReason::Invalid),
            Some(current) if incoming.version < current.version => {
                return Err(PatchRejectReason::Stale);
            }
            // Do not replace a full record with a newer summary; the newer full record will follow.
            Some(current) if incoming <= current || (current.is_full && !incoming.is_full) => {
                return Ok(false);
            }
            _ => {}
        }

        let record = patch.apply(&peer.record).map_err(|error| match error {
            PatchError::VersionGap => PatchRejectReason::VersionGap,
            PatchError::Malformed => PatchRejectReason::Invalid,
        })?;
        self.store_record(record);
        Ok(true)
    }

    fn store_record(&mut self, record: NodeRecord) {
        let node = record.node.clone();
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        peer.record = Arc::new(record);
        let stamp = peer.stamp();
        let outdated = peer.is_outdated();
        let view = peer.view();
        self.digest.set(&node, stamp);
        if !outdated {
            self.outdated.remove(&node);
        }
        self.upsert_view(view);
    }

    /// Records whether this node can connect to `node`, and returns whether `node`'s state changed.
    /// Nodes start out reachable. A report about a newer incarnation than gossip knows means that
    /// the node restarted, so the old incarnation is marked unreachable.
    pub fn set_reachable(
        &mut self,
        node: &NodeId,
        incarnation: Incarnation,
        reachable: bool,
    ) -> bool {
        let Some(peer) = self.peers.get_mut(node) else {
            return false;
        };
        if incarnation < peer.member.incarnation {
            return false;
        }
        let before = peer.view();
        peer.link = Some((incarnation, reachable));
        let view = peer.view();
        let changed = view != before;
        if changed {
            self.upsert_view(view);
        }
        changed
    }

    /// Returns the record of a peer or this node, or `None` if it has not arrived yet.
    pub fn record(&self, node: &NodeId) -> Option<&Arc<NodeRecord>> {
        if *node == self.local_record.node {
            return Some(&self.local_record);
        }
        let record = &self.peers.get(node)?.record;
        (record.version > 0).then_some(record)
    }

    /// Returns the gossip state of a peer.
    pub fn member(&self, node: &NodeId) -> Option<&MemberView> {
        self.peers.get(node).map(|peer| &peer.member)
    }

    /// Returns the number of members, excluding this node.
    pub fn num_peers(&self) -> usize {
        self.peers.len()
    }

    /// Returns the first alive peer among the 64 members starting at `random_index`, wrapping
    /// around.
    pub fn pick_peer(&self, random_index: usize) -> Option<&NodeId> {
        const MAX_SCAN: usize = 64;
        let count = self.views.len();
        let alive = |view: &&NodeView| {
            view.state == NodeState::Alive && view.record.node != self.local_record.node
        };
        (0..count.min(MAX_SCAN))
            .map(|step| &self.views[random_index.wrapping_add(step) % count])
            .find(alive)
            .map(|view| &view.record.node)
    }

    /// Returns the digest of all stored record versions.
    pub const fn digest(&self) -> &VersionDigest {
        &self.digest
    }

    /// Returns this node's record.
    pub const fn local_record(&self) -> &Arc<NodeRecord> {
        &self.local_record
    }

    /// All members, this node included, sorted by name.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            nodes: self.views.clone(),
        }
    }

    /// Returns whether the snapshot changed since the previous call.
    pub const fn take_changed(&mut self) -> bool {
        std::mem::replace(&mut self.changed, false)
    }

    fn upsert_view(&mut self, view: NodeView) {
        match self.view_index(&view.record.node) {
            Ok(index) if self.views[index] == view => return,
            Ok(index) => self.views[index] = view,
            Err(index) => self.views.insert(index, view),
        }
        self.changed = true;
    }

    fn view_index(&self, node: &NodeId) -> Result<usize, usize> {
        self.views
            .binary_search_by(|view| view.record.node.cmp(node))
    }
}

/// Difference between two member lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MembershipDiff {
    /// Members that joined or were replaced by a new process.
    pub added: Vec<NodeId>,
    /// Incarnations that left, failed or were replaced.
    pub removed: Vec<(NodeId, Incarnation)>,
}

pub(super) fn stamp(record: &NodeRecord) -> VersionStamp {
    VersionStamp {
        incarnation: record.incarnation,
        address_hash: address_hash(record.address),
        version: record.version,
        is_full: !record.partial,
    }
}
