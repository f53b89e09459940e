//! Validates the KV cache that an engine registers, maps it and allocates the host cache's memory.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use serde_json::json;
use starling_cuda::CudaDevice;
use starling_kv::groups::{CacheGroups, SparseGroup};
use starling_kv::hash::hash_fields;
use starling_kv_transport::{
    CacheLayout, EngineCache, HostDevice, KvMemory, MAX_BLOCK_BYTES, Rank, Region, Segment,
    TRAILER_BYTES,
};

use super::messages::{
    CacheDescription, GpuMemory, GroupDescription, PROTOCOL_VERSION, RankDescription,
};
use super::rejection::Rejection;
use crate::copy::block_copier::BlockCopier;
use crate::host_memory::{MemoryScope, default_host_bytes};
use crate::session::state_report::{ModelReport, WeightSource};

const MIN_HOST_BLOCKS: u64 = 8;

/// Accepts the KV caches that fit one worker's host cache.
pub struct Registrar {
    block_size: u32,
    /// 0 selects the default size.
    host_bytes: u64,
    /// The `revision` label, by which an operator names the weights.
    revision: Option<String>,
    /// The host cache's memory and layout digest, fixed by the first registration.
    host: Option<(KvMemory, u64)>,
}

pub(crate) enum Registration {
    Accepted(Box<BlockCopier>),
    /// The engine's blocks are incompatible with those in the host cache.
    LayoutChanged,
}

impl Registrar {
    /// `block_size` is in tokens, and a `host_bytes` of 0 selects the default size.
    pub fn new(block_size: u32, host_bytes: u64, revision: Option<String>) -> Self {
        Self {
            block_size,
            host_bytes,
            revision,
            host: None,
        }
    }

    /// Fails if the engine's initial weights could share a hash seed with other weights.
    pub(crate) fn check_weights(&self, model: &ModelReport) -> Result<(), Rejection> {
        let has_source = match &model.source {
            Some(WeightSource::HubCommit(_)) => true,
            Some(WeightSource::Files(files)) => files.path.exists(),
            None => false,
        };
        let is_distinct = has_source || model.epoch != 0 || self.revision.is_some();
        is_distinct.then_some(()).ok_or(Rejection::UnknownWeights)
    }

    /// Blocks while it creates a CUDA context on each GPU. No host memory is touched yet.
    pub(crate) fn register(
        &mut self,
        cache: CacheDescription,
        fds: Vec<OwnedFd>,
    ) -> Result<Registration, Rejection> {
        let (groups, payload_bytes) = self.check_groups(&cache.groups)?;
        let layout_digest = layout_digest(&cache);
        let host = match &self.host {
            Some((host, digest)) if *digest == layout_digest => host.clone(),
            Some(_) => return Ok(Registration::LayoutChanged),
            None => self.allocate_host_memory(&cache, payload_bytes)?,
        };

        let mut fds = fds.into_iter();
        let map_rank =
            |(index, rank)| map_rank(rank, &mut fds).map_err(|error| Rejection::Map(index, error));
        let ranks = cache.ranks.iter().enumerate().map(map_rank);
        let ranks = ranks.collect::<Result<Vec<_>, _>>()?;
        let mut segments = cache.groups.iter().flat_map(|group| &group.segments);
        if !segments.all(|segment| is_within(segment, cache.num_blocks, &ranks)) {
            return Err(Rejection::InvalidCache("a segment exceeds a rank's memory"));
        }

        self.host = Some((host.clone(), layout_digest));

        let segments = cache.groups.into_iter().map(|group| group.segments);
        let layout = CacheLayout {
            num_blocks: cache.num_blocks,
            groups: segments.collect(),
        };
        let cache = Arc::new(EngineCache::new(layout, layout_digest, ranks));
        let copier = BlockCopier::new(host, cache, groups)?;
        Ok(Registration::Accepted(Box::new(copier)))
    }

    /// Returns the groups and the size of a full-attention block in bytes.
    fn check_groups(&self, groups: &[GroupDescription]) -> Result<(CacheGroups, u32), Rejection> {
        let Some((full, sparse)) = groups.split_first() else {
            return Err(Rejection::InvalidCache("it has no groups"));
        };
        if full.block_size.get() != self.block_size {
            return Err(Rejection::BlockSize(full.block_size.get(), self.block_size));
        }

        let full_bytes = block_bytes(full);
        if full_bytes == 0 || full_bytes + TRAILER_BYTES > u64::from(MAX_BLOCK_BYTES) {
            return Err(Rejection::BlockBytes(full_bytes));
        }

        let check_sparse = |group: &GroupDescription| {
            let size = group.block_size.get();
            let is_nested = size
                .max(self.block_size)
                .is_multiple_of(size.min(self.block_size));
            let num_parts = u32::try_from(block_bytes(group).div_ceil(full_bytes)).ok();
            Some(SparseGroup {
                kind: group.sparse?,
                block_size: group.block_size,
                num_parts: num_parts.filter(|parts| is_nested && *parts > 0)?,
            })
        };
        let sparse = sparse.iter().map(check_sparse).collect::<Option<_>>();
        let groups = CacheGroups {
            block_size: self.block_size as usize,
            sparse: sparse
                .filter(|_| full.sparse.is_none())
                .ok_or(Rejection::InvalidCache(
                    "a group has the wrong kind or size",
                ))?,
        };
        Ok((groups, full_bytes as u32))
    }

