//! Simulates the request path from the load balancer through a gateway and router to a worker.
//!
//! A gateway tries its two highest-ranked routers, then falls back to power of two choices on
//! reported load.

use std::sync::Arc;
use std::time::Duration;

use starling_balance::PickStrategy;
use starling_ids::{BlockHash, TokenId};
use starling_kv::hash::block_hashes;
use starling_router::core::decision::RoutingDecision;
use starling_router::sharding::rendezvous::{partition_for, rank_routers};

use super::{Event, RequestStats, RouterState, SimCluster, unloaded_ttft_ms};
use crate::config::BLOCK_SIZE;
use crate::trace::{mix, write_tokens};

const VOCAB_SIZE: u32 = 256;
const MAX_ROUTE_ATTEMPTS: usize = 2;
/// Time until the load balancer stops sending requests to a frozen gateway.
const GATEWAY_EJECTION_DELAY: Duration = Duration::from_secs(2);
/// Regret is measured for one in this many requests.
const REGRET_SAMPLE_INTERVAL: usize = 8;

impl SimCluster<'_> {
    /// Ranks the routers that `gateway` considers alive by rendezvous hashing.
    pub(super) fn ranked_routers(&self, gateway: usize) -> Vec<usize> {
        let slot = partition_for(None, None, 1);
        let alive = self.gateways[gateway].routers.clone();
        let index_of = |node| self.nodes.iter().position(|candidate| *candidate == node);
        rank_routers(&self.model.name, slot, alive)
            .into_iter()
            .filter_map(index_of)
            .collect()
    }

    pub(super) fn on_arrival(&mut self, request: usize) {
        let spec = &self.trace[request];
        let tokens = self.build_prompt(request);
        let parent_tokens = tokens.len() as u32
            - spec
                .segments
                .iter()
                .map(|segment| segment.tokens)
                .sum::<u32>();
        let hashes: Arc<[BlockHash]> = block_hashes(self.seed, &tokens, BLOCK_SIZE as usize).into();
        let stats = RequestStats {
            arrived_at: self.now,
            index: request,
            prompt_tokens: tokens.len() as u32,
            parent_tokens,
            ..RequestStats::default()
        };
        let gateway = self.pick_gateway(request);
        let state = &mut self.requests[request];
        state.tokens = Some(tokens);
        state.hashes = hashes;
        state.stats = stats;
        state.gateway = gateway;
        let delay = self
            .frozen_until(gateway)
            .map_or(Duration::ZERO, |until| until - self.now);
        self.schedule(
            delay,
            Event::SendRouteRequest {
                request,
                attempt: 0,
            },
        );
    }

    /// Concatenates the parent's prompt and output with the request's own segments.
    fn build_prompt(&mut self, request: usize) -> Arc<[TokenId]> {
        let spec = &self.trace[request];
        let mut tokens = Vec::with_capacity(spec.prompt_tokens as usize);
        if let Some(parent) = spec.dependencies.first() {
            let parent = &mut self.requests[*parent];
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
        if state.done && state.dependents.is_empty() {
            state.tokens = None;
            state.output = Vec::new();
        }
    }

    /// Picks a random gateway, skipping one the load balancer has ejected.
    fn pick_gateway(&self, request: usize) -> usize {
        let count = self.gateways.len() as u64;
        let sampled = (mix(self.config.seed ^ 0xba1a, request as u64) % count) as usize;
        match self.frozen {
            Some((gateway, from, until))
                if gateway == sampled
                    && (from + GATEWAY_EJECTION_DELAY..until).contains(&self.now)
                    && count > 1 =>
            {
                (sampled + 1 + (mix(request as u64, 7) % (count - 1)) as usize) % count as usize
            }
            _ => sampled,
        }
    }

    /// Returns when `gateway` resumes, if it is currently frozen.
    pub(super) fn frozen_until(&self, gateway: usize) -> Option<Duration> {
        self.frozen
            .filter(|(frozen, from, until)| {
                *frozen == gateway && (*from..*until).contains(&self.now)
            })
            .map(|(_, _, until)| until)
    }

    pub(super) fn send_route_request(&mut self, request: usize, attempt: usize) {
        let gateway = self.requests[request].gateway;
        if self.config.per_gateway_routing {
            self.route(request, gateway);
            return;
        }
        match self
            .ranked_routers(gateway)
            .get(attempt)
            .filter(|_| attempt < MAX_ROUTE_ATTEMPTS)
        {
            Some(router) => {
                let delay = if *router == gateway {
                    Duration::ZERO
                } else {
                    self.config.network_latency
                };
                self.schedule(
                    delay,
                    Event::RouteRequestReceived {
                        request,
                        router: *router,
                        attempt,
                    },
                );
            }
            None => self.route_fallback(request),
        }
    }

    pub(super) fn on_route_request(&mut self, request: usize, router: usize, attempt: usize) {
        let is_local = router == self.requests[request].gateway;
        match self.routers[router] {
            RouterState::Active(shard) => self.route(request, shard),
            // These routers fail fast, so the gateway retries without a timeout.
            RouterState::Dead | RouterState::Standby | RouterState::Rebuilding => {
                let delay = if is_local {
                    Duration::ZERO
                } else {
                    self.config.network_latency
                };
                self.schedule(
                    delay,
                    Event::SendRouteRequest {
                        request,
                        attempt: attempt + 1,
                    },
                );
            }
        }
    }

    pub(super) fn on_routed(&mut self, request: usize, decision: &RoutingDecision) {
        let worker = self
            .workers
            .iter()
            .position(|worker| worker.id == decision.worker)
            .unwrap_or_default();
        let state = &mut self.requests[request];
        state.stats.worker = worker;
        state.stats.predicted_cached_tokens = decision.hit_blocks * BLOCK_SIZE;
        if request.is_multiple_of(REGRET_SAMPLE_INTERVAL) {
            self.record_regret(request);
        }
    }

    /// Records the TTFT gap between the chosen and the best worker, using actual engine state.
    fn record_regret(&mut self, request: usize) {
        let matches = self
            .index
            .matches(&self.requests[request].hashes, usize::MAX);
        let RequestStats {
            worker: chosen,
            prompt_tokens,
            ..
        } = self.requests[request].stats;
        let ttft_ms = |index: usize| {
            let worker = &self.workers[index];
            let overlap = matches.iter().find(|hit| hit.worker == worker.id);
            let hit = overlap.map_or(0, |hit| hit.depth as u32 * BLOCK_SIZE);
            let step_remaining = if worker.current_step.is_some() {
                worker.step_ends_at.saturating_sub(self.now)
            } else {
                Duration::ZERO
            };
            let queued =
                u32::try_from(starling_engine::Engine::load(&worker.engine).prefill_tokens)
                    .unwrap_or(u32::MAX);
            let prefill_tokens = prompt_tokens
                .saturating_sub(hit)
                .max(1)
                .saturating_add(queued);
            step_remaining.as_secs_f64() * 1e3
                + unloaded_ttft_ms(
                    &self.config.timing,
                    prefill_tokens,
                    self.config.max_num_batched_tokens,
                )
        };
        let best = (0..self.workers.len())
            .map(ttft_ms)
            .min_by(f64::total_cmp)
            .unwrap_or_default();
        let regret = ttft_ms(chosen) - best;
        self.result.regrets_ms.push(regret);
    }

    fn route_fallback(&mut self, request: usize) {
        self.result.fallbacks += 1;
        let inflight = &self.gateways[self.requests[request].gateway].inflight;
        let reported = self.load_reports.iter().map(|latest| {
            latest
                .as_ref()
                .map_or(0, |(_, report)| report.load.running + report.load.waiting)
        });
        let loads: Vec<u32> = reported
            .zip(inflight)
            .map(|(reported, inflight)| reported.max(*inflight))
            .collect();
        let random = mix(self.config.seed ^ 0xfa11, request as u64);
        let Some(worker) =
            PickStrategy::PowerOfTwoChoices(random).pick(loads.len(), |index| loads[index])
        else {
            return;
        };
        self.requests[request].stats.worker = worker;
        self.send_to_worker(request, 1);
    }

    pub(super) fn send_to_worker(&mut self, request: usize, hops: u32) {
        let state = &self.requests[request];
        let worker = state.stats.worker;
        self.gateways[state.gateway].inflight[worker] += 1;
        self.schedule(
            self.config.network_latency * hops,
            Event::Submit { worker, request },
        );
    }
}
