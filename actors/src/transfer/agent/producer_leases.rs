//! The producer leases of one KV pool: pinned blocks and the grants that let peers read them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_engine::backend::BlockSlot;
use starling_kv_transport::Descriptor;
use starling_kv_transport::Direction;
use starling_kv_transport::Grant;
use starling_kv_transport::GrantToken;
use starling_kv_transport::Grants;
use starling_kv_transport::RegionId;
use starling_metrics::Metric;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::watch;

use crate::engine_handle::blocks::Blocks;
use crate::transfer::lease::End;
use crate::transfer::lease::HolderTicket;
use crate::transfer::lease::Limits;
use crate::transfer::lease::producer::Asked;
use crate::transfer::lease::producer::Holder;
use crate::transfer::lease::producer::HolderEffect;
use crate::transfer::lease::producer::Refusal;
use super::connector::KvFace;
use super::lease_guards::ProducerLease;
use super::message::ProducerOp;
use super::message::TableId;

/// How often revoked grants are checked for remaining readers.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(2);

struct Entry {
    region: RegionId,
    tokens: Vec<GrantToken>,
    end: watch::Sender<Option<End>>,
}

/// Drives a [`Holder`] and performs its effects. Dropping the table ends its leases.
pub(super) struct ProducerLeases {
    id: TableId,
    pub(super) kv: Arc<KvFace>,
    grants: Arc<Grants>,
    leases: Holder,
    entries: HashMap<HolderTicket, Entry>,
}

impl ProducerLeases {
    pub(super) fn new(id: TableId, kv: Arc<KvFace>, grants: Arc<Grants>) -> Self {
        let leases = Holder::new(kv.party.clone(), kv.layout, kv.memory.block_bytes, Limits::default())
            .shaped(kv.shape, kv.numbers);
        Self { id, kv, grants, leases, entries: HashMap::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.leases.open_tickets()
    }

    pub(super) fn open(
        &mut self,
        now: Duration,
        request: Asked,
        memory: Descriptor,
        permit: OwnedSemaphorePermit,
    ) -> Result<ProducerLease, Fault> {
        let (ticket, effects) = self.leases.open(now, request).map_err(|refusal| refused(&refusal))?;
        let (sender, end) = watch::channel(None);
        self.entries.insert(ticket, Entry { region: memory.region, tokens: Vec::new(), end: sender });
        metrics::gauge!(Metric::TransferTickets.name(), "side" => "producer").increment(1.0);
        self.apply(effects);
        Ok(ProducerLease { ticket, memory, end, agent: self.kv.agent.clone(), table: self.id, permit: Some(permit) })
    }

    pub(super) fn handle(&mut self, now: Duration, ticket: HolderTicket, op: ProducerOp) {
        match op {
            ProducerOp::Grant { pins, reply } => {
                let Some(token) = self.issue_grant(ticket, pins.slots()) else { return };
                let effects = self.leases.pinned(ticket, &pins.take());
                self.apply(effects);
                reply.send(token).ok();
            }
            ProducerOp::Apply { attempt, op, reply } => {
                let Ok(effects) = self.leases.said(now, ticket, attempt, op) else { return };
                self.apply(effects);
                self.renew_grants(ticket);
                reply.send(()).ok();
            }
            ProducerOp::Close { end, .. } => self.close(ticket, end),
        }
    }

    pub(super) fn sweep(&mut self, now: Duration) {
        let effects = self.leases.tick(now);
        self.apply(effects);
    }

    fn close(&mut self, ticket: HolderTicket, end: End) {
        let effects = self.leases.end(ticket, end);
        self.apply(effects);
    }

    fn issue_grant(&mut self, ticket: HolderTicket, slots: &[BlockSlot]) -> Option<GrantToken> {
        let entry = self.entries.get_mut(&ticket)?;
        let bytes = self.kv.memory.block_bytes;
        let ranges = slots.iter().map(|slot| u64::from(slot.0) * bytes).map(|start| start..start + bytes).collect();
        let token = GrantToken(rand::random());
        let expires = Instant::now() + Limits::default().lease;
        self.grants.issue(Grant { token, direction: Direction::Pull, region: entry.region, ranges, expires }).ok()?;
        entry.tokens.push(token);
        Some(token)
    }

    fn renew_grants(&self, ticket: HolderTicket) {
        let Some(entry) = self.entries.get(&ticket) else { return };
        let now = Instant::now();
        for token in &entry.tokens {
            self.grants.renew(*token, now + Limits::default().lease, now);
        }
    }

    fn apply(&mut self, effects: Vec<HolderEffect>) {
        // A lease's `Release` directly follows its `Ended`, so grants are revoked before blocks are unpinned.
        let mut in_use = Vec::new();
        for effect in effects {
            match effect {
                HolderEffect::Ended { ticket, end, .. } => {
                    let Some(entry) = self.entries.remove(&ticket) else { continue };
                    metrics::gauge!(Metric::TransferTickets.name(), "side" => "producer").decrement(1.0);
                    metrics::counter!(Metric::TransferEnded.name(), "side" => "producer", "outcome" => end.label()).increment(1);
                    in_use = entry.tokens;
                    in_use.retain(|token| self.grants.revoke(*token) > 0);
                    entry.end.send_replace(Some(end));
                }
                HolderEffect::Release { slots, .. } => self.unpin(slots, std::mem::take(&mut in_use)),
            }
        }
    }

    /// Unpins blocks once the reads under the revoked grants `in_use` have finished. A frozen peer delays this by at
    /// most one lease period; by then its own lease has expired, and it verifies checksums in any case.
    fn unpin(&self, slots: Vec<BlockSlot>, in_use: Vec<GrantToken>) {
        let pins = Blocks::new(slots, &self.kv.port.returns);
        if in_use.is_empty() {
            return;
        }
        let grants = self.grants.clone();
        let deadline = Instant::now() + Limits::default().lease;
        // The worker owns this task, so the wait survives an agent restart.
        self.kv.port.tasks.spawn(async move {
            while in_use.iter().any(|token| grants.in_flight(*token) > 0) && Instant::now() < deadline {
                tokio::time::sleep(READER_POLL_INTERVAL).await;
            }
            drop(pins);
        });
    }
}

impl Drop for ProducerLeases {
    fn drop(&mut self) {
        for ticket in self.entries.keys().copied().collect::<Vec<_>>() {
            self.close(ticket, End::Broken);
        }
    }
}

fn refused(refusal: &Refusal) -> Fault {
    if let Some(metric) = refusal.counts() {
        metrics::counter!(metric.name()).increment(1);
    }
    let kind = match refusal {
        Refusal::Stale { .. } | Refusal::OldAttempt { .. } => FaultKind::StaleIncarnation,
        Refusal::Layout { .. } => FaultKind::Invalid,
        Refusal::Busy { .. } => FaultKind::Overloaded,
    };
    Fault::new(kind, refusal.to_string())
}
