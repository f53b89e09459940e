//! Measures how quickly transfers detect a killed or stopped peer, and the CPU usage of idle
//! sessions.
//!
//! `shm` has no faults to measure: a mapping outlives its peer, whose loss only the link detects.

use std::fs;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures::TryStreamExt;
use rustix::process::Signal;
use serde_json::json;
use starling_kv_transport::TransportKind::{self, Shm, Tcp, TcpPlaintext, Ucx};
use tokio::time::sleep;

use crate::error::BoxError;
use crate::pool::{ServedPool, Transfer, reference_pool};
use crate::session::Session;
use crate::workloads::REGION_BYTES;

/// How long TCP and UCX wait for a silent peer. Must match `starling-kv-direct`.
const DEADLINE: Duration = Duration::from_secs(3);
const PAGE_BYTES: usize = 4 << 20;
/// Too many to finish before the fault.
const FAULT_PAGES: usize = 2_000;

/// Prints a line for each transport and fault.
#[allow(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) async fn measure(runs: usize) -> Result<(), BoxError> {
    let local = ServedPool::start().await?;
    let pages = (0..FAULT_PAGES).map(|index| (index * PAGE_BYTES % REGION_BYTES, 0));
    let transfer = Transfer::new(&reference_pool()?, PAGE_BYTES, pages)?;

    for kind in local.supported([Ucx, Tcp, TcpPlaintext]) {
        for (fault, name) in [(Signal::KILL, "killed"), (Signal::STOP, "stopped")] {
            let mut ms = Vec::new();
            let mut outcomes = Vec::new();
            for _ in 0..runs {
                let (latency_ms, outcome) =
                    inject_fault(&local, kind, transfer.clone(), fault).await?;
                ms.push(latency_ms);
                outcomes.push(outcome);
            }
            outcomes.sort();
            outcomes.dedup();
            if !ms.is_empty() {
                let transport = kind.to_string();
                println!(
                    "{}",
                    json!({"transport": transport, "fault": name, "ms": ms, "outcomes": outcomes})
                );
            }
        }
    }

    Ok(())
}

/// Signals the peer after the first slice. Returns the detection latency in milliseconds, and the
/// outcome.
///
/// Latency is measured from the signal for `SIGKILL`, and from [`DEADLINE`] after it for `SIGSTOP`.
async fn inject_fault(
    local: &ServedPool,
    kind: TransportKind,
    transfer: Transfer,
    fault: Signal,
) -> Result<(f64, String), BoxError> {
    let mut session = Session::open(local, kind).await?;
    let transfer = session.announce(transfer)?;
    let mut fetches = pin!(session.fetch_slices(&transfer));
    fetches.try_next().await?;

    session.peer()?.signal(fault)?;
    let mut start = Instant::now();
    if fault == Signal::STOP {
        start += DEADLINE;
    }

    let outcome = match fetches.try_collect().await {
        Ok(()) => "done despite the fault".to_owned(),
        Err(error) => error.to_string(),
    };
    let latency_ms = start.elapsed().as_secs_f64() * 1e3;
    let without_remedy = outcome.split(';').next().unwrap_or_default();
    Ok((latency_ms, without_remedy.to_owned()))
}

/// Prints the CPU usage of both ends of an idle session, as fractions of a core.
#[allow(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) async fn measure_idle(seconds: u64) -> Result<(), BoxError> {
    let local = ServedPool::start().await?;
    let transfer = Transfer::new(&reference_pool()?, PAGE_BYTES, [(0, 0)])?;

    for kind in local.supported([Shm, Ucx, Tcp, TcpPlaintext]) {
        let mut session = Session::open(&local, kind).await?;
        session.time_transfer(transfer.clone()).await?;

        let peer = session.peer()?;
        let pid = std::process::id();
        sleep(Duration::from_millis(500)).await;
        let before = (cpu_time_ns(pid)?, cpu_time_ns(peer.pid())?);
        sleep(Duration::from_secs(seconds)).await;
        let after = (cpu_time_ns(pid)?, cpu_time_ns(peer.pid())?);

        let utilization =
            |before: u64, after: u64| (after - before) as f64 / (seconds as f64 * 1e9);
        let initiator_cpu = utilization(before.0, after.0);
        let owner_cpu = utilization(before.1, after.1);
        println!(
            "{}",
            json!({"transport": kind.to_string(), "idle": {"initiator": initiator_cpu, "owner": owner_cpu}})
        );
    }

    Ok(())
}

/// Returns the total CPU time of a process's live threads.
fn cpu_time_ns(pid: u32) -> Result<u64, BoxError> {
    let mut sum = 0;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let text = fs::read_to_string(thread?.path().join("schedstat")).unwrap_or_default();
        sum += text
            .split(' ')
            .next()
            .and_then(|ns| ns.parse::<u64>().ok())
            .unwrap_or(0);
    }
    Ok(sum)
}
