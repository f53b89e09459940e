//! I/O-free state machine of the discovery protocol.
//!
//! The caller supplies the time (`now`, from an arbitrary origin) and a random seed, and drains the
//! effects after each call. At most one anti-entropy round runs at a time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_ids::{Incarnation, NodeId};
use starling_metrics::Metric;

use super::protocol::{DirectoryRequest, DirectoryResponse};
use super::pull_scheduler::PullScheduler;
use super::{
    BroadcastOutcome, DigestEntry, MAX_DIGEST_ENTRIES, NodeRecord, PatchRejectReason, RecordDelta,
    RecordStore, Snapshot, protocol,
};
use crate::anti_entropy;
use crate::membership::{MemberView, RecordBroadcast};

/// Clusters with more nodes than this publish at most one snapshot per [`COALESCE_INTERVAL`].
pub const COALESCE_THRESHOLD: usize = 256;
/// Minimum time between snapshots in a large cluster.
pub const COALESCE_INTERVAL: Duration = Duration::from_millis(25);
/// Delay before pulling a new member's record. If gossip announces the record in the meantime, it
/// is pulled from the peer that relayed the announcement.
const BROADCAST_GRACE_PERIOD: Duration = Duration::from_millis(100);
/// Page limit per anti-entropy round, sufficient for 16,000 differing records.
const MAX_SYNC_PAGES: u32 = 64;
/// An anti-entropy round is abandoned after this long without progress.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Side effect that the caller must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DirectoryEffect {
    /// Send a request and pass the result to [`DirectoryStateMachine::on_response`].
    SendRequest {
        /// Correlates the response with this request.
        request_id: u64,
        /// Destination node.
        to: NodeId,
        /// Message to send.
        request: DirectoryRequest,
    },
    /// Publish a new snapshot.
    Publish(Arc<Snapshot>),
    /// Broadcast the local record's version and optional delta.
    Announce(u64, Option<RecordDelta>),
    /// Record that a member failed or left, with no newer incarnation known.
    Down(NodeId, Incarnation),
}

#[derive(Debug)]
struct SyncRound {
    request_id: u64,
    peer: NodeId,
    sent_at: Duration,
    pages: u32,
}

/// Discovery state of one node: record replicas, pending pulls and anti-entropy.
#[derive(Debug)]
pub struct DirectoryStateMachine {
    store: RecordStore,
    pulls: PullScheduler,
    sync: Option<SyncRound>,
    next_sync: Duration,
    published_at: Option<Duration>,
    stale_snapshot: bool,
    now: Duration,
    last_request_id: u64,
    rng: StdRng,
    effects: Vec<DirectoryEffect>,
}

impl DirectoryStateMachine {
    /// Creates a state machine with no known peers.
    pub fn new(local_record: Arc<NodeRecord>, seed: u64, now: Duration) -> Self {
        Self {
            store: RecordStore::new(local_record),
            pulls: PullScheduler::default(),
            sync: None,
            next_sync: now,
            published_at: None,
            stale_snapshot: true,
            now,
            last_request_id: 0,
            rng: StdRng::seed_from_u64(seed),
            effects: Vec::new(),
        }
    }

    /// Returns the record replicas.
    pub const fn store(&self) -> &RecordStore {
        &self.store
    }

    /// Drains the pending effects.
    pub fn take_effects(&mut self) -> Vec<DirectoryEffect> {
        std::mem::take(&mut self.effects)
    }

    /// Returns the deadline for the next call to [`Self::tick`].
    pub fn next_tick(&self) -> Duration {
        let publish_deadline = self
            .published_at
            .filter(|_| self.stale_snapshot)
            .map(|last| last + COALESCE_INTERVAL);
        let sync_deadline = self.sync.as_ref().map(|sync| sync.sent_at + SYNC_TIMEOUT);
        let deadlines = [publish_deadline, sync_deadline, self.pulls.next_deadline()];
        let deadlines = deadlines.into_iter().flatten();
        deadlines.fold(self.next_sync, Duration::min).max(self.now)
    }

    /// Replaces the local record and announces its version, with `delta` if there is one.
    pub fn set_local_record(
        &mut self,
        local_record: Arc<NodeRecord>,
        delta: Option<RecordDelta>,
        now: Duration,
    ) {
        let version = local_record.version;
        if version == self.store.local_record().version {
            return;
        }
        self.store.set_local_record(local_record);
        self.effects.push(DirectoryEffect::Announce(version, delta));
        self.flush(now);
    }

