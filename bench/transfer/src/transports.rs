//! Measures checksummed pulls over every transport that both processes support.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_kv_transport::{
    Batch, Fabric, Page, Region, RegionId, Session, TransportKind, page_checksum,
};

use crate::BoxError;
use crate::peer::{Peer, TOKEN, grant_region, pattern, register_region, start_fabric};
use crate::workloads::{PageSampler, REGION_BYTES, WORKLOADS, Workload, format_result};

const WARMUP_PAGE_BYTES: usize = 1 << 20;

struct TransferFixture {
    session: Session,
    pull_target: Region,
    remote: RegionId,
    /// A private copy of the initial region contents, for computing checksums.
    bytes: Arc<[u8]>,
}

/// Prints one line per transport and workload.
#[allow(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn measure(only: &[String]) -> Result<(), BoxError> {
    let local_fabric = start_fabric()?;
    let (pull_target, _) = register_region(&local_fabric)?;
    let bytes: Arc<[u8]> = pattern().into();

    for kind in local_fabric.kinds() {
        if !only.is_empty() && !only.contains(&kind.to_string()) {
            continue;
        }
        let mut sampler = PageSampler::new(5);
        let make_fixture = |session, remote| TransferFixture {
            session,
            pull_target: pull_target.clone(),
            remote,
            bytes: Arc::clone(&bytes),
        };

        with_peer(&local_fabric, kind, make_fixture, |fixture| {
            warm_up(fixture)?;
            for workload in WORKLOADS {
                let durations = measure_workload(fixture, workload, &mut sampler)?;
                println!(
                    "{}",
                    format_result(&kind.to_string(), "pull", workload, &durations)
                );
            }
            Ok(())
        })?;
    }

    Ok(())
}

/// Calls `run` with a session to a peer process. The in-process `mem` transport connects to a
/// second `Fabric` in this process instead.
fn with_peer(
    local_fabric: &Fabric,
    kind: TransportKind,
    make_fixture: impl Fn(Session, RegionId) -> TransferFixture,
    mut run: impl FnMut(&TransferFixture) -> Result<(), BoxError>,
) -> Result<(), BoxError> {
    if kind == TransportKind::Mem {
        let remote_fabric = start_fabric()?;
        let (_memory, remote) = register_region(&remote_fabric)?;
        grant_region(&remote_fabric, remote)?;
        return run(&make_fixture(
            local_fabric.connect(&remote_fabric.describe(remote, 0)?, kind)?,
            remote,
        ));
    }
    let peer = Peer::start()?;
    if peer.descriptor.address(kind).is_none() {
        return Ok(());
    }
    run(&make_fixture(
        local_fabric.connect(&peer.descriptor, kind)?,
        peer.descriptor.region,
    ))
}

/// Transfers the whole region once, so that page faults do not affect the measurements.
fn warm_up(fixture: &TransferFixture) -> Result<(), BoxError> {
    let page = |offset: usize| Page {
        local: offset as u64,
        remote: offset as u64,
        len: WARMUP_PAGE_BYTES as u32,
    };
    let pages = (0..REGION_BYTES)
        .step_by(WARMUP_PAGE_BYTES)
        .map(page)
        .collect();

    fixture
        .session
        .submit(Batch::new(
            &fixture.pull_target,
            fixture.remote,
            pages,
            TOKEN,
        ))
        .wait()?;
    Ok(())
}

/// Returns the duration of each transfer, after one warmup.
fn measure_workload(
    fixture: &TransferFixture,
    workload: Workload,
    sampler: &mut PageSampler,
) -> Result<Vec<Duration>, BoxError> {
    let mut durations = Vec::with_capacity(workload.repeats);
    for _ in 0..=workload.repeats {
        durations.push(time_transfer(
            fixture,
            sampler.sample_pages(workload),
            workload.page_bytes,
        )?);
    }
    durations.remove(0);
    Ok(durations)
}

/// Times one batch. Checksums are precomputed, as they are for full KV blocks in production.
fn time_transfer(
    fixture: &TransferFixture,
    offsets: Vec<(usize, usize)>,
    page_bytes: usize,
) -> Result<Duration, BoxError> {
    let to_page = |(local, remote): (usize, usize)| Page {
        local: local as u64,
        remote: remote as u64,
        len: page_bytes as u32,
    };
    let pages: Vec<Page> = offsets.into_iter().map(to_page).collect();
    let checksum =
        |page: &Page| page_checksum(&fixture.bytes[page.remote as usize..][..page_bytes]);
    let checksums = pages.iter().map(checksum).collect();
    let batch =
        Batch::new(&fixture.pull_target, fixture.remote, pages, TOKEN).with_checksums(checksums);

    let start = Instant::now();
    fixture.session.submit(batch).wait()?;
    Ok(start.elapsed())
}
