//! Tests KV offloading with a backend that detects incorrect block contents.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use starling_ids::{ModelId, TokenId};
use starling_kv::hash::HashSeed;
use starling_kv::offload::{BlockFile, DiskOptions, OffloadOptions};
use starling_kv_transport::Region;
use starling_protocol::model::{EngineLimits, ModelCard};
use starling_protocol::sampling::{FinishReason, SamplingParams, StopParams};

use super::super::*;
use crate::backend::ForwardOutput;

const BLOCK_SIZE: usize = 4;
/// KV bytes per token: previous digest, token, next digest and a fill pattern.
const STATE_BYTES: usize = 256;
const BLOCK_BYTES: usize = BLOCK_SIZE * STATE_BYTES;
const DISK_SLOT_BYTES: u64 = 4_096;
/// High enough that fetching from any tier is faster than recomputing, and gets the longest timeout.
const TIME_PER_TOKEN: Duration = Duration::from_millis(750);

fn digest(before: u64, token: TokenId) -> u64 {
    (before ^ u64::from(token))
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .rotate_left(23)
}

fn token_after(state: u64) -> TokenId {
    1 + ((state >> 20) % 40) as TokenId
}

fn expected_output(prompt: &[TokenId], max_tokens: usize) -> Vec<TokenId> {
    let mut state = prompt.iter().fold(7, |state, token| digest(state, *token));
    let next = |_| {
        let token = token_after(state);
        state = digest(state, token);
        token
    };
    (0..max_tokens).map(next).collect()
}

fn state_bytes(before: u64, token: TokenId) -> [u8; STATE_BYTES] {
    let after = digest(before, token);
    let mut bytes = [0; STATE_BYTES];
    bytes[..8].copy_from_slice(&before.to_le_bytes());
    bytes[8..12].copy_from_slice(&token.to_le_bytes());
    bytes[12..20].copy_from_slice(&after.to_le_bytes());
    for (index, byte) in bytes[20..].iter_mut().enumerate() {
        *byte = (after >> (index % 8 * 8)) as u8 ^ index as u8;
    }
    bytes
}

/// Verifies every byte of the cached prefix on each forward pass.
#[derive(Debug)]
struct VerifyingBackend {
    memory: Region,
    time_per_token: Duration,
}

impl VerifyingBackend {
    fn offset(item: &BatchItem<'_>, position: usize) -> u64 {
        let block = item.blocks[position / BLOCK_SIZE].0 as usize;
        (block * BLOCK_BYTES + position % BLOCK_SIZE * STATE_BYTES) as u64
    }

    fn verify_prefix(&self, item: &BatchItem<'_>) -> u64 {
        let mut state = 7;
        for position in 0..item.start {
            let mut bytes = [0; STATE_BYTES];
            self.memory
                .read(Self::offset(item, position), &mut bytes)
                .expect("in bounds");
            let token = TokenId::from_le_bytes(bytes[8..12].try_into().expect("4 bytes"));
            assert_eq!(
                bytes,
                state_bytes(state, token),
                "position {position} belongs to a different prefix"
            );
            state = digest(state, token);
        }
        state
    }
}

