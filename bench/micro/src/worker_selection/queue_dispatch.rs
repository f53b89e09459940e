//! Measures the time to release one request and dispatch a queued one in a saturated cluster.
//!
//! The queue holds 64 requests of 10,000 tokens, each partly cached on eight workers. One worker
//! has spare capacity. Half of the others are busy but could be oversubscribed, and half are out of
//! KV blocks. Dispatched requests are requeued to keep the depth constant.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use starling_ids::{BlockHash, ModelId, RequestId, WorkerId};
use starling_kv::events::KvEvent;
use starling_kv::hash::{HashSeed, block_hashes};
use starling_kv::index::{CacheOwner, LocalIndex, Overlap};
use starling_protocol::model::{ModelVersion, VersionedModel};
use starling_protocol::routing::RouteRequest;
use starling_router::core::decision::RoutingDecision;
use starling_router::core::{CacheIndex, Effect, RouteId, RouteInput, Scheduler, SharedState};
use starling_router::policy::PolicyName;
use starling_router::queue::QueueConfig;
use starling_router::request::SchedulingRequest;

use super::fixture::{BLOCK_SIZE, RouterFixture, worker_id};

const QUEUE_DEPTH: usize = 64;
const PROMPT_TOKENS: u32 = 10_000;
const DISPATCH_INTERVAL: Duration = Duration::from_millis(1);

struct IndexLookup(LocalIndex);

impl CacheIndex for IndexLookup {
    fn overlaps(&self, chain: &[BlockHash], prompt_tokens: u32) -> Vec<Overlap> {
        self.0.overlaps(chain, prompt_tokens as usize)
    }

    fn resolve_owner(&self, owner: CacheOwner) -> Option<WorkerId> {
        self.0.resolve_owner(owner)
    }

    fn record_dispatch(&self, _: &RoutingDecision, _: &SchedulingRequest<'_>, _: u32) {}
}

/// Returns samples of the dispatch time per request, in nanoseconds.
pub(super) fn measure_dispatch(
    policy: PolicyName,
    workers: usize,
    samples: usize,
) -> Result<Vec<u64>, String> {
    let (fixture, mut index) = RouterFixture::saturated(policy, workers)?;
    let prompts: Vec<Vec<BlockHash>> = (0..QUEUE_DEPTH).map(prompt).collect();
    for (number, prompt) in prompts.iter().enumerate() {
        for part in 0..workers.min(8) {
            let owner = worker_id((number * 7 + part * (workers / 8).max(1)) % workers)?;
            let stored = KvEvent::Stored {
                parent: None,
                blocks: prompt[..70 * (part + 1)].to_vec(),
            };
            index.apply(&owner, &stored);
        }
    }

    let lookup = IndexLookup(index);
    let model = VersionedModel {
        name: ModelId::new("bench").map_err(|error| error.to_string())?,
        version: ModelVersion(1),
    };
    let mut scheduler = Scheduler::new(fixture.router, QueueConfig::default(), BLOCK_SIZE);
    let mut shared = SharedState::default();
    let mut now = Duration::from_secs(2);

    let mut unsent: Vec<_> = (0..QUEUE_DEPTH as u64).map(RouteId).collect();
    let mut running = VecDeque::new();
    let mut times = Vec::with_capacity(samples);
    while times.len() < samples {
        now += DISPATCH_INTERVAL;
        for id in unsent.drain(..) {
            let input = route_input(id, &model, &prompts[id.0 as usize % QUEUE_DEPTH], now);
            let overlaps = lookup.overlaps(&input.request.hashes, PROMPT_TOKENS);
            scheduler.submit(id, input, &overlaps, &mut shared.context(&lookup, now));
        }
        running.extend(take_routed(&mut shared));

        let ended = running.pop_front().ok_or("no request was dispatched")?;
        let start = Instant::now();
        scheduler.release(ended, &mut shared.context(&lookup, now));
        let elapsed = super::elapsed_ns(start);

        let dispatched = take_routed(&mut shared);
        times.extend(elapsed.checked_div(dispatched.len() as u64));
        running.extend(dispatched);
        unsent.push(RouteId(ended.0 + QUEUE_DEPTH as u64));
    }

    Ok(times)
}

fn take_routed(shared: &mut SharedState) -> Vec<RouteId> {
    let routed = shared.effects.drain(..).filter_map(|effect| match effect {
        Effect::Routed(id, _) => Some(id),
        _ => None,
    });
    routed.collect()
}

fn route_input(
    id: RouteId,
    model: &VersionedModel,
    hashes: &[BlockHash],
    now: Duration,
) -> RouteInput {
    RouteInput {
        request: RouteRequest {
            hashes: hashes.to_vec(),
            prompt_tokens: PROMPT_TOKENS,
            max_output_tokens: 256,
            ..RouteRequest::new(RequestId(id.0.into()), model.clone())
        },
        tenant: "".into(),
        priority: 0,
        deadline: now + Duration::from_secs(60),
    }
}

fn prompt(number: usize) -> Vec<BlockHash> {
    let first_token = 10_000_000 + number as u32 * 100_000;
    block_hashes(
        HashSeed(1),
        &(first_token..first_token + PROMPT_TOKENS).collect::<Vec<u32>>(),
        BLOCK_SIZE as usize,
    )
}
