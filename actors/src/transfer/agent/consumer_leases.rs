//! Tracks the inbound KV transfers of one pool. Each has a consumer lease, which keeps its
//! destination blocks reserved while they are filled from the producer, the sending worker.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use starling_cluster::supervision::TaskSpawner;
use starling_metrics::Metric;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};

use super::block_copy::{InflightTransfer, TransferSource, run_transfer};
use super::lease_guards::ConsumerLease;
use super::message::{ConsumerOp, LeaseEvent, TableId};
use super::pool_handle::KvPoolHandle;
use crate::engine_handle::block_guards::BlockGuard;
use crate::transfer::lease::consumer::{ConsumerCore, ConsumerEffect, ConsumerLeaseSpec};
use crate::transfer::lease::{ConsumerLeaseId, LeaseLimits, LeaseOutcome, TransferPeer};

/// Capacity of a lease's event channel. The last two slots are kept for `Ended` and `Settled`.
const MAX_QUEUED_EVENTS: usize = 8;

struct Entry {
    producer: TransferPeer,
    /// Shared with in-flight transfers, so the blocks stay reserved even if the agent fails during
    /// a write.
    reserved: Arc<BlockGuard>,
    /// Set once the producer has accepted the lease.
    source: Option<TransferSource>,
    events: mpsc::Sender<LeaseEvent>,
    progress: watch::Sender<usize>,
}

/// Drives a [`ConsumerCore`] and performs its effects. Dropping the table ends its leases.
pub(super) struct ConsumerLeases {
    id: TableId,
    pub(super) kv: Arc<KvPoolHandle>,
    tasks: TaskSpawner,
    leases: ConsumerCore,
    entries: HashMap<ConsumerLeaseId, Entry>,
}

impl ConsumerLeases {
    pub(super) fn new(id: TableId, kv: Arc<KvPoolHandle>, tasks: TaskSpawner) -> Self {
        Self {
            id,
            kv,
            tasks,
            leases: ConsumerCore::new(LeaseLimits::default()),
            entries: HashMap::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.leases.num_leases()
    }

    pub(super) fn open(
        &mut self,
        now: Duration,
        spec: ConsumerLeaseSpec,
        reserved: BlockGuard,
        permit: OwnedSemaphorePermit,
    ) -> ConsumerLease {
        let (event_tx, events) = mpsc::channel(MAX_QUEUED_EVENTS);
        let (progress_tx, progress) = watch::channel(0);
        let producer = spec.producer.clone();
        let lease_id = self.leases.open(now, spec);

        let entry = Entry {
            producer,
            reserved: Arc::new(reserved),
            source: None,
            events: event_tx,
            progress: progress_tx,
        };
        self.entries.insert(lease_id, entry);
        metrics::gauge!(Metric::TransferLeasesOpen.name(), "side" => "consumer").increment(1.0);

        ConsumerLease {
            lease_id,
            events,
            progress,
            agent: self.kv.agent.clone(),
            table: self.id,
            permit: Some(permit),
        }
    }

    pub(super) fn handle(&mut self, now: Duration, lease_id: ConsumerLeaseId, op: ConsumerOp) {
        let Some(entry) = self.entries.get_mut(&lease_id) else {
            return;
        };
        let producer = entry.producer.clone();

        match op {
            ConsumerOp::Accepted {
                remote,
                route,
                reply,
            } => {
                if self.leases.on_accepted(now, lease_id, remote).is_ok() {
                    entry.source = Some(TransferSource {
                        route,
                        cancel: watch::Sender::new(false),
                    });
                    reply.send(()).ok();
                }
            }
            ConsumerOp::Granted {
                remote,
                grant,
                blocks,
                reply,
            } => {
                let queued = self
                    .leases
                    .on_granted(now, lease_id, remote, grant, &blocks);
                if queued.is_ok() {
                    reply.send(()).ok();
                }
            }
            ConsumerOp::Heartbeat { reply } => {
                if self.leases.on_heartbeat(now, lease_id).is_ok() {
                    reply.send(()).ok();
                }
            }
            ConsumerOp::TransferFinished { copies, result } => {
                let effects = self
                    .leases
                    .on_transfer_finished(now, lease_id, &copies, result);
                if let Some((received, _)) = self.leases.progress(lease_id) {
                    entry.progress.send_replace(received);
                }
                self.apply(effects);
            }
            ConsumerOp::Close { outcome, .. } => {
                let effects = self.leases.close(lease_id, outcome);
                self.apply(effects);
            }
        }

        self.start_transfers(&producer);
    }

    pub(super) fn sweep(&mut self, now: Duration) {
        let effects = self.leases.tick(now);
        self.apply(effects);
    }

    /// Starts queued transfers from `producer` in deficit round-robin order, up to the per-peer
    /// limit.
    fn start_transfers(&mut self, producer: &TransferPeer) {
        while let Some((lease_id, _, copies)) = self.leases.next_transfer(producer) {
            // Only accepted leases have queued blocks.
            if let Some(entry) = self.entries.get(&lease_id)
                && let Some(source) = &entry.source
            {
                let reserved = entry.reserved.clone();
                let transfer = InflightTransfer::new(&self.kv, self.id, lease_id, copies, reserved);
                // A rejected task is dropped, which reports the transfer as failed.
                self.tasks.spawn(run_transfer(transfer, source.clone()));
            }
        }
    }

    /// Performs the state machine's effects. Sending an event fails only if the `ConsumerLease` was
    /// dropped, in which case any blocks in the event return to the engine.
    fn apply(&mut self, effects: Vec<ConsumerEffect>) {
        for effect in effects {
            match effect {
                ConsumerEffect::Renew { lease_id } => {
                    if let Some(entry) = self.entries.get(&lease_id)
                        && entry.events.capacity() > 2
                    {
                        entry.events.try_send(LeaseEvent::Renew).ok();
                    }
                }
                ConsumerEffect::Ended { lease_id, .. } => {
                    let Some(entry) = self.entries.get(&lease_id) else {
                        continue;
                    };
                    if let Some(source) = &entry.source {
                        source.cancel.send_replace(true);
                    }
                    entry.events.try_send(LeaseEvent::Ended).ok();
                }
                ConsumerEffect::Settled {
                    lease_id,
                    outcome,
                    received,
                    unused,
                } => {
                    let Some(entry) = self.entries.remove(&lease_id) else {
                        continue;
                    };

                    record_outcome(outcome);
                    // This is the last reference: each transfer drops its clone before reporting
                    // its result, and a lease settles only after all have reported.
                    let Some(mut reserved) = Arc::into_inner(entry.reserved) else {
                        continue;
                    };

                    let received = reserved.split_front(received.len());
                    debug_assert_eq!(reserved.block_ids(), unused);
                    drop(reserved);
                    let event = LeaseEvent::Settled { outcome, received };
                    entry.events.try_send(event).ok();
                }
            }
        }
    }
}

impl Drop for ConsumerLeases {
    fn drop(&mut self) {
        self.entries
            .drain()
            .for_each(|_| record_outcome(LeaseOutcome::Failed));
    }
}

fn record_outcome(outcome: LeaseOutcome) {
    metrics::gauge!(Metric::TransferLeasesOpen.name(), "side" => "consumer").decrement(1.0);
    metrics::counter!(Metric::TransferLeasesClosed.name(), "side" => "consumer", "outcome" => outcome.label()).increment(1);
}
