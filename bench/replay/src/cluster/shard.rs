//! Drives router shards, each an instance of the production `RouterCore`, on the virtual clock.

use std::sync::Arc;
use std::time::Duration;

use starling_actors::router::core::CacheIndex;
use starling_actors::router::core::{Effect, QUEUE_TICK_INTERVAL, RouteId, RouteInput};
use starling_ids::{BlockHash, RequestId, WorkerId};
use starling_kv::index::{CacheOwner, Overlap, PrefixIndex};
use starling_protocol::routing::{RequestProgress, RouteRequest};

use super::{Event, ReplayCluster};

/// Long enough that no request expires, so that policies are compared on the latency of all
/// requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1_000_000);

/// Adapts the prefix index to the router's cache lookup interface.
struct IndexLookup<'a>(&'a PrefixIndex);

impl CacheIndex for IndexLookup<'_> {
    fn overlaps(&self, chain: &[BlockHash], prompt_tokens: u32) -> Vec<Overlap> {
        self.0.overlaps(chain, prompt_tokens as usize)
    }

    fn resolve_owner(&self, owner: CacheOwner) -> Option<WorkerId> {
        self.0.resolve_owner(owner)
    }
}

impl ReplayCluster<'_> {
    pub(super) fn route(&mut self, request: usize, shard: usize) {
        let state = &mut self.requests[request];
        state.shard = Some(shard);
        let input = RouteInput {
            request: RouteRequest {
                hashes: state.hashes.to_vec(),
                prompt_tokens: state.stats.prompt_tokens,
                max_output_tokens: self.context_length,
                allow_queueing: self.config.queue.is_some() && !self.config.per_gateway_routing,
                ..RouteRequest::new(RequestId(request as u128), self.model.clone())
            },
            tenant: Arc::default(),
            priority: 0,
            deadline: self.now + REQUEST_TIMEOUT,
        };

        let caches = IndexLookup(&self.index);
        let overlaps = caches.overlaps(&state.hashes, input.request.prompt_tokens);
        self.shards[shard].route(RouteId(request as u64), input, &overlaps, &caches, self.now);
        self.apply_effects(shard);
    }

    pub(super) fn record_progress(&mut self, request: usize, progress: RequestProgress) {
        if let Some(shard) = self.requests[request].shard {
            self.shards[shard].record_progress(RouteId(request as u64), progress, self.now);
        }
    }

    pub(super) fn release(&mut self, request: usize) {
        if let Some(shard) = self.requests[request].shard.take() {
            let caches = IndexLookup(&self.index);
            self.shards[shard].release(RouteId(request as u64), &caches, self.now);
            self.apply_effects(shard);
        }
    }

    pub(super) fn tick_queues(&mut self, shard: usize) {
        self.is_queue_timer_armed = false;
        self.shards[shard].tick_queues(&IndexLookup(&self.index), self.now);
        self.apply_effects(shard);
    }

    fn apply_effects(&mut self, shard: usize) {
        while let Some(effect) = self.shards[shard].poll_effect() {
            match effect {
                Effect::Routed(id, assignment) => {
                    let request = id.0 as usize;
                    self.requests[request].stats.session_wait = assignment.session_wait;
                    self.on_routed(request, &assignment.decision);
                }
                Effect::Queued(_) => self.result.num_queued += 1,
                Effect::Rejected(..) => self.result.failed += 1,
                // Migration and metrics are not simulated.
                _ => {}
            }
        }

        if !self.is_queue_timer_armed && self.shards[shard].num_queued() > 0 {
            self.is_queue_timer_armed = true;
            self.schedule(QUEUE_TICK_INTERVAL, Event::TickQueues { shard });
        }
    }
}
