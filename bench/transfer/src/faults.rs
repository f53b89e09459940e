//! Measures how quickly transfers detect a killed or stopped peer, and the CPU usage of idle
//! sessions.

use std::time::{Duration, Instant};
use std::{fs, thread};

use rustix::process::Signal;
use serde_json::json;
use starling_kv_transport::{Batch, Fabric, Page, Region, Session, TransferError, TransportKind};

use crate::BoxError;
use crate::peer::{Peer, TOKEN, register_region, start_fabric};

/// Transfer timeout when the peer is stopped with `SIGSTOP`.
const DEADLINE: Duration = Duration::from_millis(500);
const PAGE_BYTES: usize = 4 << 20;
/// Pages of an interrupted batch. Only the destinations that are reached use memory.
const FAULT_PAGES: u64 = 2_000;

/// Prints a line for each transport and fault.
#[allow(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn measure(runs: usize) -> Result<(), BoxError> {
    let local_fabric = start_fabric()?;
    for kind in local_fabric
        .kinds()
        .into_iter()
        .filter(|kind| *kind != TransportKind::Mem)
    {
        for (fault, name) in [(Signal::KILL, "killed"), (Signal::STOP, "stopped")] {
            let mut ms = Vec::new();
            let mut outcomes = Vec::new();
            for _ in 0..runs {
                let Some((elapsed, outcome)) = inject_fault(&local_fabric, kind, fault)? else {
                    break;
                };
                ms.push(elapsed.as_secs_f64() * 1e3);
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

#[allow(
    clippy::disallowed_methods,
    reason = "measurement windows have no event to wait on"
)]
fn sleep(duration: Duration) {
    thread::sleep(duration);
}

/// Builds a batch that is too large to finish before the fault.
fn large_batch(local: &Region, peer: &Peer) -> Batch {
    let page = |index: u64| Page {
        local: index * PAGE_BYTES as u64,
        remote: 0,
        len: PAGE_BYTES as u32,
    };
    Batch::new(
        local,
        peer.descriptor.region,
        (0..FAULT_PAGES).map(page).collect(),
        TOKEN,
    )
}

/// Posts a batch and waits until data is flowing.
fn start_transfer(session: &Session, batch: Batch) -> starling_kv_transport::Transfer {
    let transfer = session.submit(batch);
    let deadline = Instant::now() + Duration::from_secs(10);
    while transfer.pages_done() == 0 && transfer.outcome().is_none() && Instant::now() < deadline {
        thread::yield_now();
    }
    transfer
}

/// Signals the peer mid-transfer. Returns the detection latency and the outcome, or `None` if the
/// peer lacks the transport.
///
/// Latency is measured from the signal for `SIGKILL`, and from the transfer deadline for `SIGSTOP`.
fn inject_fault(
    local_fabric: &Fabric,
    kind: TransportKind,
    fault: Signal,
) -> Result<Option<(Duration, String)>, BoxError> {
    let peer = Peer::start()?;
    if peer.descriptor.address(kind).is_none() {
        return Ok(None);
    }

    let session = local_fabric.connect(&peer.descriptor, kind)?;
    let local = Region::shared("faults", FAULT_PAGES as usize * PAGE_BYTES)?;
    let stopped = fault == Signal::STOP;
    let batch = large_batch(&local, &peer).with_timeout(if stopped {
        DEADLINE
    } else {
        Duration::from_secs(60)
    });

    let posted = Instant::now();
    let transfer = start_transfer(&session, batch);
    peer.signal(fault)?;
    let start = if stopped {
        posted + DEADLINE
    } else {
        Instant::now()
    };

    let outcome = match transfer.wait() {
        Ok(_) => "done before the fault".to_owned(),
        Err(TransferError::PeerDisconnected) => "peer disconnected".to_owned(),
        Err(error) => error.to_string(),
    };
    Ok(Some((start.elapsed(), outcome)))
}

/// Prints the CPU usage of both ends of an idle session, as fractions of a core.
#[allow(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn measure_idle(seconds: u64) -> Result<(), BoxError> {
    let local_fabric = start_fabric()?;
    let (local, _) = register_region(&local_fabric)?;
    for kind in local_fabric
        .kinds()
        .into_iter()
        .filter(|kind| *kind != TransportKind::Mem)
    {
        let peer = Peer::start()?;
        if peer.descriptor.address(kind).is_none() {
            continue;
        }

        let session = local_fabric.connect(&peer.descriptor, kind)?;
        let page = vec![Page {
            local: 0,
            remote: 0,
            len: PAGE_BYTES as u32,
        }];
        session
            .submit(Batch::new(&local, peer.descriptor.region, page, TOKEN))
            .wait()?;

        let pid = std::process::id();
        sleep(Duration::from_millis(500));
        let before = (cpu_time_ns(pid)?, cpu_time_ns(peer.pid())?);
        sleep(Duration::from_secs(seconds));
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