    /// Applies a new gossip member list.
    pub fn set_members(&mut self, members: &BTreeMap<NodeId, MemberView>, now: Duration) {
        let was_alone = self.store.num_peers() == 0;
        let diff = self.store.set_members(members);
        let outdated = self.store.outdated();
        self.pulls.retain(|node| outdated.contains(node));

        for (node, incarnation) in diff.removed {
            if !members.contains_key(&node) {
                self.effects.push(DirectoryEffect::Down(node, incarnation));
            }
        }

        let just_joined = was_alone && !diff.added.is_empty();
        if just_joined {
            let version = self.store.local_record().version;
            self.effects.push(DirectoryEffect::Announce(version, None));
            self.next_sync = now;
        }

        // The grace period only serves to spread pulls across peers. Skip it in a small cluster, or
        // if this node has just joined and needs every record.
        let wait = if just_joined || self.store.num_peers() <= 16 {
            Duration::ZERO
        } else {
            BROADCAST_GRACE_PERIOD
        };
        for node in diff.added {
            let not_before = now + wait + self.jitter();
            self.pulls.enqueue(&node, None, not_before);
        }

        self.flush(now);
    }

    /// Handles a gossiped record version.
    pub fn on_broadcast(&mut self, broadcast: &RecordBroadcast, now: Duration) {
        if self.store.on_broadcast(broadcast) == BroadcastOutcome::NeedsPull {
            let not_before = now + self.jitter();
            self.pulls
                .enqueue(&broadcast.node, broadcast.sender.as_ref(), not_before);
        }
        self.flush(now);
    }

    /// Records whether this node can connect to the given incarnation (process start) of `node`.
    pub fn set_reachable(
        &mut self,
        node: &NodeId,
        incarnation: Incarnation,
        reachable: bool,
        now: Duration,
    ) {
        self.store.set_reachable(node, incarnation, reachable);
        self.flush(now);
    }

    /// Runs expired timers.
    pub fn tick(&mut self, now: Duration) {
        self.sync.take_if(|sync| sync.sent_at + SYNC_TIMEOUT <= now);
        if now >= self.next_sync {
            self.next_sync = now
                + sync_interval(self.store.num_peers()).mul_f64(self.rng.random_range(0.75..1.25));
            self.begin_sync(now);
        }
        self.flush(now);
    }

    /// Handles a request from a peer.
    pub fn handle_request(
        &mut self,
        from: &NodeId,
        request: &DirectoryRequest,
        now: Duration,
    ) -> DirectoryResponse {
        if let DirectoryRequest::Repair(repair) = request {
            for entry in repair.pushed.iter().take(MAX_DIGEST_ENTRIES) {
                self.on_remote_entry(entry, from, now);
            }
            self.flush(now);
        }
        protocol::handle_request(&self.store, request)
    }

    /// Handles the result of an outgoing request; `None` means that the request failed.
    pub fn on_response(
        &mut self,
        request_id: u64,
        response: Option<DirectoryResponse>,
        now: Duration,
    ) {
        let is_sync_response = self
            .sync
            .as_ref()
            .is_some_and(|sync| sync.request_id == request_id);

        match response.filter(DirectoryResponse::is_within_limits) {
            Some(response) if is_sync_response => self.advance_sync(response, now),
            None if is_sync_response => self.sync = None,
            Some(DirectoryResponse::Patches {
                num_processed,
                patches,
            }) if self.pulls.is_inflight(request_id) => {
                patches
                    .into_iter()
                    .for_each(|patch| self.apply_patch(patch));
                let num_processed = num_processed as usize;
                self.pulls
                    .on_response(&self.store, request_id, num_processed, &mut self.rng, now);
                metrics::counter!(Metric::DiscoveryPulls.name(), "outcome" => "ok").increment(1);
            }
            _ => {
                if self.pulls.on_failure(request_id, &mut self.rng, now) {
                    metrics::counter!(Metric::DiscoveryPulls.name(), "outcome" => "failed")
                        .increment(1);
                }
            }
        }

        self.flush(now);
    }

    fn apply_patch(&mut self, patch: super::RecordPatch) {
        let node = patch.node.clone();
        match self.store.apply_patch(patch) {
            Ok(_) if !self.store.outdated().contains(&node) => self.pulls.remove(&node),
            Ok(_) => {}
            Err(PatchRejectReason::VersionGap) => self.pulls.require_full_record(&node),
            Err(PatchRejectReason::Stale) => {
                metrics::counter!(Metric::StaleIncarnationRejected.name(), "kind" => "record")
                    .increment(1);
            }
            Err(reason) => tracing::debug!(%node, %reason, "record patch rejected"),
        }
    }