    fn allocate_host_memory(
        &self,
        cache: &CacheDescription,
        payload_bytes: u32,
    ) -> Result<KvMemory, Rejection> {
        let block_bytes = u64::from(payload_bytes) + TRAILER_BYTES;
        // A full-attention block takes one of the engine's blocks for each of its tables.
        let tables = cache.groups[0].segments.iter().map(|segment| segment.table);
        let num_tables = tables.max().unwrap_or(0) as u64 + 1;
        let engine_bytes = u64::from(cache.num_blocks) / num_tables * block_bytes;

        let num_ranks = cache.ranks.len() as u64;
        let is_on_gpu = cache.ranks.iter().any(|rank| rank.cuda.is_some());
        let bytes = match self.host_bytes {
            0 => default_host_bytes(&MemoryScope::detect(), engine_bytes, num_ranks, is_on_gpu),
            bytes => bytes,
        };
        let num_blocks = bytes / block_bytes;
        if num_blocks < MIN_HOST_BLOCKS {
            return Err(Rejection::HostCacheTooSmall(MIN_HOST_BLOCKS * block_bytes));
        }

        if bytes < engine_bytes {
            tracing::warn!(
                "the host cache is smaller than the engine's KV cache, so transfers fall back to recomputing under load; set --kv-host-size to at least {}MiB",
                engine_bytes.div_ceil(1 << 20)
            );
        }

        let len = usize::try_from(num_blocks * block_bytes).unwrap_or(usize::MAX);
        let region = Region::shared("starling-host-cache", len)
            .map_err(|error| Rejection::Allocate(len, error.into()))?;
        Ok(KvMemory {
            region,
            block_bytes,
        })
    }
}

/// Digests everything that determines a block's bytes apart from its weights and tokens, which its
/// hash covers. Peers and the disk tier exchange blocks only under the same digest.
fn layout_digest(cache: &CacheDescription) -> u64 {
    let describe = |group: &GroupDescription| {
        json!([group.sparse, group.block_size, block_bytes(group)]).to_string()
    };

    let mut fields = vec![PROTOCOL_VERSION.to_string(), cache.format.to_string()];
    fields.extend(cache.groups.iter().map(describe));
    hash_fields(fields) as u64
}

fn block_bytes(group: &GroupDescription) -> u64 {
    let sizes = group.segments.iter().map(|segment| u64::from(segment.size));
    sizes.sum()
}

/// Returns whether `segment` names at least one rank, and lies in their memory for every block.
fn is_within(segment: &Segment, num_blocks: u32, ranks: &[Rank]) -> bool {
    let last_start = u128::from(num_blocks.saturating_sub(1)) * u128::from(segment.stride);
    let end = last_start + u128::from(segment.offset) + u128::from(segment.size);
    let fits = |rank: &usize| {
        ranks
            .get(*rank)
            .is_some_and(|rank| end <= rank.memory.size().into())
    };
    segment.size > 0 && !segment.ranks.is_empty() && segment.ranks.iter().all(fits)
}

fn map_rank(
    rank: &RankDescription,
    fds: &mut impl Iterator<Item = OwnedFd>,
) -> Result<Rank, Box<dyn std::error::Error>> {
    match &rank.cuda {
        Some(GpuMemory::LegacyIpc(allocation)) => {
            let mut allocations = vec![allocation.clone()];
            allocations.extend_from_slice(&rank.extra_allocations);
            return Ok(CudaDevice::open_rank(allocations, &rank.step_events)?);
        }
        Some(GpuMemory::Virtual(allocation)) => {
            return Ok(CudaDevice::open_virtual_rank(
                allocation,
                &rank.step_events,
            )?);
        }
        None => {}
    }

    let fd = fds.next().ok_or("no file descriptor was received")?;
    Ok(Rank {
        device: Arc::new(HostDevice),
        memory: HostDevice::map(fd)?,
        step_events: Vec::new(),
    })
}
