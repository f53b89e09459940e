//! Schedules pulls of other nodes' service discovery records: peer selection, batching and retries.
//!
//! A record is pulled from the peer that reported the new version, which spreads load along the
//! gossip path. Without such a peer, attempts alternate between a random member and the node that
//! the record describes. Missing records take priority over stale ones.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use starling_ids::NodeId;

use super::RecordStore;
use super::protocol::{DirectoryRequest, MAX_RECORDS_PER_PULL, RecordQuery};

/// Maximum number of in-flight pull requests.
pub const MAX_CONCURRENT_PULLS: usize = 8;
/// When more records than this are missing, their summaries (addresses and endpoints only) are
/// pulled first and the full records afterward.
pub(super) const SUMMARY_THRESHOLD: usize = 8;
/// With at most this many peers, every node can pull a record directly from its publisher without
/// overloading it.
const MAX_PEERS_FOR_DIRECT_PULL: usize = 16;
const PULL_TIMEOUT: Duration = Duration::from_secs(5);
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct PendingPull {
    preferred_peer: Option<NodeId>,
    not_before: Duration,
    failures: u32,
    inflight: bool,
    /// Set after a diff failed to apply.
    needs_full_record: bool,
}

#[derive(Debug)]
struct InflightRequest {
    peer: NodeId,
    summary_only: bool,
    nodes: Vec<NodeId>,
    sent_at: Duration,
}

impl InflightRequest {
    fn is_full(&self) -> bool {
        self.nodes.len() >= MAX_RECORDS_PER_PULL
    }
}

/// Tracks at most one pending pull per member, and the requests in flight.
#[derive(Debug, Default)]
pub(super) struct PullScheduler {
    pending: BTreeMap<NodeId, PendingPull>,
    inflight: BTreeMap<u64, InflightRequest>,
}

impl PullScheduler {
    /// Queues a pull of `node`'s record. `preferred_peer` is known to have the record.
    pub(super) fn enqueue(
        &mut self,
        node: &NodeId,
        preferred_peer: Option<&NodeId>,
        not_before: Duration,
    ) {
        let pull = self.pending.entry(node.clone()).or_insert(PendingPull {
            not_before,
            ..PendingPull::default()
        });
        pull.not_before = pull.not_before.min(not_before);
        if preferred_peer.is_some() {
            pull.preferred_peer = preferred_peer.cloned();
            pull.failures = 0;
        }
    }

    pub(super) fn require_full_record(&mut self, node: &NodeId) {
        if let Some(pull) = self.pending.get_mut(node) {
            pull.needs_full_record = true;
        }
    }

    pub(super) fn retain(&mut self, is_needed: impl Fn(&NodeId) -> bool) {
        self.pending.retain(|node, _| is_needed(node));
    }

    pub(super) fn remove(&mut self, node: &NodeId) {
        self.pending.remove(node);
    }