impl Backend for VerifyingBackend {
    fn forward(&mut self, batch: &Batch<'_>) -> Result<ForwardOutput<'_>, EngineError> {
        let mut rows = Vec::new();
        let mut tokens = 0;
        for item in &batch.items {
            let mut state = self.verify_prefix(item);
            for (index, token) in item.tokens.iter().enumerate() {
                let offset = Self::offset(item, item.start + index);
                self.memory
                    .write(offset, &state_bytes(state, *token))
                    .expect("in bounds");
                state = digest(state, *token);
            }
            tokens += item.tokens.len() as u32;
            if item.needs_logits {
                rows.push(LogitsRow::Token(token_after(state)));
            }
        }
        Ok(ForwardOutput {
            rows,
            simulated_time: self.time_per_token * tokens,
        })
    }

    fn memory(&self) -> Option<KvMemory> {
        Some(KvMemory {
            region: self.memory.clone(),
            block_bytes: BLOCK_BYTES as u64,
        })
    }
}

fn engine(kv_blocks: u32, options: &OffloadOptions) -> CoreEngine<VerifyingBackend> {
    let card = ModelCard {
        id: ModelId::new("m").expect("valid model name"),
        architecture: "test".into(),
        checkpoint: String::new(),
        context_length: 120,
        vocab_size: 100,
        block_size: BLOCK_SIZE as u32,
        bundle_digest: String::new(),
        eos_ids: vec![],
        hash_seed: HashSeed(1),
        processing: Default::default(),
        weights: Default::default(),
        retokenizes_media_prompts: false,
    };
    let limits = EngineLimits {
        max_num_seqs: 64,
        max_waiting: 2_000,
        max_num_batched_tokens: 64,
        kv_blocks,
    };

    let backend = VerifyingBackend {
        memory: Region::private(kv_blocks as usize * BLOCK_BYTES).expect("memory"),
        time_per_token: TIME_PER_TOKEN,
    };

    let mut engine = CoreEngine::new(
        backend,
        Capabilities {
            card,
            layout_digest: Some(5),
            limits,
        },
    );
    engine
        .open_tiers(options)
        .expect("offload tiers should open");
    engine
}

fn tiers(dir: &Path, host_blocks: u64, disk_blocks: u64) -> OffloadOptions {
    let disk = DiskOptions {
        dir: dir.to_owned(),
        bytes: disk_blocks * DISK_SLOT_BYTES,
        file: None,
        observer: None,
    };
    let host_bytes = host_blocks * BLOCK_BYTES as u64;
    OffloadOptions {
        host_bytes,
        disk: (disk_blocks > 0).then_some(disk),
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
            ignore_eos: true,
        },
        logprobs: None,
        priority: 0,
        structured_output: None,
        codec: Default::default(),
        media: Vec::new(),
        trace_parent: None,
    }
}

#[derive(Debug, Default)]
struct RunResults {
    outputs: HashMap<u64, Vec<TokenId>>,
    cached: HashMap<u64, u32>,
    steps: usize,
}

/// Steps until idle, collecting deltas and checking invariants after each step.
fn run(
    engine: &mut CoreEngine<VerifyingBackend>,
    results: &mut RunResults,
    mut after_step: impl FnMut(&mut CoreEngine<VerifyingBackend>, usize),
) {
    let started_at = Instant::now();
    loop {
        let output = engine.step().expect("step");
        engine
            .scheduler
            .check_invariants()
            .expect("invariants hold");

        for delta in output.deltas {
            assert_ne!(delta.finish, Some(FinishReason::Error));
            results
                .outputs
                .entry(delta.id.0)
                .or_default()
                .extend(delta.tokens.iter().map(|token| token.id));
            if let Some(cached) = delta.cached_tokens {
                assert_eq!(
                    results.cached.insert(delta.id.0, cached),
                    None,
                    "cached tokens must be reported only once"
                );
            }
        }

        results.steps += 1;
        if output.idle {
            return;
        }

        after_step(engine, results.steps);
        assert!(
            started_at.elapsed() < Duration::from_secs(120),
            "run did not finish"
        );
    }
}

fn run_one(
    engine: &mut CoreEngine<VerifyingBackend>,
    id: u64,
    prompt: &[TokenId],
) -> (Vec<TokenId>, u32) {
    let mut results = RunResults::default();
    engine.submit(request(id, prompt, 3)).expect("has capacity");
    run(engine, &mut results, |_, _| ());
    (
        results.outputs.remove(&id).expect("has output"),
        results.cached[&id],
    )
}

fn prompt(family: u32, length: usize) -> Vec<TokenId> {
    (0..length as u32)
        .map(|offset| 1 + (family * 7 + offset * (3 + family % 5)) % 97)
        .collect()
}

/// Waits for tier I/O to finish, then checks for leaks.
fn assert_idle(engine: &CoreEngine<VerifyingBackend>) {
    let started_at = Instant::now();
    let stats = || engine.tier_stats().expect("offloading is enabled");
    while stats().pending_writes + stats().pending_reads > 0 {
        assert!(
            started_at.elapsed() < Duration::from_secs(30),
            "{:?}",
            stats()
        );
        std::thread::park_timeout(Duration::from_millis(1));
    }

    let offloader = engine.offloader.as_ref().expect("offloading is enabled");
    engine
        .scheduler
        .check_invariants()
        .expect("invariants hold");
    assert_eq!(
        engine.scheduler.pool().available(),
        engine.capabilities.limits.kv_blocks
    );
    assert_eq!(
        (
            engine.scheduler.num_fetching(),
            offloader.pending.len(),
            engine.sampling_states.len()
        ),
        (0, 0, 0)
    );
    offloader.cache.pool().check_invariants();
    engine.disk().inspect(|disk| disk.check_invariants());
}

