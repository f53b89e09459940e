//! Performance regression test: fails if an AVX2 kernel loses its speedup over the portable kernel.
//!
//! `cargo test --workspace --bench kernels` uses the dev profile, and
//! `cargo bench -p starling-backend-cpu` the release profile. Measurements are interleaved, so
//! machine load affects both kernels.
#![allow(clippy::print_stdout, reason = "the benchmark prints its results")]

use std::process::ExitCode;
use std::time::{Duration, Instant};

use starling_backend_cpu::measure_kernel_speedups;

/// Minimum speedup of AVX2 over the portable kernels. The measured speedup is 28-41x regardless of
/// load. It fell to 4x when a closure in attention was not inlined and so was compiled without
/// AVX2.
const MIN_SPEEDUP: f64 = 10.0;
const MAX_ATTEMPTS: usize = 5;

fn time(work: &mut dyn FnMut()) -> Duration {
    let start = Instant::now();
    work();
    start.elapsed()
}

fn main() -> ExitCode {
    for _ in 0..MAX_ATTEMPTS {
        let speedups = measure_kernel_speedups(&time);
        for speedup in &speedups {
            println!(
                "{}: {:.1} times as fast as portable",
                speedup.kernel, speedup.factor
            );
        }
        if speedups.iter().all(|speedup| speedup.factor >= MIN_SPEEDUP) {
            return ExitCode::SUCCESS;
        }
    }
    println!("kernel speedup is below {MIN_SPEEDUP}x; check that the inner loop is inlined");
    ExitCode::FAILURE
}
