//! Validates the KV cache that an engine registers, maps it and allocates the host cache's memory.

use std::os::fd::OwnedFd;

use starling_cuda::CudaEngineMemory;
use starling_engine::IdentityOptions;
use starling_engine::backend::KvMemory;
use starling_kv_transport::{EngineMemory, MAX_PAGE_BYTES, Region, SharedEngineMemory};
use starling_protocol::model::hash_fields;

use super::block_copier::{BlockCopier, RankCache, TRAILER_BYTES};
use super::messages::{CacheDescription, MemoryHandle, PROTOCOL_VERSION, PageLayout, WeightSource};
use super::rejection::Rejection;
use crate::checkpoint_identity::identify_weights;

const MIN_HOST_BLOCKS: u64 = 8;

pub(super) struct Registrar {
    block_size: u32,
    /// 0 selects the default size.
    host_bytes: u64,
    identity: IdentityOptions,
    /// The host cache's memory and layout digest, fixed by the first registration.
    host: Option<(KvMemory, u64)>,
}

pub(super) enum Registration {
    Accepted {
        copier: BlockCopier,
        layout_digest: u64,
    },
    /// The engine's blocks are incompatible with those in the host cache.
    LayoutChanged,
}

impl Registrar {
    pub(super) fn new(block_size: u32, host_bytes: u64, identity: IdentityOptions) -> Self {
        Self {
            block_size,
            host_bytes,
            identity,
            host: None,
        }
    }

    /// Blocks while weights are hashed and memory is faulted in.  
    pub(super) fn register(
        &mut self,
        cache: CacheDescription,
        fds: Vec<OwnedFd>,
    ) -> Result<Registration, Rejection> {
        if cache.block_size != self.block_size {
            return Err(Rejection::BlockSize(cache.block_size, self.block_size));
        }

        let layout_digest = self.layout_digest(&cache)?;
        let host = match &self.host {
            Some((host, digest)) if *digest == layout_digest => host.clone(),
            Some(_) => return Ok(Registration::LayoutChanged),
            None => self.allocate_host_memory(&cache)?,
        };

        let mut fds = fds.into_iter();
        let mut ranks = Vec::new();
        for (index, rank) in cache.ranks.into_iter().enumerate() {
            let memory = map_memory(&rank.memory, &mut fds, &host.region)
                .map_err(|error| Rejection::Map(index, error))?;
            let exceeds_memory = |page: &PageLayout| {
                let bytes = u64::from(cache.num_blocks) * u64::from(page.size);
                page.offset.saturating_add(bytes) > memory.size()
            };
            if rank.pages.iter().any(exceeds_memory) {
                return Err(Rejection::PagesOutOfBounds(index));
            }

            let pages = rank.pages;
            ranks.push(RankCache { memory, pages });
        }

        if self.host.is_none() {
            // Only an optimization: otherwise the first copies fault the pages in.
            host.region.populate().ok();
            self.host = Some((host.clone(), layout_digest));
        }

        let copier = BlockCopier {
            host,
            ranks,
            num_engine_blocks: cache.num_blocks,
        };
        Ok(Registration::Accepted {
            copier,
            layout_digest,
        })
    }

    /// Digests everything that determines a block's bytes apart from its tokens. Peers and the disk
    /// tier exchange blocks only under the same digest.
    fn layout_digest(&self, cache: &CacheDescription) -> Result<u64, Rejection> {
        let weights = match &cache.weights {
            Some(WeightSource::HubCommit(commit)) => Some(commit.clone()),
            Some(WeightSource::Path(path)) => identify_weights(path, &self.identity),
            None => None,
        };
        let revision = self.identity.revision.clone();
        if weights.is_none() && revision.is_none() {
            return Err(Rejection::UnknownWeights);
        }

        let mut fields = vec![
            PROTOCOL_VERSION.to_string(),
            weights.unwrap_or_default(),
            revision.unwrap_or_default(),
            cache.block_size.to_string(),
            cache.numerics.to_string(),
        ];
        for rank in &cache.ranks {
            fields.push(rank.page_format.to_string());
            fields.extend(rank.pages.iter().map(|page| page.size.to_string()));
        }
        Ok(hash_fields(fields) as u64)
    }

    fn allocate_host_memory(&self, cache: &CacheDescription) -> Result<KvMemory, Rejection> {
        let pages = cache.ranks.iter().flat_map(|rank| &rank.pages);
        let page_bytes: u64 = pages.map(|page| u64::from(page.size)).sum();
        let block_bytes = page_bytes + TRAILER_BYTES;
        if page_bytes == 0 || block_bytes > u64::from(MAX_PAGE_BYTES) {
            return Err(Rejection::BlockBytes(page_bytes));
        }

        let bytes = match self.host_bytes {
            0 => default_host_bytes(u64::from(cache.num_blocks) * block_bytes, cache.ranks.len()),
            bytes => bytes,
        };
        let num_blocks = bytes / block_bytes;
        if num_blocks < MIN_HOST_BLOCKS {
            return Err(Rejection::HostCacheTooSmall(MIN_HOST_BLOCKS * block_bytes));
        }

        if num_blocks < cache.num_blocks.into() {
            tracing::warn!(
                "the host cache is smaller than the engine's KV cache, so transfers fall back to recomputing under load; set --kv-host-size to at least {}MiB",
                (u64::from(cache.num_blocks) * block_bytes).div_ceil(1 << 20)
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

/// Returns twice the engine's cache size, limited so that the ranks of an 8-GPU machine together use
/// at most half of its memory.
fn default_host_bytes(engine_bytes: u64, num_ranks: usize) -> u64 {
    (2 * engine_bytes).min(memory_limit().unwrap_or(0) / 16 * num_ranks.min(8) as u64)
}

/// Returns the memory of the machine or the container in bytes, if it is known.
pub fn memory_limit() -> Option<u64> {
    let first_number = |path: &str| -> Option<u64> {
        let text = std::fs::read_to_string(path).ok()?;
        text.split_whitespace().find_map(|word| word.parse().ok())
    };
    let limits = [
        first_number("/proc/meminfo").map(|total_kib| total_kib << 10),
        first_number("/sys/fs/cgroup/memory.max"),
        first_number("/sys/fs/cgroup/memory/memory.limit_in_bytes"),
    ];
    limits.into_iter().flatten().min()
}

fn map_memory(
    handle: &MemoryHandle,
    fds: &mut impl Iterator<Item = OwnedFd>,
    host: &Region,
) -> Result<Box<dyn EngineMemory>, Box<dyn std::error::Error>> {
    Ok(match handle {
        MemoryHandle::Memfd => {
            let fd = fds.next().ok_or("no file descriptor was received")?;
            Box::new(SharedEngineMemory::open(fd, host)?)
        }
        MemoryHandle::Cuda(allocation) => Box::new(CudaEngineMemory::open(allocation, host)?),
    })
}
