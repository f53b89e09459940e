//! Fault injection and router failover.
//!
//! Production routers always subscribe to all workers. Simulated standbys do not, which models the
//! worst case: the new shard owner must fetch every worker's KV snapshot before routing.

use std::time::Duration;

use starling_engine::Engine;
use starling_ids::BlockHash;
use starling_kv::index::{IndexLimits, PrefixIndex};

use super::{Event, RouterState, SimCluster, SimError, SubscriptionState, WORKER_INCARNATION};
use crate::trace::mix;

/// Median failure detection latency measured on ten nodes.
const FAILURE_DETECTION_DELAY: Duration = Duration::from_millis(1_100);
/// Encoded size of one block in a KV snapshot.
const ENTRY_BYTES: f64 = 36.0;
const LINK_BYTES_PER_SEC: f64 = 1e9;

impl SimCluster<'_> {
    pub(super) fn schedule_faults(&mut self) {
        if let Some(at) = self
            .config
            .faults
            .kill_owner
            .filter(|_| !self.config.per_gateway_routing)
        {
            self.schedule(at, Event::KillOwner);
        }
        if let Some((from, duration)) = self.config.faults.freeze_gateway {
            // The lowest-ranked node is the least likely to own the shard.
            let gateway = self.ranked_routers(0).last().copied().unwrap_or_default();
            self.frozen = Some((gateway, from, from + duration));
        }
    }

    pub(super) fn kill_owner(&mut self) {
        let Some(owner) = self
            .routers
            .iter()
            .position(|router| matches!(router, RouterState::Active(_)))
        else {
            return;
        };
        if let RouterState::Active(shard) = self.routers[owner] {
            self.kill_shard(shard);
        }
        self.routers[owner] = RouterState::Dead;
        self.subscriptions
            .iter_mut()
            .for_each(|subscription| *subscription = SubscriptionState::Unsubscribed);
        let successor = self
            .ranked_routers(0)
            .into_iter()
            .find(|router| self.routers[*router] != RouterState::Dead);
        for gateway in 0..self.gateways.len() {
            let gossip_delay = self
                .config
                .max_gossip_delay
                .mul_f64((mix(self.config.seed, gateway as u64) % 1_000) as f64 / 1e3);
            self.schedule(
                FAILURE_DETECTION_DELAY + gossip_delay,
                Event::RouterDown {
                    gateway,
                    router: owner,
                },
            );
            if successor == Some(gateway) {
                self.schedule(
                    FAILURE_DETECTION_DELAY + gossip_delay,
                    Event::StartFailover { router: gateway },
                );
            }
        }
    }

    pub(super) fn on_router_down(&mut self, gateway: usize, router: usize) {
        let dead = self.nodes[router].clone();
        self.gateways[gateway].routers.retain(|node| *node != dead);
    }

    pub(super) fn start_failover(&mut self, router: usize) -> Result<(), SimError> {
        self.routers[router] = RouterState::Rebuilding;
        self.index = PrefixIndex::new(IndexLimits::default());
        for worker in 0..self.workers.len() {
            self.index
                .add_worker(self.workers[worker].id.clone(), WORKER_INCARNATION)?;
            self.subscriptions[worker] = SubscriptionState::Syncing(Vec::new());
            self.schedule(
                self.config.network_latency,
                Event::SnapshotRequested { worker },
            );
        }
        Ok(())
    }

    pub(super) fn send_snapshot(&mut self, worker: usize) {
        let blocks = self.workers[worker].engine.inventory();
        let transfer_time =
            Duration::from_secs_f64(blocks.len() as f64 * ENTRY_BYTES / LINK_BYTES_PER_SEC);
        self.schedule(
            self.config.network_latency + transfer_time,
            Event::SnapshotReceived { worker, blocks },
        );
    }

    pub(super) fn apply_snapshot(
        &mut self,
        worker: usize,
        blocks: &[(Option<BlockHash>, BlockHash)],
    ) -> Result<(), SimError> {
        let id = self.workers[worker].id.clone();
        self.index.reset(&id, WORKER_INCARNATION, blocks)?;
        let previous =
            std::mem::replace(&mut self.subscriptions[worker], SubscriptionState::Synced);
        if let SubscriptionState::Syncing(events) = previous {
            for event in &events {
                self.index.apply(&id, WORKER_INCARNATION, event)?;
            }
        }
        if self
            .subscriptions
            .iter()
            .all(|subscription| matches!(subscription, SubscriptionState::Synced))
        {
            self.finish_failover()?;
        }
        Ok(())
    }

    /// Starts routing on the new owner once all snapshots have arrived.
    fn finish_failover(&mut self) -> Result<(), SimError> {
        let Some(router) = self
            .routers
            .iter()
            .position(|router| *router == RouterState::Rebuilding)
        else {
            return Ok(());
        };
        self.routers[router] = RouterState::Active(self.start_shard()?);
        Ok(())
    }
}
