//! Scheduler tests. Prefix digests stand in for KV data, so any incorrect or uninitialized block
//! changes the output.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use starling_kv::hash::HashSeed;
use starling_kv::offload::FetchPlan;
use starling_kv::pool::BlockId;
use starling_protocol::model::{EngineLimits, ModelCard};
use starling_protocol::sampling::{FinishReason, SamplingParams, StopParams};

use super::*;

mod migration;

const BLOCK_SIZE: usize = 4;
const EOS: TokenId = 0;
const VOCAB: u32 = 100;

fn capabilities(limits: EngineLimits) -> Capabilities {
    let card = ModelCard {
        id: starling_ids::ModelId::new("m").expect("valid model name"),
        architecture: "simulated".into(),
        checkpoint: String::new(),
        context_length: 64,
        vocab_size: VOCAB,
        block_size: BLOCK_SIZE as u32,
        bundle_digest: String::new(),
        eos_ids: vec![EOS],
        hash_seed: HashSeed(1),
        processing: Default::default(),
        weights: Default::default(),
        retokenizes_media_prompts: false,
    };
    Capabilities {
        card,
        layout_digest: None,
        limits,
    }
}

fn limits(max_num_seqs: u32, max_num_batched_tokens: u32, kv_blocks: u32) -> EngineLimits {
    EngineLimits {
        max_num_seqs,
        max_waiting: 100,
        max_num_batched_tokens,
        kv_blocks,
    }
}

fn request(id: u64, prompt: &[TokenId], max_tokens: u32) -> SequenceRequest {
    SequenceRequest {
        id: SequenceId(id),
        prompt: Arc::from(prompt),
        resumed_tokens: 0,
        adapter: None,
        hash_seed: HashSeed(1),
        sampling: SamplingParams::greedy(),
        stop: StopParams {
            max_tokens,
            min_tokens: 0,
            token_ids: vec![],
            ignore_eos: false,
        },
        logprobs: None,
        priority: 0,
        structured_output: None,
        codec: Default::default(),
        media: Vec::new(),
        trace_parent: None,
    }
}

fn digest(before: u64, token: TokenId) -> u64 {
    (before ^ u64::from(token))
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .rotate_left(23)
}

fn token_after(state: u64) -> TokenId {
    ((state >> 20) % 40) as TokenId
}

/// Computes the reference output without a scheduler.
fn expected_output(prompt: &[TokenId], max_tokens: usize) -> Vec<TokenId> {
    let mut state = prompt.iter().fold(7, |state, token| digest(state, *token));
    let mut tokens = Vec::new();
    while tokens.len() < max_tokens && prompt.len() + tokens.len() < 64 {
        let token = token_after(state);
        tokens.push(token);
        state = digest(state, token);
        if token == EOS {
            break;
        }
    }
    tokens
}

/// An unbounded offload tier with random delays and failures.
#[derive(Default)]
struct FakeTier {
    enabled: bool,
    blocks: HashMap<BlockHash, Vec<Option<u64>>>,
    in_flight: Vec<(usize, FetchRequest)>,
    rng_state: u64,
    fetched: usize,
}

impl OffloadLookup for FakeTier {
    fn plan_fetch(&mut self, chain: &[BlockHash]) -> Option<FetchPlan> {
        let blocks = chain
            .iter()
            .take_while(|hash| self.blocks.contains_key(hash))
            .count();
        (self.enabled && blocks > 0).then_some(FetchPlan {
            blocks,
            timeout: Duration::ZERO,
        })
    }
}

impl FakeTier {
    fn random(&mut self) -> u64 {
        self.rng_state = self
            .rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        self.rng_state >> 33
    }
}

struct Harness {
    scheduler: Scheduler,
    tier: FakeTier,
    memory: Vec<Option<u64>>,
    outputs: HashMap<SequenceId, Vec<TokenId>>,
    finished: Vec<(SequenceId, FinishReason)>,
    cached: HashMap<SequenceId, u32>,
    steps: usize,
    computed_tokens: usize,
}

