//! Tests of offload tiers in costs and decision records.

use proptest::prelude::*;
use starling_kv::events::KvEvent;
use starling_kv::index::{LocalIndex, Overlap, Precision, Tier};
use starling_protocol::decision::CandidateScore;
use starling_protocol::disagg::KvTransferRate;
use starling_protocol::load::TierRates;

use super::*;
use crate::router::workers::offloaded_hits::OffloadedHits;

const RATES: StepRates = StepRates {
    prefill_ms_per_token: 0.25,
    decode_ms_per_sequence: 0.1,
    step_ms: 2.0,
};
/// Both tiers are faster than recomputing a block, which takes 4 ms at `RATES`.
const TIERS: TierRates = TierRates {
    host_ms: 0.1,
    disk_ms: 1.0,
    disk_wait_ms: 0.5,
    serves_peers: true,
    exclusive_blocks: 0,
    max_blocks: 0,
};

struct IndexedFixture {
    base: Fixture,
    index: LocalIndex,
}

impl IndexedFixture {
    fn new(name: PolicyName, tiers: [Option<TierRates>; 2]) -> Self {
        let mut base = Fixture::new(name, 2);
        let mut index = LocalIndex::default();
        for (worker_index, tiers) in tiers.into_iter().enumerate() {
            index.owner(&worker(worker_index));
            let report = ReportedLoad {
                received_at: base.now,
                rates: Some(RATES),
                tiers,
                ..ReportedLoad::default()
            };
            base.router
                .update_load(&worker(worker_index), Incarnation(1), report);
        }
        Self { base, index }
    }

    fn store(&mut self, worker_index: usize, tier: Tier, blocks: &[BlockHash]) {
        let blocks = blocks.to_vec();
        let event = match tier {
            Tier::Device => KvEvent::Stored {
                parent: None,
                blocks,
            },
            offload_tier => KvEvent::OffloadStored {
                tier: offload_tier,
                parent: None,
                blocks,
            },
        };
        self.index.apply(&worker(worker_index), &event);
    }

    /// Routes a prompt and returns the decision with the candidate record of `worker_index`.
    fn route(
        &mut self,
        hashes: &[BlockHash],
        worker_index: usize,
    ) -> (RoutingDecision, CandidateScore) {
        self.base.last_request_id += 1;
        let overlaps = self.index.overlaps(hashes, usize::MAX);

        let request_id = RequestId(self.base.last_request_id);
        let prompt_tokens = 16 * hashes.len() as u32;
        let request = SchedulingRequest {
            id: request_id,
            prompt_tokens,
            hashes,
            max_output_tokens: 64,
            ..SchedulingRequest::default()
        };

        let resolve_owner = |owner| self.index.resolve_owner(owner);
        let decision = self
            .base
            .router
            .select_from_overlaps(&request, &overlaps, resolve_owner, self.base.now)
            .expect("a worker is available");

        let record = self.base.router.explain(request_id).remove(0);
        let candidate = record
            .candidates
            .into_iter()
            .find(|candidate| candidate.worker == worker(worker_index));

        self.base.router.release(decision.reservation);
        (decision, candidate.expect("worker is a candidate"))
    }
}

fn term(candidate: &CandidateScore, name: &str) -> Option<f64> {
    candidate
        .terms
        .iter()
        .find(|(term, _)| term == name)
        .map(|(_, ms)| *ms)
}

#[test]
fn offloaded_hit_attracts_request() {
    let chain = hashes(1, 64);
    for (tier, onboard_ms) in [(Tier::Host, 6.3), (Tier::Disk, 63.5)] {
        for owner in 0..2 {
            let mut fixture = IndexedFixture::new(PolicyName::Starling, [Some(TIERS); 2]);
            fixture.store(owner, tier, &chain);

            let (decision, candidate) = fixture.route(&chain, owner);
            assert_eq!(
                (&decision.worker, decision.hit_blocks),
                (&worker(owner), 0),
                "nothing is on the device yet"
            );

            // The last block is always recomputed.
            assert!(
                (term(&candidate, "kv-load").expect("present in the decision record") - onboard_ms)
                    .abs()
                    < 1e-9,
                "{candidate:?}"
            );
            assert!(
                (term(&candidate, "prefill").expect("present in the decision record")
                    - (4.0 + 2.0))
                    .abs()
                    < 1e-9,
                "{candidate:?}"
            );

            let offloaded = candidate.offloaded.expect("present in the decision record");
            assert_eq!(
                (
                    offloaded.host_blocks + offloaded.disk_blocks,
                    offloaded.loaded,
                    offloaded.rates
                ),
                (64, 63, TIERS)
            );
            assert!(
                candidate.ttft_ms > onboard_ms && candidate.ttft_ms < 80.0,
                "{candidate:?}"
            );
            let summed: f64 = candidate.terms.iter().map(|(_, ms)| ms).sum();
            assert!((summed - candidate.cost).abs() < 1e-6, "{candidate:?}");

            let (_, other) = fixture.route(&chain, 1 - owner);
            assert_eq!((term(&other, "kv-load"), other.offloaded), (None, None));
        }
    }
}

