//! Test data, timing and reporting helpers for the GPU benchmarks.

use std::time::{Duration, Instant};

use starling_cuda::{Fence, Span};

pub(crate) type BenchResult<T> = Result<T, Box<dyn std::error::Error>>;

pub(crate) const SEED: u64 = 7;
/// Timed runs per measurement.
pub(crate) const ROUNDS: usize = 9;
pub(crate) const GPU_TIMEOUT: Duration = Duration::from_secs(20);

/// Bytes as GiB.
pub(crate) fn gib(bytes: usize) -> f64 {
    bytes as f64 / f64::from(1 << 30)
}

/// Source: <https://prng.di.unimi.it/splitmix64.c>.
pub(crate) fn splitmix64(index: u64) -> u64 {
    let mut z = index.wrapping_add(SEED).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

/// Returns deterministic pseudorandom bytes.
pub(crate) fn pattern(len: usize, salt: u64) -> Vec<u8> {
    (0..len.div_ceil(8) as u64)
        .flat_map(|index| splitmix64(index ^ (salt << 40)).to_le_bytes())
        .take(len)
        .collect()
}

/// Returns spans that gather `count` distinct random pages from a pool of `pool_pages` into a
/// contiguous buffer.
pub(crate) fn gather_spans(count: u64, page_bytes: u64, pool_pages: u64) -> Vec<Span> {
    let mut order: Vec<u64> = (0..pool_pages).collect();
    for index in (1..order.len()).rev() {
        order.swap(
            index,
            (splitmix64(index as u64) % (index as u64 + 1)) as usize,
        );
    }
    let span = |(target_page, source_page): (u64, &u64)| Span {
        from: source_page * page_bytes,
        to: target_page * page_bytes,
        len: page_bytes,
    };
    (0..count).zip(&order).map(span).collect()
}

/// Swaps the source and destination of each span.
pub(crate) fn reverse_spans(spans: &[Span]) -> Vec<Span> {
    spans
        .iter()
        .map(|span| Span {
            from: span.to,
            to: span.from,
            len: span.len,
        })
        .collect()
}

pub(crate) fn wait_for_fence(fence: &Fence) -> BenchResult<()> {
    if fence.wait(GPU_TIMEOUT)? {
        Ok(())
    } else {
        Err("the GPU did not finish in time".into())
    }
}

/// Returns the median duration of `run` after one warmup run.
pub(crate) fn median_time(mut run: impl FnMut() -> BenchResult<()>) -> BenchResult<Duration> {
    run()?;
    let mut times = Vec::with_capacity(ROUNDS);
    for _ in 0..ROUNDS {
        let start = Instant::now();
        run()?;
        times.push(start.elapsed());
    }
    times.sort_unstable();
    Ok(times[ROUNDS / 2])
}

/// Prints a result row and returns the bandwidth in GB/s.
pub(crate) fn report_bandwidth(label: &str, bytes: u64, elapsed: Duration) -> f64 {
    let rate = bytes as f64 / elapsed.as_secs_f64() / 1e9;
    println!(
        "{label:<64} {:>9.3} ms {rate:>9.1} GB/s",
        elapsed.as_secs_f64() * 1e3
    );
    rate
}

/// Prints the result of a check and returns an error if it failed.
pub(crate) fn check(label: &str, passed: bool) -> BenchResult<()> {
    println!("{} {label}", if passed { "ok  " } else { "FAIL" });
    if passed {
        Ok(())
    } else {
        Err(format!("check failed: {label}").into())
    }
}
