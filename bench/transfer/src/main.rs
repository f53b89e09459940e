//! Times KV block transfers between two processes, for `bench/peers/compare_transfer.py`.
//!
//! `transfer memcpy|shm|tcp|tcp-plaintext PAGE_BYTES,PAGES,REPEATS...`
//!
//! Prints one JSON line per workload. A transfer goes from pool to pool, with two slices in flight
//! as in a node. A page is a block.
//!
//! - Timed: handing each slice to the device thread or requesting it from the TCP server, locking
//!   its destination, moving the bytes, and hashing and verifying every block.
//! - Not timed: connecting, cutting and publishing the slices, and the sender's checksums, which a
//!   host cache stores with its blocks and an embedded engine computes for each transfer.
//! - Absent: the link between nodes, which carries the request and each slice's announcement and
//!   acknowledgement. In a node, a small transfer takes about two round trips longer.
#![forbid(unsafe_code)]

mod peer;
mod pool;
mod session;
mod workloads;

use std::time::{Duration, Instant};

use serde_json::json;
use starling_kv_transport::{Pool, TransportKind};

use crate::pool::{Transfer, reference_pool, shared_pool};
use crate::session::Session;
use crate::workloads::{PageSampler, REGION_BYTES, Workload};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Moves the whole region, so that page faults do not affect the measurements.
const WARM_UP: Workload = Workload {
    page_bytes: 1 << 20,
    pages: REGION_BYTES >> 20,
    repeats: 0,
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let mut args = std::env::args().skip(1);
    let mode = args.next().unwrap_or_default();
    let workloads: Vec<Workload> = args.map(|arg| arg.parse()).collect::<Result<_, _>>()?;

    let kind = match mode.as_str() {
        "serve" => return peer::serve().await,
        "memcpy" => {
            let (source, target) = (shared_pool()?, shared_pool()?);
            let copy = async |page_bytes, pages| time_memcpy(&source, &target, page_bytes, pages);
            return measure(&workloads, copy).await;
        }
        "shm" => TransportKind::Shm,
        "tcp" => TransportKind::Tcp,
        "tcp-plaintext" => TransportKind::TcpPlaintext,
        _ => return Err("usage: transfer TRANSPORT PAGE_BYTES,PAGES,REPEATS...".into()),
    };

    let reference = reference_pool()?;
    let mut session = Session::open(kind).await?;
    let pull = async |page_bytes, pages| {
        let transfer = Transfer::new(&reference, page_bytes, pages)?;
        session.time_transfer(transfer).await
    };
    measure(&workloads, pull).await
}

/// `time_transfer` takes the size of a page, and the `(local, remote)` offsets of the pages.
#[allow(clippy::print_stdout, reason = "benchmarks print their results")]
async fn measure(
    workloads: &[Workload],
    mut time_transfer: impl AsyncFnMut(usize, Vec<(usize, usize)>) -> Result<Duration, BoxError>,
) -> Result<(), BoxError> {
    let mut sampler = PageSampler::new(5);
    time_transfer(WARM_UP.page_bytes, sampler.sample_pages(WARM_UP)).await?;

    for &workload in workloads {
        let mut ms = Vec::new();
        for _ in 0..workload.repeats {
            let pages = sampler.sample_pages(workload);
            let duration = time_transfer(workload.page_bytes, pages).await?;
            ms.push(duration.as_secs_f64() * 1e3);
        }
        println!("{}", json!({"ms": ms}));
    }
    Ok(())
}

/// Copies within this process, without checksums.
fn time_memcpy(
    source: &Pool,
    target: &Pool,
    page_bytes: usize,
    pages: Vec<(usize, usize)>,
) -> Result<Duration, BoxError> {
    let range = |offset: usize, len: usize| offset as u64..(offset + len) as u64;
    let whole = || vec![range(0, REGION_BYTES)];
    let source = source.region.lock(whole(), Vec::new())?;
    let mut target = target.region.lock(Vec::new(), whole())?;

    let start = Instant::now();
    for (local, remote) in pages {
        let from = source.bytes(&range(remote, page_bytes));
        let to = target.bytes_mut(&range(local, page_bytes));
        let (from, to) = from.zip(to).ok_or("page is out of bounds")?;
        to.copy_from_slice(from);
    }
    Ok(start.elapsed())
}