impl Harness {
    fn new(limits: EngineLimits) -> Self {
        Self {
            memory: vec![None; limits.kv_blocks as usize * BLOCK_SIZE],
            scheduler: Scheduler::new(&capabilities(limits)),
            tier: FakeTier::default(),
            outputs: HashMap::new(),
            finished: Vec::new(),
            cached: HashMap::new(),
            steps: 0,
            computed_tokens: 0,
        }
    }

    fn compute(&mut self, scheduled: &SchedulerOutput) -> Vec<SampleOutcome> {
        let mut outcomes = Vec::new();
        let mut written = std::collections::HashSet::new();
        for item in &scheduled.items {
            let sequence = self
                .scheduler
                .sequence(item.id)
                .expect("scheduled sequence exists");
            let offset = |position: usize| {
                sequence.blocks()[position / BLOCK_SIZE].0 as usize * BLOCK_SIZE
                    + position % BLOCK_SIZE
            };

            let mut state = match item.start {
                0 => 7,
                start => self.memory[offset(start - 1)].expect("previous position was computed"),
            };
            for position in item.start..item.start + item.num_tokens {
                state = digest(state, sequence.tokens()[position]);
                assert!(
                    written.insert(offset(position)),
                    "two items write the same position"
                );
                self.memory[offset(position)] = Some(state);
            }

            self.computed_tokens += item.num_tokens;
            if item.needs_logits {
                outcomes.push(SampleOutcome::Token(token_after(state)));
            }
        }

        outcomes
    }

    fn offload_and_start_fetches(&mut self, scheduled: &SchedulerOutput) {
        for evicted in self.scheduler.pool_mut().take_evicted() {
            let offset = evicted.block_id.0 as usize * BLOCK_SIZE;
            self.tier.blocks.insert(
                evicted.hash,
                self.memory[offset..offset + BLOCK_SIZE].to_vec(),
            );
        }
        for fetch in scheduled.fetches.clone() {
            let due = self.steps + (self.tier.random() % 4) as usize;
            self.tier.in_flight.push((due, fetch));
        }
    }

    fn poll_fetches(&mut self) {
        self.tier
            .in_flight
            .retain(|(_, fetch)| self.scheduler.onboard_target(fetch.fetch_id, 0).is_some());

        let (due, later) = std::mem::take(&mut self.tier.in_flight)
            .into_iter()
            .partition(|(due, _)| *due <= self.steps);
        self.tier.in_flight = later;
        let due: Vec<(usize, FetchRequest)> = due;

        for (_, fetch) in due {
            let fails = self.tier.random().is_multiple_of(4);
            let num_loaded = if fails {
                self.tier.random() as usize % fetch.chain.len()
            } else {
                fetch.chain.len()
            };

            for (index, hash) in fetch.chain.iter().enumerate().take(num_loaded) {
                let target = self
                    .scheduler
                    .onboard_target(fetch.fetch_id, index)
                    .expect("fetch pending");
                let offset = target.block_id.0 as usize * BLOCK_SIZE;
                self.memory[offset..offset + BLOCK_SIZE].copy_from_slice(&self.tier.blocks[hash]);
            }

            self.tier.fetched += num_loaded;
            self.scheduler.complete_fetch(fetch.fetch_id, num_loaded);
            assert_eq!(self.scheduler.onboard_target(fetch.fetch_id, 0), None);
        }
    }

