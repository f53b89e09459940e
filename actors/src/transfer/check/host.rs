//! Tests loads and saves without an engine: sends a pattern from page-locked memory to a device and
//! back, and compares every byte.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use serde::Serialize;
use starling_kv_direct::{CopyKind, DirectError, HostBlock, HostCopy, HostPath};
use starling_kv_transport::{DeviceError, EngineCache, Region, Segment};
use tokio::sync::oneshot;

/// One layer of one block of a 70B model at TP 4, in vLLM's default layout.
pub(crate) const PAGE_BYTES: u32 = 16 << 10;
const NUM_LAYERS: u64 = 80;
const BLOCK_BYTES: u64 = NUM_LAYERS * PAGE_BYTES as u64;
/// Two full slices.
pub(crate) const NUM_BLOCKS: u32 = 24;
pub(crate) const CACHE_BYTES: u64 = NUM_BLOCKS as u64 * BLOCK_BYTES;

/// The fastest round counts, because contention can only slow a copy down.
const NUM_ROUNDS: usize = 3;
const COPY_TIMEOUT: Duration = Duration::from_secs(30);

/// The result for the copies between one device and host memory.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct HostReport {
    /// The device's name.
    pub device: String,
    /// From the device's pages to host memory.
    pub save_bytes_per_second: Option<f64>,
    /// From host memory to the device's pages.
    pub load_bytes_per_second: Option<f64>,
    /// The cause of a failure, and its remedy.
    pub error: Option<String>,
}

/// Tests `rank` of `cache`, whose memory must have [`CACHE_BYTES`].
pub(crate) async fn check_rank(cache: &Arc<EngineCache>, rank: usize) -> HostReport {
    let report = round_trip(cache, rank)
        .await
        .unwrap_or_else(|error| HostReport {
            error: Some(error.to_string()),
            ..HostReport::default()
        });
    HostReport {
        device: cache.ranks[rank].device.name().to_owned(),
        ..report
    }
}

async fn round_trip(cache: &Arc<EngineCache>, rank: usize) -> Result<HostReport, DirectError> {
    // The first half is loaded, and the second saved.
    let region = Region::shared("starling-check", 2 * CACHE_BYTES as usize);
    let region = region.map_err(DeviceError::from)?;
    let _page_lock = cache.ranks[rank].device.pin(&region, 0..2 * CACHE_BYTES)?;
    write_pattern(&region).ok_or(DeviceError::OutOfBounds)?;

    let segment = |layer| Segment {
        ranks: vec![rank],
        table: 0,
        offset: layer * CACHE_BYTES / NUM_LAYERS,
        stride: PAGE_BYTES.into(),
        size: PAGE_BYTES,
    };
    let shape = (0..NUM_LAYERS).map(segment).collect();
    let path = HostPath::new(cache.clone(), &region, BLOCK_BYTES, vec![shape])?;

    let mut load_time = Duration::MAX;
    let mut save_time = Duration::MAX;
    for _ in 0..NUM_ROUNDS {
        load_time = load_time.min(time_copy(&path, CopyKind::Load, 0).await?);
        save_time = save_time.min(time_copy(&path, CopyKind::Save, NUM_BLOCKS).await?);
        if region.checksum(0, CACHE_BYTES) != region.checksum(CACHE_BYTES, CACHE_BYTES) {
            return Err(DirectError::Corrupt);
        }
    }

    Ok(HostReport {
        save_bytes_per_second: Some(CACHE_BYTES as f64 / save_time.as_secs_f64()),
        load_bytes_per_second: Some(CACHE_BYTES as f64 / load_time.as_secs_f64()),
        ..HostReport::default()
    })
}

/// Fills each page with another rotation of the same random bytes.
fn write_pattern(region: &Region) -> Option<()> {
    let mut page = vec![0u8; PAGE_BYTES as usize];
    rand::rng().fill(&mut page[..]);

    (0..CACHE_BYTES).step_by(page.len()).try_for_each(|offset| {
        page.rotate_left(1);
        region.write(offset, &page)
    })
}

async fn time_copy(
    path: &Arc<HostPath>,
    kind: CopyKind,
    first_host_block: u32,
) -> Result<Duration, DirectError> {
    let block = |index| HostBlock {
        id: first_host_block + index,
        shape: 0,
        engine_ids: vec![index],
    };
    let blocks = (0..NUM_BLOCKS).map(block).collect();

    let (ended, result) = oneshot::channel();
    path.submit(
        HostCopy {
            kind,
            step: 0,
            blocks,
        },
        move |result| {
            ended.send(result).ok();
        },
    );

    let result = tokio::time::timeout(COPY_TIMEOUT, result).await;
    result.ok().and_then(Result::ok).ok_or(DirectError::Stuck)?
}
