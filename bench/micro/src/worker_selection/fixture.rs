//! Router fixtures with varied worker loads and cache contents.

use std::sync::Arc;
use std::time::Duration;

use starling_ids::{BlockHash, Incarnation, NodeId, RequestId, WorkerId};
use starling_kv::events::KvEvent;
use starling_kv::hash::{HashSeed, block_hashes};
use starling_kv::index::LocalIndex;
use starling_protocol::load::StepRates;
use starling_router::core::decision::RoutingDecision;
use starling_router::core::model_router::ModelRouter;
use starling_router::policy::{PolicyConfig, PolicyName};
use starling_router::request::SchedulingRequest;
use starling_router::workers::saturation_thresholds::AdmissionThresholds;
use starling_router::workers::table::{ReportedLoad, WorkerHealth, WorkerLimits, WorkerSlot};

pub(super) const BLOCK_SIZE: u32 = 16;
const INCARNATION: Incarnation = Incarnation(1);

/// Which workers have a prefix of the prompt cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CacheDistribution {
    /// Eight workers, each with a different prefix length.
    EightWorkers,
    /// Every worker caches a prompt prefix of up to 125 blocks.
    AllWorkers,
}

/// A model router and a prompt to route.
pub(super) struct RouterFixture {
    pub(super) router: ModelRouter,
    pub(super) hits: Vec<(WorkerSlot, u32)>,
    tokens: u32,
    hashes: Vec<BlockHash>,
}

impl RouterFixture {
    /// Mirrors Dynamo's benchmark: 2,048 tokens, with loads and cache hits derived from the worker
    /// index.
    pub(super) fn dynamo_workload(policy: PolicyName, workers: usize) -> Result<Self, String> {
        let mut fixture = Self::new(policy, workers, 2_048)?;
        fixture.hits = (0..workers)
            .map(|worker| (worker, (worker % 32) as u32 * 4))
            .filter(|(_, hit)| *hit > 0)
            .collect();
        Ok(fixture)
    }

    /// Uses a 10,000-token prompt and an index in which each worker also has 64 unique blocks.
    pub(super) fn with_index(
        policy: PolicyName,
        workers: usize,
        distribution: CacheDistribution,
    ) -> Result<(Self, LocalIndex), String> {
        let fixture = Self::new(policy, workers, 10_000)?;
        let mut index = LocalIndex::default();

        for number in 0..workers {
            let id = worker_id(number)?;

            let unique: Vec<u32> = (0..64 * BLOCK_SIZE)
                .map(|offset| offset + 1_000_000 + number as u32 * 7)
                .collect();
            let unique = block_hashes(HashSeed(1), &unique, BLOCK_SIZE as usize);
            let cached = match distribution {
                CacheDistribution::EightWorkers if number % (workers / 8).max(1) == 0 => {
                    70 * (1 + number / (workers / 8).max(1))
                }
                CacheDistribution::EightWorkers => 0,
                CacheDistribution::AllWorkers => 1 + number % 32 * 4,
            };
            let cached = fixture.hashes[..cached.min(fixture.hashes.len())].to_vec();

            for blocks in [unique, cached]
                .into_iter()
                .filter(|blocks| !blocks.is_empty())
            {
                let stored = KvEvent::Stored {
                    parent: None,
                    blocks,
                };
                index.apply(&id, &stored);
            }
        }

        Ok((fixture, index))
    }

    /// Builds a cluster in which only one worker has spare capacity.
    pub(super) fn saturated(
        policy: PolicyName,
        workers: usize,
    ) -> Result<(Self, LocalIndex), String> {
        let (mut fixture, index) =
            Self::with_index(policy, workers, CacheDistribution::EightWorkers)?;
        for number in 0..workers {
            let load = ReportedLoad {
                received_at: Duration::from_secs(2),
                running: 32,
                prefill_tokens: 3 * 2_048 - u64::from(number == 0),
                blocks_pinned: if number % 2 == 0 { 30_000 } else { 142_000 },
                ..reported_load(number)
            };
            fixture
                .router
                .update_load(&worker_id(number)?, INCARNATION, load);
        }
        Ok((fixture, index))
    }

    fn new(policy: PolicyName, workers: usize, tokens: u32) -> Result<Self, String> {
        let policy = PolicyConfig::named(policy).build();
        let mut router =
            ModelRouter::new(policy, 7).with_thresholds(AdmissionThresholds::default());

        let limits = WorkerLimits {
            max_num_seqs: 64,
            max_waiting: 256,
            max_num_batched_tokens: 2_048,
            kv_blocks: 131_072,
            ..WorkerLimits::default()
        };
        let attributes = Arc::default();
        for number in 0..workers {
            let id = worker_id(number)?;
            router.add_worker(&id, INCARNATION, limits, WorkerHealth::Healthy);
            router.set_attributes(&id, &attributes);
            router.update_load(&id, INCARNATION, reported_load(number));
        }

        let prompt: Vec<u32> = (0..tokens).collect();
        let hashes = block_hashes(HashSeed(1), &prompt, BLOCK_SIZE as usize);
        Ok(Self {
            router,
            hits: Vec::new(),
            tokens,
            hashes,
        })
    }

    /// Returns the prompt's block hashes.
    pub(super) fn prompt(&self) -> &[BlockHash] {
        &self.hashes
    }

    /// Returns the number of cached prompt blocks per worker, indexed like the router's worker
    /// table.
    pub(super) fn hits_by_slot(&self) -> Vec<u32> {
        let mut hits = vec![0; self.router.workers().num_slots()];
        self.hits.iter().for_each(|(slot, hit)| hits[*slot] = *hit);
        hits
    }

    pub(super) fn request(&self, number: usize) -> SchedulingRequest<'_> {
        scheduling_request(number, self.tokens, &self.hashes)
    }

    /// Calls `decide` with a request whose ID is `number`.
    pub(super) fn decide(
        &mut self,
        number: usize,
        decide: impl FnOnce(
            &mut ModelRouter,
            &SchedulingRequest<'_>,
            Duration,
        ) -> Option<RoutingDecision>,
    ) -> Option<RoutingDecision> {
        let request = scheduling_request(number, self.tokens, &self.hashes);
        decide(&mut self.router, &request, Duration::from_secs(2))
    }
}

fn reported_load(number: usize) -> ReportedLoad {
    ReportedLoad {
        received_at: Duration::from_secs(1),
        running: (number % 17) as u32,
        prefill_tokens: number as u64 * u64::from(BLOCK_SIZE),
        blocks_pinned: (number % 127) as u32,
        rates: Some(StepRates {
            prefill_ms_per_token: 0.05,
            decode_ms_per_sequence: 0.1,
            step_ms: 8.0,
        }),
        ..ReportedLoad::default()
    }
}

pub(super) fn scheduling_request(
    number: usize,
    tokens: u32,
    hashes: &[BlockHash],
) -> SchedulingRequest<'_> {
    SchedulingRequest {
        id: RequestId(number as u128),
        prompt_tokens: tokens,
        block_size: BLOCK_SIZE,
        hashes,
        max_output_tokens: 256,
        ..SchedulingRequest::default()
    }
}

pub(super) fn worker_id(number: usize) -> Result<WorkerId, String> {
    let node = NodeId::new(&format!("node-{}", number / 8)).map_err(|error| error.to_string())?;
    Ok(WorkerId {
        node,
        index: (number % 8) as u16,
    })
}
