//! Simulates the request path from the load balancer through a gateway and router to a worker.
//!
//! A gateway tries its two highest-ranked routers, then falls back to power of two choices on
//! reported load.

use std::sync::Arc;
use std::time::Duration;

use starling_balance::PickStrategy;
use starling_ids::{TokenId, WorkerId};
use starling_kv::hash::block_hashes;
use starling_router::core::decision::RoutingDecision;
use starling_router::sharding::rendezvous::{partition_for, rank_routers};

use super::{Event, ReplayCluster, RequestStats, RouterState};
use crate::config::{BLOCK_SIZE, VOCAB_SIZE};
use crate::trace::{mix, write_tokens};

const MAX_ROUTE_ATTEMPTS: usize = 2;
/// Time until the load balancer stops sending requests to a frozen gateway.
const GATEWAY_EJECTION_DELAY: Duration = Duration::from_secs(2);

impl ReplayCluster<'_> {
    /// Ranks the routers that `gateway` considers alive by rendezvous hashing.
    pub(super) fn ranked_routers(&self, gateway: usize) -> Vec<usize> {
        let partition = partition_for(None, None, 1);
        let alive = self.gateways[gateway].routers.clone();
        let index_of = |node| self.nodes.iter().position(|candidate| *candidate == node);
        rank_routers(&self.model.name, partition, alive)
            .into_iter()
            .filter_map(index_of)
            .collect()
    }

    pub(super) fn on_arrival(&mut self, request: usize) {
        let spec = &self.trace[request];
        let tokens = self.build_prompt(request);
        let new_tokens: u32 = spec.segments.iter().map(|segment| segment.tokens).sum();
        let gateway = self.pick_gateway(request);
        let state = &mut self.requests[request];
        state.stats = RequestStats {
            arrived_at: self.now,
            index: request,
            kind: spec.kind,
            prompt_tokens: tokens.len() as u32,
            parent_tokens: tokens.len() as u32 - new_tokens,
            ..RequestStats::default()
        };
        state.hashes = block_hashes(self.seed, &tokens, BLOCK_SIZE as usize).into();
        state.tokens = Some(tokens);
        state.gateway = gateway;
        let delay = self.resumes_at(gateway) - self.now;
        let event = Event::SendRouteRequest {
            request,
            attempt: 0,
        };
        self.schedule(delay, event);
    }

    /// Concatenates the previous turn's prompt and output with the request's own prompt segments.
    fn build_prompt(&mut self, request: usize) -> Arc<[TokenId]> {
        let spec = &self.trace[request];
        let mut tokens = Vec::with_capacity(spec.prompt_tokens as usize);
        if let Some(parent) = spec.parent() {
            let parent = &mut self.requests[parent];
            tokens.extend_from_slice(parent.tokens.as_deref().unwrap_or_default());
            tokens.extend_from_slice(&parent.output);
        }
        write_tokens(&spec.segments, VOCAB_SIZE, &mut tokens);
        for dependency in &spec.dependencies {
            self.requests[*dependency]
                .dependents
                .retain(|dependent| *dependent != request);
            self.free_unused_tokens(*dependency);
        }
        tokens.into()
    }

    /// Frees a completed request's tokens once no dependent needs them.
    pub(super) fn free_unused_tokens(&mut self, request: usize) {
        let state = &mut self.requests[request];
        let has_parent = |dependent: &usize| self.trace[*dependent].parent().is_some();
        if state.done && !state.dependents.iter().any(has_parent) {
            state.tokens = None;
            state.output = Vec::new();
        }
    }

    /// Picks a random gateway, skipping one the load balancer has ejected.
    fn pick_gateway(&self, request: usize) -> usize {
        let count = self.gateways.len() as u64;
        let sampled = (mix(self.config.seed ^ 0xba1a, request as u64) % count) as usize;
        if let Some((gateway, freeze)) = &self.frozen
            && *gateway == sampled
            && (freeze.start + GATEWAY_EJECTION_DELAY..freeze.end).contains(&self.now)
            && count > 1
        {
            let skip = (mix(request as u64, 7) % (count - 1)) as usize;
            return (sampled + 1 + skip) % count as usize;
        }
        sampled
    }

    /// Returns the end of the gateway's freeze, or the current time if it is not frozen.
    pub(super) fn resumes_at(&self, gateway: usize) -> Duration {
        match &self.frozen {
            Some((frozen, freeze)) if *frozen == gateway && freeze.contains(&self.now) => {
                freeze.end
            }
            _ => self.now,
        }
    }

    pub(super) fn send_route_request(&mut self, request: usize, attempt: usize) {
        let gateway = self.requests[request].gateway;
        if self.config.per_gateway_routing {
            self.route(request, gateway);
            return;
        }
        match self.ranked_routers(gateway).get(attempt) {
            Some(&router) if attempt < MAX_ROUTE_ATTEMPTS => {
                let event = Event::RouteRequestReceived {
                    request,
                    router,
                    attempt,
                };
                self.send(u32::from(router != gateway), event);
            }
            _ => self.route_fallback(request),
        }
    }

    pub(super) fn on_route_request(&mut self, request: usize, router: usize, attempt: usize) {
        match self.routers[router] {
            RouterState::Active(shard) => self.route(request, shard),
            // Requests to these routers fail immediately, so the gateway tries the next one without
            // waiting for a timeout.
            RouterState::Dead | RouterState::Standby | RouterState::Rebuilding => {
                let hops = u32::from(router != self.requests[request].gateway);
                let attempt = attempt + 1;
                self.send(hops, Event::SendRouteRequest { request, attempt });
            }
        }
    }

    pub(super) fn worker_index(&self, id: &WorkerId) -> usize {
        let index = self.workers.iter().position(|worker| worker.id == *id);
        index.unwrap_or_default()
    }

    pub(super) fn on_routed(&mut self, request: usize, decision: &RoutingDecision) {
        let worker = self.worker_index(&decision.worker);
        let state = &mut self.requests[request];
        state.source.clone_from(&decision.source);
        state.stats.worker = worker;
        state.stats.predicted_cached_tokens = decision.hit_blocks * BLOCK_SIZE;
    }

    fn route_fallback(&mut self, request: usize) {
        self.result.fallbacks += 1;
        let inflight = &self.gateways[self.requests[request].gateway].inflight;
        let load = |worker: usize| match &self.load_reports[worker] {
            Some((_, report)) => inflight[worker].max(report.load.running + report.load.waiting),
            None => inflight[worker],
        };
        let random = mix(self.config.seed ^ 0xfa11, request as u64);
        if let Some(worker) = PickStrategy::PowerOfTwoChoices(random).pick(inflight.len(), load) {
            self.requests[request].stats.worker = worker;
            self.send_to_worker(request, 1);
        }
    }

    pub(super) fn send_to_worker(&mut self, request: usize, hops: u32) {
        let state = &self.requests[request];
        let worker = state.stats.worker;
        self.gateways[state.gateway].inflight[worker] += 1;
        self.send(hops, Event::Submit { worker, request });
    }
}
