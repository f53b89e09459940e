//! Measures checksummed pulls over every transport that this machine supports.

use starling_kv_transport::TransportKind::{Mem, Shm, Tcp, TcpPlaintext, Ucx};

use crate::error::BoxError;
use crate::pool::{ServedPool, Transfer, reference_pool};
use crate::session::Session;
use crate::workloads::{PageSampler, REGION_BYTES, WORKLOADS, format_result};

const WARMUP_PAGE_BYTES: usize = 1 << 20;

/// Prints one line per transport and workload.
#[allow(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) async fn measure(only: &[String]) -> Result<(), BoxError> {
    let local = ServedPool::start().await?;
    let reference = reference_pool()?;

    // Transfers the whole region, so that page faults do not affect the measurements.
    let offsets = (0..REGION_BYTES).step_by(WARMUP_PAGE_BYTES);
    let warmup = Transfer::new(&reference, WARMUP_PAGE_BYTES, offsets.clone().zip(offsets))?;

    for kind in local.supported([Mem, Shm, Ucx, Tcp, TcpPlaintext]) {
        if !only.is_empty() && !only.contains(&kind.to_string()) {
            continue;
        }
        let mut sampler = PageSampler::new(5);
        let mut session = Session::open(&local, kind).await?;
        session.time_transfer(warmup.clone()).await?;

        for workload in WORKLOADS {
            let mut durations = Vec::new();
            for _ in 0..=workload.repeats {
                let pages = sampler.sample_pages(workload);
                let transfer = Transfer::new(&reference, workload.page_bytes, pages)?;
                durations.push(session.time_transfer(transfer).await?);
            }

            let after_warmup = &durations[1..];
            println!(
                "{}",
                format_result(kind.name(), "pull", workload, after_warmup)
            );
        }
    }

    Ok(())
}
