//! Drives router shards, each an instance of the production [`RouterCore`], on the virtual clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_ids::{BlockHash, RequestId, WorkerId};
use starling_kv::index::{CacheOwner, Overlap, PrefixIndex};
use starling_protocol::routing::{RequestProgress, RouteRequest};
use starling_router::core::CacheIndex;
use starling_router::core::decision::RoutingDecision;
use starling_router::core::{Effect, QUEUE_TICK_INTERVAL, RouteId, RouteInput, RouterCore};
use starling_router::request::SchedulingRequest;

use super::{Event, ReplayCluster, RouterState, WORKER_INCARNATION};

/// Long enough that no request expires, so that policies are compared on the latency of all
/// requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1_000_000);

/// Adapts the prefix index to the router's cache lookup interface.
struct IndexLookup<'a>(&'a PrefixIndex);

impl CacheIndex for IndexLookup<'_> {
    fn overlaps(&self, chain: &[BlockHash], _prompt_tokens: u32) -> Vec<Overlap> {
        let mut overlaps = Vec::new();
        self.0.overlaps(chain, &mut overlaps);
        overlaps
    }

    fn resolve_owner(&self, owner: CacheOwner) -> Option<WorkerId> {
        self.0.resolve_owner(owner).map(|(worker, ..)| worker)
    }

    /// Does nothing: all simulated workers publish KV events, so cache contents need not be
    /// inferred from routing decisions.
    fn record_dispatch(&self, _: &RoutingDecision, _: &SchedulingRequest<'_>, _: u32) {}
}

impl ReplayCluster<'_> {
    /// Starts a shard with the workers' latest load reports and returns its index.
    pub(super) fn start_shard(&mut self) -> usize {
        let shard = self.shards.len();
        let seed = self.config.seed.wrapping_add(shard as u64);
        let mut core = RouterCore::new(self.config.policy.clone(), self.config.queue.clone(), seed);
        core.update_catalog(self.catalog.clone(), self.now);
        for (worker, latest) in self.workers.iter().zip(&self.load_reports) {
            if let Some((received_at, report)) = latest {
                core.update_load(&worker.id, WORKER_INCARNATION, *received_at, report);
            }
        }
        self.shards.push(Some(core));
        shard
    }

    /// Stops a shard. Gateways resubmit its queued requests to the next router.
    pub(super) fn kill_shard(&mut self, shard: usize) {
        let Some(core) = self.shards[shard].take() else {
            return;
        };
        let mut queued: Vec<_> = core.queued_routes().collect();
        queued.sort_unstable();
        for id in queued {
            let retry = Event::SendRouteRequest {
                request: id.0 as usize,
                attempt: 1,
            };
            self.send(1, retry);
        }
    }

    pub(super) fn route(&mut self, request: usize, shard: usize) {
        let Some(core) = &mut self.shards[shard] else {
            return;
        };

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

        let started = Instant::now();
        let caches = IndexLookup(&self.index);
        let overlaps = caches.overlaps(&state.hashes, input.request.prompt_tokens);
        core.route(RouteId(request as u64), input, &overlaps, &caches, self.now);
        self.result.routing_time += started.elapsed();

        self.apply_effects(shard);
    }

    pub(super) fn record_progress(&mut self, request: usize, progress: RequestProgress) {
        if let Some(shard) = self.requests[request].shard
            && let Some(core) = &mut self.shards[shard]
        {
            core.record_progress(RouteId(request as u64), progress, self.now);
        }
    }

    pub(super) fn release(&mut self, request: usize) {
        if let Some(shard) = self.requests[request].shard.take() {
            self.dispatch(shard, |core, caches, now| {
                core.release(RouteId(request as u64), caches, now)
            });
        }
    }

    pub(super) fn tick_queues(&mut self, shard: usize) {
        self.is_queue_timer_armed = false;
        self.dispatch(shard, |core, caches, now| core.tick_queues(caches, now));
    }

    /// Runs an operation that may dispatch queued requests. It counts as routing time if any are
    /// queued.
    fn dispatch(
        &mut self,
        shard: usize,
        operation: impl FnOnce(&mut RouterCore, &IndexLookup<'_>, Duration),
    ) {
        let Some(core) = &mut self.shards[shard] else {
            return;
        };
        let started = (core.num_queued() > 0).then(Instant::now);
        operation(core, &IndexLookup(&self.index), self.now);
        self.result.routing_time += started.map_or(Duration::ZERO, |started| started.elapsed());
        self.apply_effects(shard);
    }

    fn apply_effects(&mut self, shard: usize) {
        while let Some(core) = &mut self.shards[shard]
            && let Some(effect) = core.poll_effect()
        {
            match effect {
                Effect::Routed(id, assignment) => {
                    let request = id.0 as usize;
                    let gateway = self.requests[request].gateway;
                    let is_local = self.config.per_gateway_routing
                        || self.routers[gateway] == RouterState::Active(shard);
                    self.requests[request].stats.session_wait = assignment.session_wait;
                    self.on_routed(request, &assignment.decision);
                    self.send_to_worker(request, if is_local { 1 } else { 2 });
                }
                Effect::Queued(_) => self.result.num_queued += 1,
                Effect::Rejected(..) => self.result.failed += 1,
                // Migration and metrics are not simulated.
                _ => {}
            }
        }

        if !self.is_queue_timer_armed
            && let Some(core) = &self.shards[shard]
            && core.num_queued() > 0
        {
            self.is_queue_timer_armed = true;
            self.schedule(QUEUE_TICK_INTERVAL, Event::TickQueues { shard });
        }
    }
}
