//! Benchmarks KV block transfers between two processes.
//!
//! ```text
//! transfer transports [mem|shm|ucx|tcp|tcp-plaintext ...]
//! transfer baselines
//! transfer faults [RUNS]
//! transfer idle [SECONDS]
//! ```
//!
//! Prints one JSON line per measurement. `bench/peers/compare_transfer.py` compares the results
//! with other libraries.

mod baselines;
mod faults;
mod peer;
mod transports;
mod workloads;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

fn main() -> Result<(), BoxError> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let number = |default| args.get(1).map_or(Ok(default), |arg| arg.parse::<usize>());
    match args.first().map(String::as_str) {
        Some("transports") => transports::measure(&args[1..]),
        Some("baselines") => baselines::measure(),
        Some("faults") => faults::measure(number(10)?),
        Some("idle") => faults::measure_idle(number(10)? as u64),
        Some("serve") => peer::serve(),
        Some("serve-bare") => baselines::serve(),
        _ => Err("usage: transfer transports|baselines|faults|idle".into()),
    }
}