#[test]
fn onboarded_blocks_match_offloaded_blocks() {
    let dir = tempfile::tempdir().expect("temp dir");
    // 16 distinct prefixes of up to 12 blocks each overflow the 32-block pool, forcing evictions.
    let mut engine = engine(32, &tiers(dir.path(), 40, 400));
    let mut results = RunResults::default();
    let prompts: Vec<Vec<TokenId>> = (0..192)
        .map(|id| prompt(id % 16, 20 + (id as usize * 5) % 29))
        .collect();

    for round in prompts.chunks(64).enumerate() {
        let (round, prompts) = round;
        for (index, prompt) in prompts.iter().enumerate() {
            engine
                .submit(request((round * 64 + index) as u64, prompt, 4))
                .expect("has capacity");
        }
        run(&mut engine, &mut results, |_, _| ());
        // A block can be read from disk only once it is written.
        assert_idle(&engine);
    }

    for (id, prompt) in prompts.iter().enumerate() {
        assert_eq!(
            results.outputs[&(id as u64)],
            expected_output(prompt, 4),
            "{id}"
        );
        let cached = results.cached[&(id as u64)] as usize;
        assert!(
            cached < prompt.len() && cached.is_multiple_of(BLOCK_SIZE),
            "{cached} of {}",
            prompt.len()
        );
    }

    // The first of these returns when it has left the device, but not yet host memory.
    for (id, family) in (1_000..).zip([20, 21, 22, 23, 20]) {
        let tokens = prompt(family, 48);
        let (output, _) = run_one(&mut engine, id, &tokens);
        assert_eq!(output, expected_output(&tokens, 3));
    }

    assert_idle(&engine);
    let stats = engine.tier_stats().expect("offloading is enabled");
    assert!(
        stats.host.fetched > 0 && stats.disk.fetched > 0,
        "{stats:?}"
    );
    assert_eq!(
        (
            stats.disk.corrupt,
            stats.disk.read_errors,
            stats.disk.write_errors
        ),
        (0, 0, 0)
    );
}

#[test]
fn cancellations_under_load_leak_no_blocks() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut engine = engine(48, &tiers(dir.path(), 20, 200));
    let mut results = RunResults::default();
    let prompts: Vec<Vec<TokenId>> = (0..1_000)
        .map(|id| prompt(id * 17 % 40, 8 + (id as usize * 11) % 40))
        .collect();
    let mut cancelled = std::collections::HashSet::new();

    for (round, chunk) in prompts.chunks(100).enumerate() {
        for (index, prompt) in chunk.iter().enumerate() {
            engine
                .submit(request((round * 100 + index) as u64, prompt, 3))
                .expect("has capacity");
        }

        // Cancel 10% at different steps, to hit queued, fetching, running and finished sequences.
        let mut to_cancel: Vec<u64> = (0..10)
            .map(|n| (round * 100 + n * 10 + (n + round) % 10) as u64)
            .collect();
        run(&mut engine, &mut results, |engine, _| {
            if let Some(id) = to_cancel.pop()
                && engine.cancel(SequenceId(id))
            {
                cancelled.insert(id);
            }
        });
        assert_idle(&engine);
    }

    assert!(cancelled.len() > 50, "{}", cancelled.len());
    for (id, prompt) in prompts
        .iter()
        .enumerate()
        .filter(|(id, _)| !cancelled.contains(&(*id as u64)))
    {
        assert_eq!(
            results.outputs[&(id as u64)],
            expected_output(prompt, 3),
            "{id}"
        );
    }

    let stats = engine.tier_stats().expect("offloading is enabled");
    assert!(stats.host.fetched + stats.disk.fetched > 0);
    while (0..48).any(|id| engine.scheduler.pool_mut().try_evict(BlockId(id))) {}
    assert_eq!(
        engine.scheduler.pool().counts().free,
        48,
        "all blocks are free"
    );
}

