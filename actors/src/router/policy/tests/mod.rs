//! Shared fixtures and tests of the policy presets.

use std::sync::Arc;
use std::time::Duration;

use starling_ids::{BlockHash, Incarnation, NodeId, RequestId, WorkerId};
use starling_protocol::constraints::{Labels, RoutingConstraints};
use starling_protocol::decision::RequestOutcome;
use starling_protocol::load::StepRates;

use super::*;
use crate::router::core::decision::RoutingDecision;
use crate::router::core::model_router::ModelRouter;
use crate::router::workers::table::{ReportedLoad, WorkerHealth, WorkerLimits};

mod adapters;
mod branch_points;
mod cache_misses;
mod config;
mod constraints;
mod latency_cost;
mod offload_tiers;
mod outliers;
mod reservations;
mod vectorized;

fn worker(index: usize) -> WorkerId {
    WorkerId {
        node: NodeId::new(&format!("n{index}")).expect("valid name"),
        index: 0,
    }
}

fn hashes(prefix_id: u128, count: u128) -> Vec<BlockHash> {
    (0..count)
        .map(|index| BlockHash((prefix_id << 96) + index + 1))
        .collect()
}

struct Fixture {
    router: ModelRouter,
    now: Duration,
    last_request_id: u128,
}

impl Fixture {
    fn new(name: PolicyName, workers: usize) -> Self {
        Self::with_policy(PolicyConfig::named(name).build(), workers)
    }

    fn with_policy(policy: Policy, workers: usize) -> Self {
        let mut router = ModelRouter::new(policy, 7);
        let limits = WorkerLimits {
            max_num_seqs: 8,
            max_waiting: 64,
            max_num_batched_tokens: 512,
            kv_blocks: 4_096,
            ..WorkerLimits::default()
        };
        for index in 0..workers {
            router.add_worker(
                &worker(index),
                Incarnation(1),
                limits,
                WorkerHealth::Healthy,
            );
        }
        Self {
            router,
            now: Duration::from_secs(1),
            last_request_id: 0,
        }
    }

    /// Raises the limits so that no worker saturates, and returns matching rates.
    fn use_large_workers(&mut self) -> StepRates {
        let limits = WorkerLimits {
            max_num_seqs: 256,
            max_waiting: 64,
            max_num_batched_tokens: 8_192,
            kv_blocks: 65_536,
            ..WorkerLimits::default()
        };
        for index in 0..self.router.workers().len() {
            self.router.add_worker(
                &worker(index),
                Incarnation(1),
                limits,
                WorkerHealth::Healthy,
            );
        }
        StepRates {
            prefill_ms_per_token: 0.0155,
            decode_ms_per_sequence: 0.1,
            step_ms: 6.0,
        }
    }

    fn route(
        &mut self,
        hashes: &[BlockHash],
        hits: &[(usize, u32)],
        session: Option<&str>,
    ) -> RoutingDecision {
        self.last_request_id += 1;
        self.now += Duration::from_millis(1);

        let request = SchedulingRequest {
            id: RequestId(self.last_request_id),
            prompt_tokens: 16 * hashes.len() as u32,
            block_size: 16,
            hashes,
            max_output_tokens: 64,
            session,
            ..SchedulingRequest::default()
        };
        let slots: Vec<_> = hits
            .iter()
            .map(|(index, depth)| {
                (
                    self.router
                        .workers()
                        .slot(&worker(*index))
                        .expect("worker is registered"),
                    *depth,
                )
            })
            .collect();

        self.router
            .select_worker(&request, &slots, self.now)
            .expect("a worker is available")
    }

    fn route_many(
        &mut self,
        num_requests: usize,
        make_prompt: impl Fn(usize) -> Vec<BlockHash>,
    ) -> Vec<u32> {
        let mut counts = vec![0; self.router.workers().len()];
        for request_index in 0..num_requests {
            let decision = self.route(&make_prompt(request_index), &[], None);
            let index = (0..counts.len())
                .find(|index| worker(*index) == decision.worker)
                .expect("worker is registered");
            counts[index] += 1;
        }
        counts
    }
}

/// Costs this much more for each higher slot.
#[derive(Debug, Clone)]
struct SlotPenalty(f64);

impl Scorer for SlotPenalty {
    fn name(&self) -> &'static str {
        "slot"
    }

    fn cost(&self, _ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        self.0 * slot as f64
    }
}

#[test]
fn presets_spread_uncached_requests_evenly() {
    assert_eq!(
        Fixture::new(PolicyName::RoundRobin, 4).route_many(40, |index| hashes(index as u128, 2)),
        [10; 4]
    );
    for name in [
        PolicyName::Random,
        PolicyName::P2c,
        PolicyName::LeastLoaded,
        PolicyName::Starling,
        PolicyName::Dynamo,
    ] {
        let counts = Fixture::new(name, 4).route_many(400, |index| hashes(index as u128, 2));
        assert!(
            counts.iter().all(|count| (60..=140).contains(count)),
            "{name:?} {counts:?}"
        );
    }
}

#[test]
fn sticky_policies_stick_until_the_worker_is_overloaded() {
    for name in [PolicyName::Session, PolicyName::PrefixHash] {
        let mut fixture = Fixture::new(name, 4);
        let first = fixture.route(&hashes(5, 20), &[], Some("conversation"));
        let second = fixture.route(&hashes(5, 20), &[], Some("conversation"));
        assert_eq!(first.worker, second.worker, "{name:?}");
        let mut used_workers = std::collections::HashSet::new();
        for _ in 0..12 {
            used_workers.insert(
                fixture
                    .route(&hashes(5, 20), &[], Some("conversation"))
                    .worker,
            );
        }
        assert!(
            used_workers.len() > 1,
            "{name:?}: an overloaded worker should spill to others"
        );
    }
}

#[test]
fn dynamo_cost_matches_published_formula() {
    let mut fixture = Fixture::new(PolicyName::Dynamo, 2);
    // 10 blocks cold: prefill 10, decode 10.
    let first = fixture.route(&hashes(1, 10), &[], None);
    assert!((first.selection.cost - 20.0).abs() < 1e-9, "{first:?}");
    let other = worker(usize::from(first.worker == worker(0)));
    // The first worker costs 10 for prefill (10 pending + 10 new - 10 cached) plus 10 shared decode
    // blocks. The other worker also costs 20.
    let second = fixture.route(&hashes(1, 10), &[((other == worker(0)) as usize, 10)], None);
    assert!((second.selection.cost - 20.0).abs() < 1e-9, "{second:?}");
    fixture
        .router
        .record_first_token(first.reservation, fixture.now);
    let third = fixture.route(&hashes(1, 10), &[((other == worker(0)) as usize, 10)], None);
    assert_eq!(third.worker, first.worker);
}