    fn step(&mut self) -> SchedulerOutput {
        self.poll_fetches();

        let scheduled = self.scheduler.schedule(&mut self.tier);
        self.offload_and_start_fetches(&scheduled);

        assert!(
            scheduled
                .items
                .iter()
                .map(|item| item.num_tokens)
                .sum::<usize>()
                <= self.scheduler.limits.max_num_batched_tokens as usize
        );
        let may_stall = self.scheduler.is_idle()
            || self.scheduler.num_fetching() > 0
            || self.scheduler.num_transfer_blocks() > 0;
        assert!(
            !scheduled.items.is_empty() || may_stall,
            "at least one sequence must make progress"
        );

        let outcomes = self.compute(&scheduled);
        for (update, outcome) in self
            .scheduler
            .update_from_output(&scheduled, &outcomes)
            .into_iter()
            .zip(outcomes)
        {
            let SampleOutcome::Token(token) = outcome else {
                continue;
            };
            self.outputs.entry(update.id).or_default().push(token);
            self.finished
                .extend(update.finish.map(|reason| (update.id, reason)));
            if let Some(cached) = update.cached_tokens {
                assert_eq!(
                    self.cached.insert(update.id, cached),
                    None,
                    "cached tokens must be reported only once"
                );
            }
        }

        self.scheduler.check_invariants().expect("invariants hold");
        self.steps += 1;
        scheduled
    }

    fn run(&mut self) {
        while !self.scheduler.is_idle() {
            self.step();
            assert!(self.steps < 5_000, "run did not finish");
        }
        let counts = self.scheduler.pool().counts();
        assert_eq!(
            (counts.pinned, counts.filling),
            (0, 0),
            "blocks leaked while idle"
        );
        assert_eq!(self.scheduler.num_fetching(), 0);
    }
}

#[test]
fn long_prompt_is_prefilled_in_chunks() {
    let mut harness = Harness::new(limits(4, 8, 32));
    let prompt: Vec<TokenId> = (1..22).collect();
    harness
        .scheduler
        .submit(&request(1, &prompt, 5))
        .expect("has capacity");
    let first = harness.step();
    assert_eq!(
        first.items,
        [ScheduledChunk {
            id: SequenceId(1),
            start: 0,
            num_tokens: 8,
            needs_logits: false
        }]
    );
    harness.run();
    assert_eq!(harness.outputs[&SequenceId(1)], expected_output(&prompt, 5));
    assert_eq!(harness.cached[&SequenceId(1)], 0);
}

#[test]
fn decodes_come_before_prefill_chunks() {
    let mut harness = Harness::new(limits(4, 8, 32));
    harness
        .scheduler
        .submit(&request(1, &[5, 6], 20))
        .expect("has capacity");
    harness.step();
    harness
        .scheduler
        .submit(&request(2, &(1..31).collect::<Vec<_>>(), 2))
        .expect("has capacity");
    let scheduled = harness.step();
    assert_eq!(
        (scheduled.items[0].id, scheduled.items[0].num_tokens),
        (SequenceId(1), 1)
    );
    assert_eq!(
        (scheduled.items[1].id, scheduled.items[1].num_tokens),
        (SequenceId(2), 7)
    );
    harness.run();
}

#[test]
fn prefix_cache_hit_excludes_last_token() {
    let mut harness = Harness::new(limits(4, 64, 32));
    let prompt: Vec<TokenId> = (1..=16).collect();
    for id in [1, 2] {
        harness
            .scheduler
            .submit(&request(id, &prompt, 3))
            .expect("has capacity");
        harness.run();
    }
    assert_eq!(harness.cached[&SequenceId(2)], 12);
    assert_eq!(
        harness.outputs[&SequenceId(1)],
        harness.outputs[&SequenceId(2)]
    );
    assert_eq!(harness.scheduler.load().tokens_cached, 12);
}

#[test]
fn output_is_cached_for_next_turn() {
    let mut harness = Harness::new(limits(4, 64, 32));
    let prompt: Vec<TokenId> = (1..=7).collect();
    harness
        .scheduler
        .submit(&request(1, &prompt, 6))
        .expect("has capacity");
    harness.run();

    let turn = [
        prompt.as_slice(),
        &harness.outputs[&SequenceId(1)],
        &[50, 51],
    ]
    .concat();
    harness
        .scheduler
        .submit(&request(2, &turn, 2))
        .expect("has capacity");
    harness.run();

    assert_eq!(
        harness.cached[&SequenceId(2)],
        12,
        "7 prompt and 5 computed output tokens fill three blocks"
    );
}