#[test]
fn device_hit_beats_disk_hit() {
    let chain = hashes(2, 64);
    let mut fixture = IndexedFixture::new(PolicyName::Starling, [Some(TIERS); 2]);
    fixture.store(0, Tier::Disk, &chain);
    fixture.store(1, Tier::Device, &chain);
    assert_eq!(fixture.route(&chain, 0).0.worker, worker(1));
    // Onboarded blocks extend the device prefix.
    let longer = hashes(2, 128);
    fixture.store(0, Tier::Device, &longer[..32]);
    fixture.store(0, Tier::Host, &longer[..96]);
    let (decision, candidate) = fixture.route(&longer, 0);
    assert_eq!((decision.worker, decision.hit_blocks), (worker(0), 32));
    let offloaded = candidate.offloaded.expect("present in the decision record");
    assert_eq!(
        (
            offloaded.host_blocks,
            offloaded.disk_blocks,
            offloaded.loaded
        ),
        (64, 0, 64)
    );
}

#[test]
fn stalled_disk_gives_no_advantage() {
    let chain = hashes(3, 64);
    let stalled = TierRates {
        disk_wait_ms: 60_000.0,
        ..TIERS
    };
    let mut fixture = IndexedFixture::new(PolicyName::Starling, [Some(stalled), None]);
    fixture.store(0, Tier::Disk, &chain);
    let (_, candidate) = fixture.route(&chain, 0);
    assert_eq!(
        (
            term(&candidate, "kv-load"),
            candidate.offloaded.map(|offloaded| offloaded.loaded)
        ),
        (None, Some(0))
    );
    let (_, other) = fixture.route(&chain, 1);
    assert!(
        (candidate.cost - other.cost).abs() < 1e-9,
        "both workers should recompute: {candidate:?} {other:?}"
    );
}

#[test]
fn tiers_without_reported_rates_are_ignored() {
    let chain = hashes(4, 64);
    let mut fixture = IndexedFixture::new(PolicyName::Starling, [None, None]);
    fixture.store(0, Tier::Host, &chain);
    let (_, candidate) = fixture.route(&chain, 0);
    assert_eq!(
        (term(&candidate, "kv-load"), candidate.offloaded),
        (None, None)
    );
}

#[test]
fn dynamo_cost_credits_offloaded_blocks() {
    let chain = hashes(5, 64);
    for (tier, credit) in [(Tier::Host, 48.0), (Tier::Disk, 16.0)] {
        let mut fixture = IndexedFixture::new(PolicyName::Dynamo, [Some(TIERS); 2]);
        fixture.store(0, tier, &chain);
        let (_, candidate) = fixture.route(&chain, 0);
        let (_, other) = fixture.route(&chain, 1);
        assert_eq!(other.cost - candidate.cost, credit);
    }
}

#[test]
fn onboarded_tokens_are_not_counted_as_queued() {
    let chain = hashes(6, 64);
    let mut fixture = IndexedFixture::new(PolicyName::Starling, [Some(TIERS); 2]);
    fixture.store(0, Tier::Host, &chain);

    let overlaps = fixture.index.overlaps(&chain, usize::MAX);
    let request = SchedulingRequest {
        prompt_tokens: 1_024,
        hashes: &chain,
        max_output_tokens: 1,
        ..SchedulingRequest::default()
    };
    let resolve_owner = |owner| fixture.index.resolve_owner(owner);
    let decision = fixture
        .base
        .router
        .select_from_overlaps(&request, &overlaps, resolve_owner, fixture.base.now)
        .expect("a worker is available");

    let workers = fixture.base.router.workers();
    let slot = workers
        .slot(&decision.worker)
        .expect("worker is registered");
    assert_eq!(
        (workers.queued_tokens(slot), workers.used_blocks(slot)),
        (16, 64),
        "onboarded blocks still need KV capacity"
    );
}

