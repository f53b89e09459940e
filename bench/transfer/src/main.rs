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
//!
//! A transfer goes from pool to pool, with two slices in flight as in a node. A page is a block.
//!
//! - Timed: handing each slice to the device thread or requesting it from the TCP server, locking
//!   its destination, moving the bytes, and hashing and verifying every block.
//! - Not timed: connecting, cutting and publishing the slices, and the sender's checksums, which a
//!   host cache stores with its blocks and an embedded engine computes for each transfer.
//! - Absent: the link between nodes, which carries the request and each slice's announcement and
//!   acknowledgement. In a node, a small transfer takes about two round trips longer.

mod baselines;
mod error;
mod faults;
mod peer;
mod pool;
mod session;
mod transports;
mod workloads;

use error::BoxError;

fn main() -> Result<(), BoxError> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let number = |default| args.get(1).map_or(Ok(default), |arg| arg.parse::<usize>());
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;

    match args.first().map(String::as_str) {
        Some("transports") => runtime.block_on(transports::measure(&args[1..])),
        Some("baselines") => baselines::measure(),
        Some("faults") => runtime.block_on(faults::measure(number(10)?)),
        Some("idle") => runtime.block_on(faults::measure_idle(number(10)? as u64)),
        Some("serve") => runtime.block_on(peer::serve()),
        Some("serve-bare") => baselines::serve(),
        _ => Err("usage: transfer transports|baselines|faults|idle".into()),
    }
}
