//! Measures the time to dispatch one queued request in a saturated cluster.
//!
//! The queue holds 64 requests of 10,000 tokens, each partly cached on eight workers. One worker
//! has spare capacity. Half of the others are busy but could be oversubscribed, and half are out of
//! KV blocks. Dispatched requests are requeued to keep the depth constant.

use std::time::{Duration, Instant};

use starling_ids::{BlockHash, WorkerId};
use starling_kv::events::KvEvent;
use starling_kv::hash::{HashSeed, block_hashes};
use starling_kv::index::{CacheOwner, Overlap, PrefixIndex};
use starling_router::core::decision::RoutingDecision;
use starling_router::core::dispatch::{CacheIndex, Schedulable, dispatch_queued};
use starling_router::policy::PolicyName;
use starling_router::queue::{FairQueue, QueueAttributes, QueueConfig};
use starling_router::request::SchedulingRequest;

use super::fixture::{BLOCK_SIZE, INCARNATION, RouterFixture, scheduling_request, worker_id};

const QUEUE_DEPTH: usize = 64;
const PROMPT_TOKENS: u32 = 10_000;
const DISPATCH_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug)]
struct BenchRequest {
    number: usize,
    hashes: Vec<BlockHash>,
}

impl Schedulable for BenchRequest {
    fn scheduling_request(&self) -> SchedulingRequest<'_> {
        scheduling_request(self.number, PROMPT_TOKENS, &self.hashes)
    }
}

struct IndexLookup(PrefixIndex);

impl CacheIndex for IndexLookup {
    fn overlaps(&self, chain: &[BlockHash], _prompt_tokens: u32) -> Vec<Overlap> {
        let mut overlaps = Vec::new();
        self.0.overlaps(chain, &mut overlaps);
        overlaps
    }

    fn resolve_owner(&self, owner: CacheOwner) -> Option<WorkerId> {
        self.0.resolve_owner(owner).map(|(worker, ..)| worker)
    }

    fn record_dispatch(&self, _: &RoutingDecision, _: &SchedulingRequest<'_>, _: u32) {}
}

/// Returns samples of the dispatch time per request, in nanoseconds.
pub(super) fn measure_dispatch(
    policy: PolicyName,
    workers: usize,
    samples: usize,
) -> Result<Vec<u64>, String> {
    let (mut fixture, index) = RouterFixture::saturated(policy, workers)?;
    let prompts: Vec<Vec<BlockHash>> = (0..QUEUE_DEPTH).map(prompt).collect();
    for (number, prompt) in prompts.iter().enumerate() {
        for part in 0..workers.min(8) {
            let owner = worker_id((number * 7 + part * (workers / 8).max(1)) % workers)?;
            let stored = KvEvent::Stored {
                parent: None,
                blocks: prompt[..70 * (part + 1)].to_vec(),
            };
            index
                .apply(&owner, INCARNATION, &stored)
                .map_err(|error| error.to_string())?;
        }
    }

    let lookup = IndexLookup(index);
    let mut queue: FairQueue<BenchRequest> = FairQueue::new(QueueConfig::default());
    let mut now = Duration::from_secs(2);
    for (number, hashes) in prompts.into_iter().enumerate() {
        enqueue(&mut queue, BenchRequest { number, hashes }, now)?;
    }

    let mut times = Vec::with_capacity(samples);
    while times.len() < samples {
        now += DISPATCH_INTERVAL;
        let start = Instant::now();
        let dispatched = dispatch_queued(&mut queue, &mut fixture.router, &lookup, now).dispatched;
        let elapsed = super::elapsed_ns(start);
        let count = dispatched.len() as u64;
        if count == 0 {
            return Err("no request was dispatched".to_owned());
        }
        times.push(elapsed / count);

        for (entry, decision) in dispatched {
            fixture.router.release(decision.reservation);
            let BenchRequest { number, hashes } = entry.payload;
            enqueue(
                &mut queue,
                BenchRequest {
                    number: number + QUEUE_DEPTH,
                    hashes,
                },
                now,
            )?;
        }
    }

    Ok(times)
}

fn enqueue(
    queue: &mut FairQueue<BenchRequest>,
    request: BenchRequest,
    now: Duration,
) -> Result<(), String> {
    let prefill_time = Duration::from_millis(400);
    let deadline = now + Duration::from_secs(60);
    let cost_tokens = u64::from(PROMPT_TOKENS);
    let attrs = QueueAttributes {
        weight: 1,
        deadline,
        uncached_tokens: cost_tokens,
        cost_tokens,
        prefill_time,
        ..QueueAttributes::default()
    };
    queue
        .enqueue(attrs, request, now)
        .map(|_| ())
        .map_err(|(reason, _)| format!("{reason:?}"))
}

fn prompt(number: usize) -> Vec<BlockHash> {
    let first_token = 10_000_000 + number as u32 * 100_000;
    block_hashes(
        HashSeed(1),
        &(first_token..first_token + PROMPT_TOKENS).collect::<Vec<u32>>(),
        BLOCK_SIZE as usize,
    )
}