#[test]
fn concurrent_identical_prompts_are_prefilled_once() {
    let mut harness = Harness::new(limits(8, 16, 64));
    let prompt: Vec<TokenId> = (1..=41).collect();
    for id in 0..8 {
        harness
            .scheduler
            .submit(&request(id, &prompt, 1))
            .expect("has capacity");
    }
    harness.run();
    assert_eq!(
        harness.computed_tokens,
        41 + 7,
        "the others compute their last token only"
    );
}

#[test]
fn canceling_inflight_prefix_unblocks_waiter() {
    let mut harness = Harness::new(limits(8, 8, 64));
    let prompt: Vec<TokenId> = (1..=41).collect();
    harness
        .scheduler
        .submit(&request(1, &prompt, 1))
        .expect("has capacity");
    harness
        .scheduler
        .submit(&request(2, &prompt, 1))
        .expect("has capacity");
    harness.step();
    assert_eq!(harness.scheduler.load().waiting, 1);
    assert!(harness.scheduler.cancel(SequenceId(1)));
    assert!(!harness.scheduler.cancel(SequenceId(1)));
    harness.run();
    assert_eq!(harness.outputs[&SequenceId(2)], expected_output(&prompt, 1));
    assert_eq!(
        harness.cached[&SequenceId(2)],
        8,
        "the canceled sequence's blocks are reused"
    );
}

#[test]
fn lower_priority_value_runs_first() {
    let mut harness = Harness::new(limits(2, 16, 8));
    let with_priority = |id: u64, priority: i32| SequenceRequest {
        priority,
        ..request(id, &[id as TokenId; 9], 12)
    };

    harness
        .scheduler
        .submit(&with_priority(1, 5))
        .expect("has capacity");
    harness
        .scheduler
        .submit(&with_priority(2, 0))
        .expect("has capacity");
    harness
        .scheduler
        .submit(&with_priority(3, -1))
        .expect("has capacity");

    let first = harness.step();
    assert_eq!(first.items[0].id, SequenceId(3));

    harness.run();
    let order: Vec<u64> = harness.finished.iter().map(|(id, _)| id.0).collect();
    assert_eq!(order.last(), Some(&1));
    for id in 1..4 {
        assert_eq!(
            harness.outputs[&SequenceId(id)],
            expected_output(&[id as TokenId; 9], 12),
            "{id}"
        );
    }
}

#[test]
fn rejected_requests_leave_no_state() {
    let mut scheduler = Scheduler::new(&capabilities(EngineLimits {
        max_waiting: 1,
        ..limits(1, 8, 4)
    }));

    assert_eq!(
        scheduler.submit(&request(1, &[], 1)),
        Err(SubmitError::EmptyPrompt)
    );
    assert_eq!(
        scheduler.submit(&request(1, &[VOCAB], 1)),
        Err(SubmitError::UnknownToken {
            id: VOCAB,
            vocab: VOCAB
        })
    );
    assert_eq!(
        scheduler.submit(&request(1, &[1; 64], 1)),
        Err(SubmitError::TooLong {
            prompt: 64,
            context: 64
        })
    );
    assert_eq!(
        scheduler.submit(&request(1, &[1; 16], 1)),
        Err(SubmitError::PoolTooSmall { blocks: 5, pool: 4 })
    );
    assert!(scheduler.is_idle());

    scheduler
        .submit(&request(1, &[1; 3], 1))
        .expect("batch has capacity");
    scheduler
        .submit(&request(2, &[1; 3], 1))
        .expect("queue has capacity");
    assert_eq!(
        scheduler.submit(&request(3, &[1; 3], 1)),
        Err(SubmitError::QueueFull {
            waiting: 2,
            limit: 1
        })
    );
}

