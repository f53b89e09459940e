//! Fault injection and router failover.
//!
//! Production routers always subscribe to all workers' KV events. Simulated standby routers do not,
//! which models the worst case: the router that takes over must fetch every worker's KV snapshot
//! before routing.

use std::time::Duration;

use starling_kv::index::{CacheId, IndexLimits, PrefixIndex};
use starling_kv::offload::TierInventory;

use super::{
    Event, ReplayCluster, ReplayError, RouterState, SubscriptionState, WORKER_INCARNATION,
};
use crate::trace::mix;

/// Median failure detection latency measured on ten nodes.
const FAILURE_DETECTION_DELAY: Duration = Duration::from_millis(1_100);
/// Encoded size of one block in a KV snapshot.
const SNAPSHOT_ENTRY_BYTES: f64 = 36.0;
const LINK_BYTES_PER_SEC: f64 = 1e9;

impl ReplayCluster<'_> {
    pub(super) fn schedule_faults(&mut self) {
        if let Some(at) = self.config.faults.kill_owner
            && !self.config.per_gateway_routing
        {
            self.schedule(at, Event::KillActiveRouter);
        }
        if let Some((from, duration)) = self.config.faults.freeze_gateway {
            // Freeze the node that ranks last as a router, so that the active router is unlikely to
            // be on it.
            let gateway = self.ranked_routers(0).last().copied().unwrap_or_default();
            self.frozen = Some((gateway, from..from + duration));
        }
    }

    pub(super) fn kill_active_router(&mut self) {
        let is_active = |router: &RouterState| matches!(router, RouterState::Active(_));
        let Some(router) = self.routers.iter().position(is_active) else {
            return;
        };
        if let RouterState::Active(shard) = self.routers[router] {
            self.kill_shard(shard);
        }
        self.routers[router] = RouterState::Dead;
        self.subscriptions.fill(SubscriptionState::Unsubscribed);
        let successor = self
            .ranked_routers(0)
            .into_iter()
            .find(|router| self.routers[*router] != RouterState::Dead);
        for gateway in 0..self.gateways.len() {
            let jitter = (mix(self.config.seed, gateway as u64) % 1_000) as f64 / 1e3;
            let delay = FAILURE_DETECTION_DELAY + self.config.max_gossip_delay.mul_f64(jitter);
            self.schedule(delay, Event::RouterDown { gateway, router });
            if successor == Some(gateway) {
                self.schedule(delay, Event::StartFailover { router: gateway });
            }
        }
    }

    pub(super) fn on_router_down(&mut self, gateway: usize, router: usize) {
        let dead = self.nodes[router].clone();
        self.gateways[gateway].routers.retain(|node| *node != dead);
    }

    pub(super) fn start_failover(&mut self, router: usize) -> Result<(), ReplayError> {
        self.routers[router] = RouterState::Rebuilding;
        self.index = PrefixIndex::new(IndexLimits::default());
        for worker in 0..self.workers.len() {
            self.index
                .add_worker(self.workers[worker].id.clone(), WORKER_INCARNATION)?;
            self.subscriptions[worker] = SubscriptionState::Syncing(Vec::new());
            self.send(1, Event::SnapshotRequested { worker });
        }
        Ok(())
    }

    pub(super) fn send_snapshot(&mut self, worker: usize) {
        let tiers = self.workers[worker].inventory();
        let blocks: usize = tiers.iter().map(|(_, blocks)| blocks.len()).sum();
        let transfer_time =
            Duration::from_secs_f64(blocks as f64 * SNAPSHOT_ENTRY_BYTES / LINK_BYTES_PER_SEC);
        let delay = self.config.network_latency + transfer_time;
        self.schedule(delay, Event::SnapshotReceived { worker, tiers });
    }

    pub(super) fn apply_snapshot(
        &mut self,
        worker: usize,
        tiers: &[TierInventory],
    ) -> Result<(), ReplayError> {
        let id = self.workers[worker].id.clone();
        for (tier, blocks) in tiers {
            let cache = CacheId {
                rank: 0,
                tier: *tier,
            };
            self.index
                .reset_cache(&id, WORKER_INCARNATION, cache, blocks)?;
        }

        let previous =
            std::mem::replace(&mut self.subscriptions[worker], SubscriptionState::Synced);
        if let SubscriptionState::Syncing(events) = previous {
            for event in &events {
                self.index.apply(&id, WORKER_INCARNATION, event)?;
            }
        }

        // The router that takes over starts routing once all snapshots have arrived.
        let is_synced = |state: &SubscriptionState| matches!(state, SubscriptionState::Synced);
        let is_rebuilding = |state: &RouterState| *state == RouterState::Rebuilding;
        if self.subscriptions.iter().all(is_synced)
            && let Some(router) = self.routers.iter().position(is_rebuilding)
        {
            self.routers[router] = RouterState::Active(self.start_shard());
        }

        Ok(())
    }
}
