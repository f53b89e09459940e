//! Simulates the request path from the load balancer through a gateway and router to a worker.

use std::sync::Arc;

use starling_actors::router::core::decision::RoutingDecision;
use starling_ids::{TokenId, WorkerId};
use starling_kv::hash::block_hashes;

use super::{Event, ReplayCluster, RequestStats};
use crate::config::VOCAB_SIZE;
use crate::trace::{mix, write_tokens};

impl ReplayCluster<'_> {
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
        state.hashes = block_hashes(self.seed, &tokens, self.config.kv.block_size as usize).into();
        state.tokens = Some(tokens);

        let (shard, hops) = match self.owner {
            Some(owner) => (0, u32::from(owner != gateway)),
            None => (gateway, 0),
        };
        state.router_hops = hops;
        self.send(hops, Event::Route { request, shard });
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

    /// Picks a random gateway, as a load balancer would.
    fn pick_gateway(&self, request: usize) -> usize {
        (mix(self.config.seed ^ 0xba1a, request as u64) % self.config.gateways as u64) as usize
    }

    pub(super) fn worker_index(&self, id: &WorkerId) -> usize {
        let index = self.workers.iter().position(|worker| worker.id == *id);
        index.unwrap_or_default()
    }

    /// Sends a request to its worker, once the decision has returned to the gateway.
    pub(super) fn on_routed(&mut self, request: usize, decision: &RoutingDecision) {
        let worker = self.worker_index(&decision.worker);
        let state = &mut self.requests[request];
        state.source.clone_from(&decision.source);
        state.stats.worker = worker;
        state.stats.predicted_cached_tokens = decision.hit_blocks * self.config.kv.block_size;

        let hops = state.router_hops + 1;
        self.send(hops, Event::Submit { worker, request });
    }
}
