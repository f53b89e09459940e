//! Correctness checks and bandwidth benchmarks for KV blocks in GPU memory:
//! `cargo run --release -p starling-gpu-check`.
//!
//! Runs in under 4 minutes with a fixed seed. Exits with 0 if all checks pass or no GPU is present.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "benchmarks print their results")]

mod bandwidth;
mod checks;
mod host_staging;
mod ipc;
mod workload;

use std::process::ExitCode;

use starling_cuda::{CudaError, Gpu};
use workload::BenchResult;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => run_all(),
        ["compile"] => starling_cuda::compile()
            .map(|ptx| print!("{ptx}"))
            .map_err(Into::into),
        ["peer", ipc_handle, pages] => ipc::run_child(ipc_handle, pages),
        _ => Err("usage: starling-gpu-check [compile]".into()),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run_all() -> BenchResult<()> {
    let gpu = match Gpu::open(0) {
        Err(CudaError::Unavailable(reason)) => {
            println!("no GPU: {reason}; nothing was checked");
            return Ok(());
        }
        opened => opened?,
    };
    let (free, total) = gpu.memory_info()?;
    println!(
        "{}, {:.1} of {:.1} GiB free; seed {}",
        gpu.name(),
        workload::gib(free),
        workload::gib(total),
        workload::SEED
    );
    checks::run(&gpu)?;
    bandwidth::run(&gpu)?;
    host_staging::run(&gpu)?;
    ipc::run_parent(&gpu)?;
    println!("all checks passed");
    Ok(())
}