#[test]
fn local_host_hit_beats_peer_pull() {
    let chain = hashes(7, 64);
    let transfer_rate = Some(KvTransferRate {
        block_bytes: 1 << 20,
        bytes_per_ms: 1.0e6,
    });

    for (tiers, pulls) in [(None, true), (Some(TIERS), false)] {
        let mut fixture = IndexedFixture::new(PolicyName::Starling, [None, None]);
        fixture.store(0, Tier::Device, &chain);
        fixture.store(1, Tier::Host, &chain);

        // Worker 0 is backlogged, so worker 1 is selected.
        for (worker_index, queued, tiers) in [(0, 400_000, None), (1, 0, tiers)] {
            let report = ReportedLoad {
                received_at: fixture.base.now,
                rates: Some(RATES),
                prefill_tokens: queued,
                transfer_rate,
                tiers,
                ..ReportedLoad::default()
            };
            fixture
                .base
                .router
                .update_load(&worker(worker_index), Incarnation(1), report);
        }

        let (decision, _) = fixture.route(&chain, 1);
        assert_eq!(
            (decision.worker, decision.source.is_some()),
            (worker(1), pulls)
        );
    }
}

#[test]
fn hybrid_pull_ends_at_a_checkpoint_in_host_memory_and_waits_for_no_step() {
    let chain = hashes(9, 64);
    // The source's device has a checkpoint after 60 blocks.
    for (host, checkpoint_blocks, serves_peers, index_precision, expected) in [
        (40, 4, true, Precision::FULL, Some(40)),
        (0, 4, true, Precision::FULL, None),
        (40, 4, false, Precision::FULL, None),
        (40, 400, true, Precision::FULL, None),
        (40, 4, true, Precision::LOWEST, None),
    ] {
        let mut fixture = IndexedFixture::new(PolicyName::Starling, [None, None]);
        for (worker_index, prefill_tokens) in [(0, 400_000), (1, 0)] {
            let report = ReportedLoad {
                received_at: fixture.base.now,
                rates: Some(RATES),
                prefill_tokens,
                transfer_rate: Some(KvTransferRate {
                    block_bytes: 1 << 20,
                    bytes_per_ms: 1.0e6,
                }),
                tiers: Some(TierRates {
                    serves_peers,
                    exclusive_blocks: 1_000,
                    ..TIERS
                }),
                checkpoint_blocks,
                ..ReportedLoad::default()
            };
            let router = &mut fixture.base.router;
            router.update_load(&worker(worker_index), Incarnation(1), report);
        }

        let overlaps = [(60, 0), (0, host)].map(|(device, host)| Overlap {
            owner: fixture.index.owner(&worker(0)),
            device,
            total: device + host,
            host,
            disk: 0,
            branch_point: 0,
        });
        let request = SchedulingRequest {
            index_precision,
            prompt_tokens: 16 * 64,
            hashes: &chain,
            max_output_tokens: 64,
            ..SchedulingRequest::default()
        };
        let decision = fixture
            .base
            .router
            .select_from_overlaps(&request, &overlaps, |_| Some(worker(0)), fixture.base.now)
            .expect("a worker is available");

        let pulled = decision.source.map(|source| source.blocks);
        assert_eq!((decision.worker, pulled), (worker(1), expected));
    }
}

#[test]
fn pull_includes_only_tiers_faster_than_prefill() {
    let chain = hashes(8, 64);
    let transfer_rate = Some(KvTransferRate {
        block_bytes: 1 << 20,
        bytes_per_ms: 1.0e6,
    });
    let slow = TierRates {
        disk_ms: 6.0,
        ..TIERS
    };
    let stalled = TierRates {
        disk_wait_ms: 60_000.0,
        ..TIERS
    };

    // The last of the 64 blocks is always recomputed.
    for (tiers, expected) in [
        (TIERS, Some((63, 24, 23))),
        (slow, Some((40, 24, 0))),
        (stalled, Some((40, 24, 0))),
        (
            TierRates {
                host_ms: f64::NAN,
                ..slow
            },
            Some((16, 0, 0)),
        ),
        (
            TierRates {
                serves_peers: false,
                ..TIERS
            },
            Some((16, 0, 0)),
        ),
    ] {
        let mut fixture = IndexedFixture::new(PolicyName::Starling, [None, None]);
        fixture.store(0, Tier::Device, &chain[..16]);
        fixture.store(0, Tier::Host, &chain[..40]);
        fixture.store(0, Tier::Disk, &chain);

        for (worker_index, queued, tiers) in [(0, 400_000, Some(tiers)), (1, 0, None)] {
            let received_at = fixture.base.now;
            let rates = Some(RATES);
            let prefill_tokens = queued;
            let report = ReportedLoad {
                received_at,
                rates,
                prefill_tokens,
                transfer_rate,
                tiers,
                ..ReportedLoad::default()
            };
            fixture
                .base
                .router
                .update_load(&worker(worker_index), Incarnation(1), report);
        }

        let (decision, _) = fixture.route(&chain, 1);
        let actual = decision
            .source
            .as_ref()
            .map(|source| (source.blocks, source.host, source.disk));
        assert_eq!(
            (decision.worker, actual),
            (worker(1), expected),
            "{tiers:?}"
        );

        let read = decision
            .source
            .map(|source| (source.worker, source.compute, source.read_ms));
        let ms = match expected {
            Some((_, 24, 23)) => 26,
            Some((_, 24, 0)) => 3,
            _ => 0,
        };
        assert_eq!(read, Some((worker(0), false, ms)));
    }
}

