//! Accessors through which tests inspect a node's actors.

use starling_ids::{BlockHash, ModelId, RequestId, WorkerId};
use starling_protocol::decision::DecisionRecord;

use crate::router::shard::ShardQuery;
use crate::supervision_tree::Node;
use crate::tests::harness::HANG_TIMEOUT;

impl Node {
    /// Returns the decision records that this node's shard retains for a request.
    pub(crate) async fn explain(&self, request: RequestId) -> Vec<DecisionRecord> {
        let query = |reply| ShardQuery::Explain(request, reply);
        let records = self.mesh.call(self.mesh.node(), query, HANG_TIMEOUT).await;
        records.unwrap_or_default()
    }

    /// Requests migration of every running request routed by this node's shard and returns their
    /// number.
    pub(crate) fn migrate_all(&self) -> usize {
        self.shard.as_ref().map_or(0, |shard| shard.migrate_all())
    }

    /// Returns the number of requests in flight on this node's workers.
    pub(crate) fn in_flight(&self) -> usize {
        self.workers
            .iter()
            .map(|worker| worker.num_in_flight() as usize)
            .sum()
    }

    /// Returns the number of reservations held by this node's shard.
    pub(crate) fn num_reservations(&self) -> usize {
        self.shard
            .as_ref()
            .map_or(0, |shard| shard.num_reservations())
    }

    /// Returns the number of requests queued at this node's shard.
    pub(crate) fn num_queued(&self) -> usize {
        self.shard.as_ref().map_or(0, |shard| shard.num_queued())
    }

    /// Returns the number of (worker, block) pairs in this node's prefix index.
    pub(crate) fn indexed_blocks(&self) -> usize {
        self.shard
            .as_ref()
            .map_or(0, |shard| shard.index.num_entries())
    }

    /// Returns how many leading block hashes of `chain` are indexed for `worker`.
    pub(crate) fn hit_blocks(&self, worker: &WorkerId, chain: &[BlockHash]) -> usize {
        self.shard
            .as_ref()
            .map_or(0, |shard| shard.index.prefix_depth(worker, chain))
    }

    /// Returns the number of healthy workers whose snapshot this node has indexed.
    pub(crate) fn num_synced_workers(&self) -> usize {
        self.shard
            .as_ref()
            .map_or(0, |shard| shard.index.num_synced_workers())
    }

    /// Returns the number of partitions that a model's routing is sharded into.
    pub(crate) fn num_partitions(&self, model: &ModelId) -> u32 {
        self.client.num_partitions(model)
    }
}