    /// Returns when [`Self::schedule`] next has work, or `None` if idle.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let expiry = self
            .inflight
            .values()
            .map(|request| request.sent_at + PULL_TIMEOUT)
            .min();
        if self.inflight.len() >= MAX_CONCURRENT_PULLS {
            return expiry;
        }
        let due = self
            .pending
            .values()
            .filter(|pull| !pull.inflight)
            .map(|pull| pull.not_before)
            .min();
        due.into_iter().chain(expiry).min()
    }

    /// Expires timed-out requests and returns new ones as `(request ID, peer, request)`.
    pub(super) fn schedule(
        &mut self,
        store: &RecordStore,
        last_request_id: &mut u64,
        rng: &mut StdRng,
        now: Duration,
    ) -> Vec<(u64, NodeId, DirectoryRequest)> {
        let expired = self
            .inflight
            .iter()
            .filter(|(_, request)| request.sent_at + PULL_TIMEOUT <= now);
        for request_id in expired
            .map(|(request_id, _)| *request_id)
            .collect::<Vec<_>>()
        {
            self.on_failure(request_id, rng, now);
        }

        let mut free_slots = MAX_CONCURRENT_PULLS.saturating_sub(self.inflight.len());
        if free_slots == 0 {
            return Vec::new();
        }

        let due = |(_, pull): &(&NodeId, &PendingPull)| !pull.inflight && pull.not_before <= now;
        let due = self
            .pending
            .iter()
            .filter(due)
            .map(|(node, _)| node.clone());
        let (missing, stale): (Vec<NodeId>, Vec<NodeId>) =
            due.partition(|node| store.record(node).is_none());
        let summary_only = missing.len() > SUMMARY_THRESHOLD;

        let mut batches: Vec<InflightRequest> = Vec::new();
        let mut random_peer = None;
        let missing = missing.into_iter().map(|node| (node, summary_only));
        let stale = stale.into_iter().map(|node| (node, false));
        for (node, summary_only) in missing.chain(stale) {
            let Some(peer) = self.select_peer(&node, store, &mut random_peer, rng) else {
                continue;
            };

            let can_join = |batch: &&mut InflightRequest| {
                batch.peer == peer && batch.summary_only == summary_only && !batch.is_full()
            };
            match batches.iter_mut().find(can_join) {
                Some(batch) => batch.nodes.push(node),
                None if free_slots == 0 => continue,
                None => {
                    free_slots -= 1;
                    batches.push(InflightRequest {
                        peer,
                        summary_only,
                        nodes: vec![node],
                        sent_at: now,
                    });
                }
            }

            if batches.last().is_some_and(InflightRequest::is_full) {
                random_peer = None;
            }
        }

        batches
            .into_iter()
            .map(|batch| self.start_request(store, batch, last_request_id))
            .collect()
    }

    fn start_request(
        &mut self,
        store: &RecordStore,
        batch: InflightRequest,
        last_request_id: &mut u64,
    ) -> (u64, NodeId, DirectoryRequest) {
        let mut queries = Vec::with_capacity(batch.nodes.len());
        for node in &batch.nodes {
            let Some((member, pull)) = store.member(node).zip(self.pending.get_mut(node)) else {
                continue;
            };

            pull.inflight = true;
            let base = store
                .record(node)
                .filter(|record| !record.partial && !pull.needs_full_record);
            let base_version = base.map_or(0, |record| record.version);
            queries.push(RecordQuery {
                node: node.clone(),
                incarnation: member.incarnation,
                base_version,
            });
        }

        *last_request_id += 1;
        let peer = batch.peer.clone();
        let request = DirectoryRequest::Pull {
            summary_only: batch.summary_only,
            queries,
        };
        self.inflight.insert(*last_request_id, batch);
        (*last_request_id, peer, request)
    }

    fn select_peer(
        &self,
        node: &NodeId,
        store: &RecordStore,
        random_peer: &mut Option<NodeId>,
        rng: &mut StdRng,
    ) -> Option<NodeId> {
        let pull = self.pending.get(node)?;
        let is_healthy = |peer: &&NodeId| store.member(peer).is_some_and(|member| !member.suspect);
        if let Some(preferred_peer) = pull.preferred_peer.as_ref().filter(is_healthy) {
            return Some(preferred_peer.clone());
        }
        if store.num_peers() <= MAX_PEERS_FOR_DIRECT_PULL || pull.failures % 2 == 1 {
            return Some(node.clone());
        }
        if random_peer.is_none() {
            *random_peer = store.pick_peer(rng.random_range(0..usize::MAX)).cloned();
        }
        Some(random_peer.as_ref().unwrap_or(node).clone())
    }

    /// Completes a request. Call after applying its patches to `store`.
    pub(super) fn on_response(
        &mut self,
        store: &RecordStore,
        request_id: u64,
        num_processed: usize,
        rng: &mut StdRng,
        now: Duration,
    ) {
        let Some(request) = self.inflight.remove(&request_id) else {
            return;
        };

        for (index, node) in request.nodes.iter().enumerate() {
            if !store.outdated().contains(node) {
                self.pending.remove(node);
                continue;
            }

            let Some(pull) = self.pending.get_mut(node) else {
                continue;
            };

            pull.inflight = false;
            let summary_received = request.summary_only && store.record(node).is_some();
            if summary_received || (index >= num_processed && num_processed > 0) {
                // The peer did not fail: only the summary was requested, or this record did not fit
                // in the response. Pull again without a backoff.
                pull.not_before = now;
            } else {
                pull.back_off(rng, now);
            }
        }
    }

    /// Schedules retries for a failed request. Returns `false` if the ID is unknown.
    pub(super) fn on_failure(&mut self, request_id: u64, rng: &mut StdRng, now: Duration) -> bool {
        let Some(request) = self.inflight.remove(&request_id) else {
            return false;
        };
        for node in &request.nodes {
            if let Some(pull) = self.pending.get_mut(node) {
                pull.inflight = false;
                pull.back_off(rng, now);
            }
        }
        true
    }

    pub(super) fn is_inflight(&self, request_id: u64) -> bool {
        self.inflight.contains_key(&request_id)
    }
}

impl PendingPull {
    /// Applies jittered exponential backoff and clears the preferred peer.
    fn back_off(&mut self, rng: &mut StdRng, now: Duration) {
        let backoff = INITIAL_BACKOFF
            .saturating_mul(1 << self.failures.min(8))
            .min(MAX_BACKOFF);
        self.preferred_peer = None;
        self.failures = self.failures.saturating_add(1);
        self.not_before = now + backoff.mul_f64(rng.random_range(0.5..1.0));
    }
}