#[test]
fn disk_only_prefix_is_pulled_over_fast_link() {
    let chain = hashes(9, 64);
    let slow_link = KvTransferRate {
        block_bytes: 1 << 20,
        bytes_per_ms: 1.0e5,
    };

    for (transfer_rate, pulls) in [
        (
            Some(KvTransferRate {
                bytes_per_ms: 1.0e6,
                ..slow_link
            }),
            true,
        ),
        (Some(slow_link), false),
        (None, false),
    ] {
        let mut fixture = IndexedFixture::new(PolicyName::Starling, [None, None]);
        fixture.store(0, Tier::Disk, &chain);

        for (worker_index, queued, tiers) in [(0, 400_000, Some(TIERS)), (1, 0, None)] {
            let received_at = fixture.base.now;
            let rates = Some(RATES);
            let prefill_tokens = queued;
            let report = ReportedLoad {
                received_at,
                rates,
                prefill_tokens,
                transfer_rate,
                tiers,
                ..ReportedLoad::default()
            };
            fixture
                .base
                .router
                .update_load(&worker(worker_index), Incarnation(1), report);
        }

        let (decision, _) = fixture.route(&chain, 1);
        assert_eq!(
            (decision.worker, decision.source.is_some()),
            (worker(1), pulls)
        );
    }
}

proptest! {
    /// Generated hits stay within the prompt's 50 full blocks.
    #[test]
    fn offloaded_hits_never_raise_cost_and_match_vectorized_path(
        workers in prop::collection::vec((0u64..3_000, 0u32..17, 0u32..16, 0u32..17, prop::bool::ANY), 1..40),
        (host_ms, disk_ms, disk_wait_ms) in (0.0f64..6.0, 0.0f64..6.0, 0.0f64..200.0),
    ) {
        let mut fixture = Fixture::new(PolicyName::Starling, workers.len());
        let mut hits = Vec::new();
        let mut offloaded = Vec::new();
        for (worker_index, (queued, device, host, disk, reports_tiers)) in workers.iter().copied().enumerate() {
            let tiers = reports_tiers.then_some(TierRates { host_ms, disk_ms, disk_wait_ms, serves_peers: false, exclusive_blocks: 0, max_blocks: 0 });
            let report = ReportedLoad { received_at: fixture.now, rates: Some(RATES), prefill_tokens: queued, tiers, ..ReportedLoad::default() };
            fixture.router.update_load(&worker(worker_index), Incarnation(1), report);
            hits.push(device);
            offloaded.push(OffloadedHits { device, host, disk });
        }
        let request = SchedulingRequest { prompt_tokens: 811, expected_output_tokens: 70.0, ..SchedulingRequest::default() };
        let without_tiers = ScoringContext { request: &request, workers: fixture.router.workers(), hits: &hits, offloaded: &[], seed: 0 };
        let with_tiers = ScoringContext { offloaded: &offloaded, ..without_tiers };
        let mut scorer = LatencyScorer::default();
        scorer.prepare(&with_tiers);
        let mut costs = vec![1.0; hits.len()];
        scorer.add_costs(&with_tiers, &mut costs);
        for (slot, vectorized) in costs.iter().enumerate() {
            prop_assert_eq!(vectorized.to_bits(), (1.0 + scorer.cost(&with_tiers, slot)).to_bits(), "worker {}", slot);
            let onboarded = scorer.cost_terms(&with_tiers, slot);
            let recomputed = scorer.cost_terms(&without_tiers, slot);
            prop_assert!(onboarded.ttft_ms() <= recomputed.ttft_ms() + 1e-9, "{onboarded:?} {recomputed:?}");
            prop_assert!(onboarded.interference + onboarded.recompute <= recomputed.interference + recomputed.recompute + 1e-9);
            // An extra host block never raises the TTFT.
            let mut extended = offloaded.clone();
            extended[slot].host += 1;
            let with_extra_block = scorer.cost_terms(&ScoringContext { offloaded: &extended, ..with_tiers }, slot);
            prop_assert!(with_extra_block.ttft_ms() <= onboarded.ttft_ms() + 1e-9, "{with_extra_block:?} {onboarded:?}");
        }
    }
}
