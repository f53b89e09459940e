//! Drives the production [`RouterCore`] on the virtual clock.

use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

use starling_ids::BlockHash;
use starling_ids::RequestId;
use starling_ids::WorkerId;
use starling_kv::index::Holder;
use starling_kv::index::Overlap;
use starling_kv::index::PrefixIndex;
use starling_protocol::constraints::Wishes;
use starling_protocol::routing::RouteNote;
use starling_protocol::routing::RouteRequest;
use starling_router::core::Effect;
use starling_router::core::QUEUE_TICK_INTERVAL;
use starling_router::core::RouteId;
use starling_router::core::RouteInput;
use starling_router::core::RouterCore;
use starling_router::core::decision::Decision;
use starling_router::core::dispatch::Caches;
use starling_router::policy::PolicyError;

use super::Cluster;
use super::Event;
use super::LIFE;
use super::Router;

/// Long enough that no request expires, so that policies are compared on the latency of all requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1_000_000);

/// What the shard knows of the caches.
struct Known<'a>(&'a PrefixIndex);

impl Caches for Known<'_> {
    fn overlaps(&self, chain: &[BlockHash]) -> Vec<Overlap> {
        let mut overlaps = Vec::new();
        self.0.overlaps(chain, &mut overlaps);
        overlaps
    }

    fn who(&self, holder: Holder) -> Option<WorkerId> {
        self.0.who(holder).map(|(worker, ..)| worker)
    }

    /// All workers tell of their blocks.
    fn gave(&self, _: &Decision, _: &[BlockHash], _: u32) {}
}

impl Cluster<'_> {
    /// Starts a shard with the workers' latest load reports and returns its index.
    pub(super) fn start_shard(&mut self) -> Result<usize, PolicyError> {
        let shard = self.shards.len();
        let seed = self.setup.seed.wrapping_add(shard as u64);
        let mut core = RouterCore::new(self.setup.policy.clone(), self.setup.queue.clone(), seed)?;
        core.update_catalog(self.catalog.clone());
        for (worker, latest) in self.workers.iter().zip(&self.load_reports) {
            if let Some((received_at, report)) = latest {
                core.update_load(&worker.id, LIFE, *received_at, report);
            }
        }
        self.shards.push(Some(core));
        Ok(shard)
    }

    /// Stops a shard. Gateways resubmit its queued requests to the next router.
    pub(super) fn kill_shard(&mut self, shard: usize) {
        let Some(core) = self.shards[shard].take() else { return };
        let mut queued: Vec<_> = core.queued_routes().collect();
        queued.sort_unstable();
        for id in queued {
            self.after(self.setup.wire, Event::Ask { request: id.0 as usize, tried: 1 });
        }
    }

    pub(super) fn route(&mut self, request: usize, shard: usize) {
        let Some(core) = &mut self.shards[shard] else { return };
        let live = &mut self.live[request];
        live.shard = Some(shard);
        let input = RouteInput {
            request: RouteRequest {
                request: RequestId(request as u128),
                model: self.model.clone(),
                hashes: live.hashes.to_vec(),
                prompt_tokens: live.served.prompt,
                answer_tokens_max: self.context,
                exclude: Vec::new(),
                failed: Vec::new(),
                choices: 1,
                session: None,
                may_wait: self.setup.queue.is_some() && !self.setup.decide_apart,
                begun: false,
                weight: 1,
                wishes: Wishes::default(),
                leaves: None,
                best_effort: false,
            },
            tenant: Arc::default(),
            priority: 0,
            deadline: self.now + REQUEST_TIMEOUT,
            origin: None,
        };
        let started = Instant::now();
        let caches = Known(&self.index);
        core.route(RouteId(request as u64), input, &caches.overlaps(&live.hashes), &caches, self.now);
        self.run.deciding += started.elapsed();
        self.apply_effects(shard);
    }

    pub(super) fn record_progress(&mut self, request: usize, progress: RouteNote) {
        if let Some(core) = self.live[request].shard.and_then(|shard| self.shards[shard].as_mut()) {
            core.record_progress(RouteId(request as u64), progress, self.now);
        }
    }

    pub(super) fn release(&mut self, request: usize) {
        if let Some(shard) = self.live[request].shard.take() {
            self.dispatch(shard, |core, caches, now| core.release(RouteId(request as u64), caches, now));
        }
    }

    pub(super) fn tick_queues(&mut self, shard: usize) {
        self.is_queue_timer_armed = false;
        self.dispatch(shard, |core, caches, now| core.tick_queues(caches, now));
    }

    /// Runs an operation that may dispatch queued requests. It counts as routing time if any are queued.
    fn dispatch(&mut self, shard: usize, operation: impl FnOnce(&mut RouterCore, &Known<'_>, Duration)) {
        let Some(core) = &mut self.shards[shard] else { return };
        let started = (core.num_queued() > 0).then(Instant::now);
        operation(core, &Known(&self.index), self.now);
        self.run.deciding += started.map_or(Duration::ZERO, |started| started.elapsed());
        self.apply_effects(shard);
    }

    fn apply_effects(&mut self, shard: usize) {
        while let Some(effect) = self.shards[shard].as_mut().and_then(RouterCore::poll_effect) {
            match effect {
                Effect::Routed(id, assignment) => {
                    let request = id.0 as usize;
                    let gateway = self.live[request].gateway;
                    let is_local = self.setup.decide_apart || self.routers[gateway] == Router::Decides(shard);
                    self.granted(request, &assignment.decision);
                    self.send(request, if is_local { 1 } else { 2 });
                }
                Effect::Queued(_) => self.run.waited += 1,
                // A rejected request never completes and is reported as failed. Migration and metrics are not simulated.
                _ => {}
            }
        }
        if !self.is_queue_timer_armed && self.shards[shard].as_ref().is_some_and(|core| core.num_queued() > 0) {
            self.is_queue_timer_armed = true;
            self.after(QUEUE_TICK_INTERVAL, Event::TickQueues { shard });
        }
    }
}