#[test]
fn output_length_is_capped_by_pool_size() {
    let mut harness = Harness::new(limits(2, 16, 4));
    let stop = StopParams {
        max_tokens: 50,
        min_tokens: 0,
        token_ids: vec![],
        ignore_eos: true,
    };
    harness
        .scheduler
        .submit(&SequenceRequest {
            stop,
            ..request(1, &[3; 5], 50)
        })
        .expect("has capacity");
    harness.run();
    assert_eq!(harness.finished, [(SequenceId(1), FinishReason::Length)]);
    assert_eq!(harness.outputs[&SequenceId(1)].len(), 11);
}

#[test]
fn failed_sequence_caches_no_blocks() {
    let mut harness = Harness::new(limits(2, 8, 16));
    harness
        .scheduler
        .submit(&request(1, &[3; 14], 5))
        .expect("has capacity");
    harness.step();
    let scheduled = harness.scheduler.schedule(&mut ());
    let updates = harness
        .scheduler
        .update_from_output(&scheduled, &[SampleOutcome::Failed]);
    assert_eq!(updates[0].finish, Some(FinishReason::Error));
    assert_eq!(harness.scheduler.pool().counts().free, 16);
    harness
        .scheduler
        .check_invariants()
        .expect("invariants hold");
}

#[test]
fn offloaded_blocks_are_onboarded_instead_of_recomputed() {
    let mut harness = Harness::new(limits(4, 64, 14));
    harness.tier = FakeTier {
        enabled: true,
        rng_state: 3,
        ..FakeTier::default()
    };
    harness.scheduler.pool_mut().track_evictions();

    let prompts: Vec<Vec<TokenId>> = (0..4)
        .map(|n| (0..40).map(|offset| 1 + (n * 11 + offset) % 90).collect())
        .collect();

    for round in 0..3 {
        for (n, prompt) in prompts.iter().enumerate() {
            let id = round * 10 + n as u64;
            harness
                .scheduler
                .submit(&request(id, prompt, 2))
                .expect("has capacity");
            harness.run();
            assert_eq!(harness.outputs[&SequenceId(id)], expected_output(prompt, 2));
        }
    }

    assert!(harness.tier.fetched > 20, "{}", harness.tier.fetched);
    assert!(
        harness.computed_tokens + BLOCK_SIZE * harness.tier.fetched <= 3 * 4 * 41,
        "{}",
        harness.computed_tokens
    );
    let cached: u32 = harness.cached.values().sum();
    assert_eq!(harness.scheduler.load().tokens_cached, u64::from(cached));
}

#[derive(Debug, Clone)]
struct Job {
    prompt: Vec<TokenId>,
    max_tokens: u32,
    priority: i32,
    arrival_step: usize,
    cancelled: Option<usize>,
}

fn job() -> impl Strategy<Value = Job> {
    // A small alphabet and repetition produce shared prefixes and duplicate prompts.
    let prompt = (prop::collection::vec(1u32..3, 1..8), 1usize..5)
        .prop_map(|(head, times)| head.repeat(times));
    (
        prompt,
        1u32..20,
        -1i32..2,
        0usize..12,
        prop::option::weighted(0.2, 0usize..30),
    )
        .prop_map(
            |(prompt, max_tokens, priority, arrival_step, cancelled)| Job {
                prompt,
                max_tokens,
                priority,
                arrival_step,
                cancelled,
            },
        )
}