    fn begin_sync(&mut self, now: Duration) {
        if self.sync.is_some() {
            return;
        }
        let random_index = self.rng.random_range(0..usize::MAX);
        let Some(peer) = self.store.pick_peer(random_index).cloned() else {
            return;
        };
        let request = DirectoryRequest::CompareRoot(self.store.digest().root());
        let request_id = self.send_request(peer.clone(), request);
        self.sync = Some(SyncRound {
            request_id,
            peer,
            sent_at: now,
            pages: 0,
        });
    }

    fn advance_sync(&mut self, response: DirectoryResponse, now: Duration) {
        let Some(mut sync) = self.sync.take() else {
            return;
        };

        let next = match response {
            DirectoryResponse::OutOfSync if sync.pages == 0 => {
                Some(anti_entropy::start(self.store.digest()))
            }
            DirectoryResponse::Repair(response) if sync.pages > 0 => {
                for entry in &response.entries {
                    let known = self.store.digest().stamp(&entry.node);
                    if known.is_none_or(|known| known < entry.stamp) {
                        self.on_remote_entry(entry, &sync.peer, now);
                    }
                }
                anti_entropy::follow_up(self.store.digest(), &response)
            }
            _ => None,
        };

        sync.pages += 1;
        if let Some(request) = next.filter(|_| sync.pages <= MAX_SYNC_PAGES) {
            let request = DirectoryRequest::Repair(request);
            sync.request_id = self.send_request(sync.peer.clone(), request);
            sync.sent_at = now;
            self.sync = Some(sync);
        }
    }

    /// Queues a pull from `peer` if `entry` shows that it has a newer or more complete copy of the
    /// record.
    fn on_remote_entry(&mut self, entry: &DigestEntry, peer: &NodeId, now: Duration) {
        let broadcast = RecordBroadcast {
            node: entry.node.clone(),
            incarnation: entry.stamp.incarnation,
            addr_hash: entry.stamp.address_hash,
            version: entry.stamp.version,
            delta: None,
            sender: None,
        };
        let is_current = self.store.is_current_process(&broadcast);
        self.store.on_broadcast(&broadcast);
        let useful = entry.stamp.is_full || self.store.record(&entry.node).is_none();
        if is_current && useful && self.store.outdated().contains(&entry.node) {
            self.pulls.enqueue(&entry.node, Some(peer), now);
        }
    }

    fn send_request(&mut self, to: NodeId, request: DirectoryRequest) -> u64 {
        self.last_request_id += 1;
        self.effects.push(DirectoryEffect::SendRequest {
            request_id: self.last_request_id,
            to,
            request,
        });
        self.last_request_id
    }

    /// Starts due pulls and publishes a snapshot if needed.
    fn flush(&mut self, now: Duration) {
        self.now = self.now.max(now);

        for (request_id, to, request) in self.pulls.schedule(
            &self.store,
            &mut self.last_request_id,
            &mut self.rng,
            self.now,
        ) {
            self.effects.push(DirectoryEffect::SendRequest {
                request_id,
                to,
                request,
            });
        }

        self.stale_snapshot |= self.store.take_changed();
        let interval_elapsed = self
            .published_at
            .is_none_or(|last| self.now >= last + COALESCE_INTERVAL);
        if self.stale_snapshot && (interval_elapsed || self.store.num_peers() < COALESCE_THRESHOLD)
        {
            self.stale_snapshot = false;
            self.published_at = Some(self.now);
            self.effects
                .push(DirectoryEffect::Publish(Arc::new(self.store.snapshot())));
        }
    }

    /// Returns a random delay, so that nodes do not all pull a changed record at once. The maximum
    /// grows from 1 ms with 5 peers to 2 s with 10,000.
    fn jitter(&mut self) -> Duration {
        let max_jitter =
            Duration::from_micros(200 * self.store.num_peers() as u64).min(Duration::from_secs(2));
        max_jitter.mul_f64(self.rng.random_range(0.0..1.0))
    }
}

/// Returns the mean anti-entropy interval for a node with `num_peers` peers.
pub fn sync_interval(num_peers: usize) -> Duration {
    Duration::from_secs(match num_peers {
        0..=64 => 2,
        65..=1024 => 4,
        _ => 8,
    })
}
