//! Seeds for fuzz tests. They are fixed by default. If `STARLING_FUZZ_SECONDS` is set, tests run
//! with random seeds for that long.
//!
//! A failing run prints its seed. Set `STARLING_FUZZ_SEED` to reproduce it.

use std::time::{Duration, Instant};

/// SplitMix64 generator.
pub(crate) struct FuzzRng(u64);

impl FuzzRng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `0..bound`, or 0 if `bound` is 0.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }

    pub(crate) fn choose<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len())]
    }
}

/// Prints the seed if the run panics.
struct SeedReporter(&'static str, u64);

impl Drop for SeedReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}: failed with STARLING_FUZZ_SEED={}", self.0, self.1);
        }
    }
}

fn env_u64(name: &str) -> Option<u64> {
    std::env::var_os(name).map(|value| value.to_string_lossy().parse().expect(name))
}

/// Chooses and prints the seed of a fuzz test.
pub(crate) fn initial_seed() -> u64 {
    let random = || env_u64("STARLING_FUZZ_SECONDS").map(|_| rand::random::<u64>() >> 1);
    let seed = env_u64("STARLING_FUZZ_SEED").or_else(random).unwrap_or(1);
    eprintln!("initial seed: {seed}");
    seed
}

/// Runs `test` at least `runs` times and for at least `STARLING_FUZZ_SECONDS`.
pub(crate) fn run_seeds(name: &'static str, runs: u32, mut test: impl FnMut(&mut FuzzRng)) {
    let mut run = |seed: u64| {
        let _reporter = SeedReporter(name, seed);
        test(&mut FuzzRng(seed));
    };
    if let Some(seed) = env_u64("STARLING_FUZZ_SEED") {
        return run(seed);
    }
    let start = Instant::now();
    let duration = Duration::from_secs(env_u64("STARLING_FUZZ_SECONDS").unwrap_or(0));
    let mut seeds = FuzzRng(initial_seed());
    let mut done = 0u64;
    while done < u64::from(runs) || start.elapsed() < duration {
        run(seeds.next());
        done += 1;
    }
    if !duration.is_zero() {
        eprintln!("{name}: {done} runs in {:?}", start.elapsed());
    }
}