#[test]
fn prefix_in_host_memory_is_pinned_for_a_transfer_only_if_its_tokens_match() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut engine = engine(16, &tiers(dir.path(), 64, 0));
    for family in 0..4 {
        run_one(&mut engine, family.into(), &prompt(family, 30));
    }

    let tokens = prompt(0, 30);
    let hashes = starling_kv::hash::block_hashes(HashSeed(1), &tokens, BLOCK_SIZE);
    let mut changed = tokens.clone();
    changed[2 * BLOCK_SIZE] += 1;
    for (tokens, num_blocks) in [(&changed, 2), (&tokens, 7)] {
        let pinned = engine.pin_prefix(&hashes, tokens);
        assert_eq!(pinned.len(), num_blocks);
        engine.release_blocks(&pinned);
    }

    let expected = (expected_output(&tokens, 3), 28);
    assert_eq!(run_one(&mut engine, 4, &tokens), expected);
    let stats = engine.tier_stats().expect("offloading is enabled");
    assert_eq!(stats.host.fetched, 7);
    assert_eq!(engine.scheduler.num_transfer_blocks(), 0);
    assert_idle(&engine);
}

#[test]
fn offloaded_blocks_are_not_reused_under_another_hash_seed() {
    for (host_blocks, disk_blocks) in [(64, 0), (0, 64)] {
        let dir = tempfile::tempdir().expect("temp dir");
        let mut engine = engine(16, &tiers(dir.path(), host_blocks, disk_blocks));
        for family in 0..4 {
            run_one(&mut engine, family.into(), &prompt(family, 30));
        }
        assert_idle(&engine);

        let salted = SequenceRequest {
            hash_seed: HashSeed(2),
            ..request(4, &prompt(0, 30), 3)
        };
        let mut results = RunResults::default();
        engine.submit(salted).expect("has capacity");
        run(&mut engine, &mut results, |_, _| ());

        assert_eq!(results.cached[&4], 0);
        assert_eq!(run_one(&mut engine, 5, &prompt(0, 30)).1, 28);
    }
}

#[test]
fn disk_cache_survives_restart() {
    let dir = tempfile::tempdir().expect("temp dir");
    let options = tiers(dir.path(), 0, 100);
    let long_prompt = prompt(3, 62);

    let mut first = engine(64, &options);
    assert_eq!(
        run_one(&mut first, 1, &long_prompt),
        (expected_output(&long_prompt, 3), 0)
    );
    assert_eq!(
        first
            .tier_stats()
            .expect("offloading is enabled")
            .disk
            .stored,
        0,
        "nothing was evicted"
    );
    first.close_tiers(Duration::from_secs(30));
    drop(first);

    let mut second = engine(64, &options);
    let persisted = second.inventory().len();
    assert_eq!(persisted, 16, "62 prompt tokens and 2 output tokens");
    let (output, cached) = run_one(&mut second, 1, &long_prompt);
    assert_eq!((output, cached), (expected_output(&long_prompt, 3), 60));
    assert_eq!(second.load().tokens_prefilled, 2);
    assert_idle(&second);

    // Blocks already on disk are not rewritten.
    let before = second
        .tier_stats()
        .expect("offloading is enabled")
        .disk
        .stored;
    second.close_tiers(Duration::from_secs(30));
    assert_eq!(before, 0);
}

#[test]
fn corrupt_disk_block_is_recomputed() {
    let dir = tempfile::tempdir().expect("temp dir");
    let options = tiers(dir.path(), 0, 100);
    let long_prompt = prompt(5, 62);
    let mut first = engine(64, &options);
    run_one(&mut first, 1, &long_prompt);
    first.close_tiers(Duration::from_secs(30));
    drop(first);
    // Blocks were written to disk in prompt order, so this corrupts the prompt's seventh block.
    let path = dir.path().join("blocks");
    let mut bytes = std::fs::read(&path).expect("block file should exist");
    bytes[6 * DISK_SLOT_BYTES as usize + 500] ^= 1;
    std::fs::write(&path, &bytes).expect("block file should be writable");
    let mut second = engine(64, &options);
    assert_eq!(
        run_one(&mut second, 1, &long_prompt),
        (expected_output(&long_prompt, 3), 6 * BLOCK_SIZE as u32)
    );
    let stats = second.tier_stats().expect("offloading is enabled");
    assert_eq!((stats.disk.corrupt, stats.disk.fetched), (1, 6));
    assert_idle(&second);
}