proptest! {
    /// Under any load, every sequence finishes with its reference output and no block leaks.
    #[test]
    fn outputs_match_reference_under_any_load(
        jobs in prop::collection::vec(job(), 1..14),
        max_num_seqs in 1u32..6,
        batch in 1u32..24,
        blocks in 13u32..26,
        tiers in prop::option::of(any::<u64>()),
    ) {
        let mut harness = Harness::new(limits(max_num_seqs, batch, blocks));
        if let Some(rng_state) = tiers {
            harness.tier = FakeTier { enabled: true, rng_state, ..FakeTier::default() };
            harness.scheduler.pool_mut().track_evictions();
        }
        let last = jobs.iter().map(|job| job.arrival_step.max(job.cancelled.unwrap_or(0))).max().unwrap_or(0);
        let mut cancelled = std::collections::HashSet::new();
        for step in 0..=last {
            for (id, job) in jobs.iter().enumerate() {
                let sequence_id = SequenceId(id as u64);
                if job.arrival_step == step {
                    let request = SequenceRequest { priority: job.priority, ..request(sequence_id.0, &job.prompt, job.max_tokens) };
                    harness.scheduler.submit(&request).expect("has capacity");
                }
                if job.cancelled == Some(step) && harness.scheduler.cancel(sequence_id) {
                    cancelled.insert(sequence_id);
                }
            }
            harness.step();
        }
        harness.run();
        for (id, job) in jobs.iter().enumerate() {
            let sequence_id = SequenceId(id as u64);
            let expected = expected_output(&job.prompt, job.max_tokens as usize);
            let actual = harness.outputs.get(&sequence_id).cloned().unwrap_or_default();
            if cancelled.contains(&sequence_id) {
                prop_assert!(expected.starts_with(&actual));
            } else {
                prop_assert_eq!(&actual, &expected);
                let finish_count = harness.finished.iter().filter(|(other, _)| *other == sequence_id).count();
                prop_assert_eq!(finish_count, 1);
                let cached = harness.cached[&sequence_id] as usize;
                prop_assert!(cached < job.prompt.len() && cached.is_multiple_of(BLOCK_SIZE));
            }
        }
        prop_assert_eq!(harness.scheduler.pool().available(), blocks);
    }

    /// Equal priorities, no preemption: first tokens come in order of arrival.
    #[test]
    fn first_come_first_served(lengths in prop::collection::vec(1usize..30, 2..8), batch in 1u32..16) {
        let mut harness = Harness::new(limits(8, batch, 200));
        for (id, length) in lengths.iter().enumerate() {
            // Distinct first tokens avoid waiting on in-flight prefixes.
            let prompt: Vec<TokenId> = std::iter::once(id as TokenId + 1).chain((0..*length as TokenId).map(|t| t % 7)).collect();
            harness.scheduler.submit(&request(id as u64, &prompt, 4)).expect("has capacity");
        }
        let mut first = Vec::new();
        while !harness.scheduler.is_idle() {
            let scheduled = harness.step();
            for item in scheduled.items.iter().filter(|item| item.needs_logits) {
                if !first.contains(&item.id.0) {
                    first.push(item.id.0);
                }
            }
        }
        prop_assert_eq!(first, (0..lengths.len() as u64).collect::<Vec<_>>());
    }
}

impl Scheduler {
    pub(crate) fn preemptions(&self) -> u64 {
        self.stats.preemptions
    }

    /// Checks that the pool and queues are consistent and no block has leaked.
    pub(crate) fn check_invariants(&self) -> Result<(), String> {
        self.pool.check_invariants();
        let sequence_blocks: usize = self
            .sequences
            .values()
            .map(|sequence| sequence.blocks().len())
            .sum();
        let counts = self.pool.counts();
        let idle = self.sequences.is_empty() && self.num_transfer_blocks == 0;
        if idle && (counts.pinned + counts.filling > 0 || !self.inflight_blocks.is_empty()) {
            return Err(format!(
                "leak while idle: {counts:?}, {} in-flight blocks",
                self.inflight_blocks.len()
            ));
        }
        if sequence_blocks + self.num_transfer_blocks < (counts.pinned + counts.filling) as usize {
            return Err(format!("{counts:?}, sequences hold {sequence_blocks}"));
        }
        let queued = self.waiting.len() + self.num_active();
        if queued != self.sequences.len() || self.num_active() > self.limits.max_num_seqs as usize {
            return Err(format!("{queued} queued, {} known", self.sequences.len()));
        }
        Ok(())
    }
}
