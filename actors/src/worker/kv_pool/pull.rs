//! Pulls blocks from another worker's pool into this one's.
//!
//! A failed pull returns the prefix received so far, and the caller recomputes the rest.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use starling_cluster::transport::stream::Context;
use starling_protocol::generate::GenerateSpec;

use super::blocks::PoolBlocks;
use super::handle::KvPoolHandle;
use crate::transfer::outcome::TransferOutcome;
use crate::transfer::route::{Received, Route, TransferSpan};
use crate::transfer::wire::{BlockQuery, Purpose, SequenceEvent, TransferPeer};
use crate::worker::engine_handle::block_guards::BlockGuard;
use crate::worker::engine_handle::request::EngineRequest;

pub(crate) struct PullRequest<'a> {
    pub(crate) kv: &'a Arc<KvPoolHandle>,
    pub(crate) source: TransferPeer,
    pub(crate) purpose: Purpose,
    pub(crate) spec: &'a GenerateSpec,
    pub(crate) context: &'a Context,
    /// Number of leading blocks already cached locally.
    pub(crate) first_block: usize,
    /// Maximum prefix length in blocks, including the cached ones. A checkpoint may follow.
    pub(crate) max_blocks: usize,
    pub(crate) choice: Option<u32>,
    /// When to stop waiting and recompute instead.
    pub(crate) deadline: Option<Instant>,
}

impl<'a> PullRequest<'a> {
    /// Describes a pull of `blocks` for the first choice of `request`, without a deadline.
    pub(crate) fn new(
        kv: &'a Arc<KvPoolHandle>,
        request: &'a EngineRequest,
        source: TransferPeer,
        purpose: Purpose,
        blocks: Range<usize>,
    ) -> Self {
        Self {
            kv,
            source,
            purpose,
            spec: &request.spec,
            context: &request.context,
            first_block: blocks.start,
            max_blocks: blocks.end,
            choice: Some(0),
            deadline: None,
        }
    }

    async fn find_route(&self) -> Result<Arc<Route>, TransferOutcome> {
        let route = self.kv.endpoint.paths.route_from(self.source.clone());
        let route = match self.deadline {
            Some(deadline) => tokio::time::timeout_at(deadline.into(), route).await,
            None => Ok(route.await),
        };
        route
            .map_err(|_| TransferOutcome::TimedOut)?
            .ok_or(TransferOutcome::PeerLost)
    }

    fn query(&self) -> BlockQuery {
        let mut spec = self.spec.clone();
        if self.purpose != Purpose::Prefill {
            // The prompt alone identifies cached blocks.
            spec.media.clear();
        }
        BlockQuery {
            purpose: self.purpose,
            spec,
            choice: self.choice,
            first_block: u32::try_from(self.first_block).unwrap_or(u32::MAX),
            max_blocks: u32::try_from(self.max_blocks).unwrap_or(u32::MAX),
        }
    }
}

/// Pulls blocks into `reserved`. Returns the contiguous blocks received from `first_block` on.
pub(crate) async fn pull_blocks(
    request: &PullRequest<'_>,
    reserved: BlockGuard,
    on_event: impl FnMut(SequenceEvent) + Send,
) -> (Option<BlockGuard>, TransferOutcome) {
    let kv = request.kv;
    let (span, context) = TransferSpan::start(request.context, &request.source.worker);
    let route = match request.find_route().await {
        Ok(route) => route,
        Err(outcome) => {
            span.finish(Received::nothing(outcome));
            return (None, outcome);
        }
    };

    let blocks = PoolBlocks::new(&kv.endpoint.cache, request.first_block, reserved);
    let deadline = request.deadline.map(Into::into);
    let received = route
        .receive(request.query(), context, deadline, blocks.clone(), on_event)
        .await;
    if let Some(bandwidth) = route.bandwidth().filter(|_| received.num_blocks > 0) {
        kv.agent.record_bandwidth(bandwidth);
    }

    let blocks = blocks.into_prefix(received.num_blocks);
    span.finish(received);
    (Some(blocks), received.outcome)
}