/// A file whose reads hang while `blocked` is set.
#[derive(Debug, Default)]
struct BlockingFile {
    bytes: Mutex<Vec<u8>>,
    blocked: Mutex<bool>,
    released: Condvar,
}

impl BlockFile for BlockingFile {
    fn load_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let blocked = self.blocked.lock().expect("lock");
        drop(
            self.released
                .wait_while(blocked, |blocked| *blocked)
                .expect("lock"),
        );
        buffer.copy_from_slice(
            &self.bytes.lock().expect("lock")[offset as usize..offset as usize + buffer.len()],
        );
        Ok(())
    }

    fn store_at(&self, new: &[u8], offset: u64) -> io::Result<()> {
        let mut bytes = self.bytes.lock().expect("lock");
        let end = offset as usize + new.len();
        let len = bytes.len().max(end);
        bytes.resize(len, 0);
        bytes[offset as usize..end].copy_from_slice(new);
        Ok(())
    }
}

#[test]
fn hung_disk_times_out_without_failing_requests() {
    let dir = tempfile::tempdir().expect("temp dir");
    let file = Arc::new(BlockingFile::default());
    let mut options = tiers(dir.path(), 0, 200);
    options.disk.as_mut().expect("disk tier is configured").file = Some(file.clone());
    let mut engine = engine(16, &options);
    // Shortens the timeouts.
    engine.backend.time_per_token = Duration::from_millis(20);

    let prompts: Vec<Vec<TokenId>> = (0..6).map(|family| prompt(family, 40)).collect();
    for (id, prompt) in prompts.iter().enumerate() {
        run_one(&mut engine, id as u64, prompt);
    }
    assert_idle(&engine);

    *file.blocked.lock().expect("lock") = true;
    let mut results = RunResults::default();
    for (id, prompt) in prompts.iter().enumerate() {
        engine
            .submit(request(100 + id as u64, prompt, 3))
            .expect("has capacity");
    }
    run(&mut engine, &mut results, |_, _| ());

    for (id, prompt) in prompts.iter().enumerate() {
        assert_eq!(
            results.outputs[&(100 + id as u64)],
            expected_output(prompt, 3)
        );
    }

    let timeouts = engine.tier_stats().expect("offloading is enabled").timeouts;
    assert!(
        (1..=6).contains(&timeouts),
        "{timeouts} timeouts: the disk should be skipped once it hangs"
    );

    *file.blocked.lock().expect("lock") = false;
    file.released.notify_all();
    assert_idle(&engine);
}

#[test]
fn unusable_disk_falls_back_to_host_tier() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut options = tiers(dir.path(), 8, 100);
    options.disk.as_mut().expect("disk tier").bytes = 1;
    let mut other = engine(32, &OffloadOptions::default());
    assert!(other.tier_stats().is_none());
    assert!(other.open_tiers(&options).is_err(), "no block fits");
    assert_eq!(
        other
            .tier_stats()
            .map(|stats| (stats.host.max_blocks, stats.disk.max_blocks)),
        Some((8, 0))
    );
    assert_eq!(
        run_one(&mut other, 1, &prompt(1, 30)).0,
        expected_output(&prompt(1, 30), 3)
    );
}

#[test]
fn locked_disk_is_used_once_its_owner_has_left() {
    let dir = tempfile::tempdir().expect("temp dir");
    let options = tiers(dir.path(), 0, 100);
    let dir_owner = engine(64, &options);
    let mut other = engine(32, &options);
    drop(dir_owner);

    let deadline = Instant::now() + Duration::from_secs(20);
    for id in 1.. {
        let prompt = prompt(id, 30);
        let (output, _) = run_one(&mut other, id.into(), &prompt);
        assert_eq!(output, expected_output(&prompt, 3));
        if other.tier_stats().expect("offloading is on").disk.stored > 0 {
            break;
        }
        assert!(Instant::now() < deadline, "the disk tier stays unused");
    }
}
