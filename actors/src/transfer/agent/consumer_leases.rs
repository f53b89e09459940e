//! The consumer leases of one KV pool: reserved blocks and the transfers that fill them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use starling_cluster::supervision::Tasks;
use starling_metrics::Metric;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc;
use tokio::sync::watch;

use crate::engine_handle::blocks::Blocks;
use crate::transfer::lease::End;
use crate::transfer::lease::Limits;
use crate::transfer::lease::Party;
use crate::transfer::lease::TakerTicket;
use crate::transfer::lease::consumer::Taker;
use crate::transfer::lease::consumer::TakerEffect;
use crate::transfer::lease::consumer::Wanted;
use super::connector::KvFace;
use super::inflight::Flight;
use super::inflight::Leg;
use super::inflight::fly;
use super::lease_guards::ConsumerLease;
use super::message::ConsumerOp;
use super::message::News;
use super::message::TableId;

/// Capacity of a lease's event channel. The last two slots are kept for `Ended` and `Settled`.
const NEWS_MAX: usize = 8;

struct Entry {
    producer: Party,
    /// Shared with in-flight transfers, so the blocks stay reserved even if the agent fails during a write.
    reserved: Arc<Blocks>,
    /// Set once the producer has accepted the lease.
    source: Option<Leg>,
    events: mpsc::Sender<News>,
    progress: watch::Sender<usize>,
}

/// Drives a [`Taker`] and performs its effects. Dropping the table ends its leases.
pub(super) struct ConsumerLeases {
    id: TableId,
    pub(super) kv: Arc<KvFace>,
    tasks: Tasks,
    leases: Taker,
    entries: HashMap<TakerTicket, Entry>,
}

impl ConsumerLeases {
    pub(super) fn new(id: TableId, kv: Arc<KvFace>, tasks: Tasks) -> Self {
        Self { id, kv, tasks, leases: Taker::new(Limits::default()), entries: HashMap::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.leases.open_tickets()
    }

    pub(super) fn open(&mut self, now: Duration, wanted: Wanted, reserved: Blocks, permit: OwnedSemaphorePermit) -> ConsumerLease {
        let (event_tx, events) = mpsc::channel(NEWS_MAX);
        let (progress_tx, progress) = watch::channel(0);
        let producer = wanted.holder.clone();
        let ticket = self.leases.want(now, wanted);
        let entry = Entry { producer, reserved: Arc::new(reserved), source: None, events: event_tx, progress: progress_tx };
        self.entries.insert(ticket, entry);
        metrics::gauge!(Metric::TransferTickets.name(), "side" => "consumer").increment(1.0);
        ConsumerLease { ticket, events, progress, agent: self.kv.agent.clone(), table: self.id, permit: Some(permit) }
    }

    pub(super) fn handle(&mut self, now: Duration, ticket: TakerTicket, op: ConsumerOp) {
        let Some(entry) = self.entries.get_mut(&ticket) else { return };
        let producer = entry.producer.clone();
        match op {
            ConsumerOp::Accepted { remote, route, reply } => {
                if self.leases.accepted(now, ticket, remote).is_ok() {
                    entry.source = Some(Leg { way: route, grants: Vec::new(), over: watch::Sender::new(false) });
                    reply.send(()).ok();
                }
            }
            ConsumerOp::Granted { remote, grant, mut blocks, reply } => {
                let Some(source) = &mut entry.source else { return };
                let wave = u32::try_from(source.grants.len()).unwrap_or(u32::MAX);
                source.grants.push(grant);
                blocks.iter_mut().for_each(|block| block.wave = wave);
                if self.leases.granted(now, ticket, remote, &blocks).is_ok() {
                    reply.send(()).ok();
                }
            }
            ConsumerOp::Heartbeat { reply } => {
                if self.leases.heard(now, ticket).is_ok() {
                    reply.send(()).ok();
                }
            }
            ConsumerOp::TransferFinished { pieces, result } => {
                let effects = self.leases.landed(now, ticket, &pieces, result);
                if let Some((received, _)) = self.leases.progress(ticket) {
                    entry.progress.send_replace(received);
                }
                self.apply(effects);
            }
            ConsumerOp::Close { end, .. } => {
                let effects = self.leases.end(ticket, end);
                self.apply(effects);
            }
        }
        self.start_transfers(&producer);
    }

    pub(super) fn sweep(&mut self, now: Duration) {
        let effects = self.leases.tick(now);
        self.apply(effects);
    }

    /// Starts queued transfers from `producer` in deficit round-robin order, up to the per-peer limit.
    fn start_transfers(&mut self, producer: &Party) {
        while let Some((ticket, _, pieces)) = self.leases.next(producer) {
            // Only accepted leases have queued blocks.
            let Some(Entry { source: Some(source), reserved, .. }) = self.entries.get(&ticket) else { continue };
            let transfer = Flight::new(&self.kv, self.id, ticket, pieces, reserved.clone());
            // A rejected task is dropped, which reports the transfer as failed.
            self.tasks.spawn(fly(transfer, source.clone()));
        }
    }

    /// Sending an event fails only if the lease guard was dropped. Undelivered blocks then return to the engine.
    fn apply(&mut self, effects: Vec<TakerEffect>) {
        for effect in effects {
            match effect {
                TakerEffect::Renew { ticket } => {
                    if let Some(entry) = self.entries.get(&ticket).filter(|entry| entry.events.capacity() > 2) {
                        entry.events.try_send(News::Renew).ok();
                    }
                }
                TakerEffect::Ended { ticket, .. } => {
                    let Some(entry) = self.entries.get(&ticket) else { continue };
                    if let Some(source) = &entry.source {
                        source.over.send_replace(true);
                    }
                    entry.events.try_send(News::Ended).ok();
                }
                TakerEffect::Settled { ticket, end, ready, spare } => {
                    let Some(entry) = self.entries.remove(&ticket) else { continue };
                    record_end(end);
                    // Every transfer released its reference before reporting its result.
                    let Some(mut reserved) = Arc::into_inner(entry.reserved) else { continue };
                    let ready = reserved.split_front(ready.len());
                    debug_assert_eq!(reserved.slots(), spare);
                    drop(reserved);
                    entry.events.try_send(News::Settled { end, ready }).ok();
                }
            }
        }
    }
}

impl Drop for ConsumerLeases {
    fn drop(&mut self) {
        self.entries.drain().for_each(|_| record_end(End::Broken));
    }
}

fn record_end(end: End) {
    metrics::gauge!(Metric::TransferTickets.name(), "side" => "consumer").decrement(1.0);
    metrics::counter!(Metric::TransferEnded.name(), "side" => "consumer", "outcome" => end.label()).increment(1);
}
