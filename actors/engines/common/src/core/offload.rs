//! Copies blocks between an in-process engine's memory and its [`HostCache`] and disk tier.
//!
//! An evicted block is copied out after scheduling and before the forward pass overwrites it. A
//! block is copied back ("onboarded") only if its tokens and parent match. Steps never block on
//! disk I/O, and every disk read has a deadline.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use starling_ids::{BlockHash, TokenId};
use starling_kv::events::KvEvent;
use starling_kv::offload::{
    BlockLabel, BlockReadStream, BlockWrite, DiskError, DiskStore, FetchId, FetchPlan, HostCache,
    OffloadBlockSpec, OffloadOptions,
};
use starling_kv_transport::Region;

use super::CoreEngine;
use crate::backend::{Backend, KvMemory};
use crate::interface::SequenceId;
use crate::interface::kv_cache::KvCache;
use crate::scheduler::{FetchRequest, OffloadLookup, OnboardTarget, SchedulerOutput};

/// How long a step with nothing to compute waits for blocks from disk.
pub(super) const FETCH_POLL_TIMEOUT: Duration = Duration::from_millis(5);

/// An engine's offload tiers and in-flight disk reads.
#[derive(Debug)]
pub(super) struct Offloader {
    cache: HostCache,
    /// The bytes of the cache's blocks.
    host: KvMemory,
    device: KvMemory,
    pending: BTreeMap<FetchId, DiskFetch>,
}

/// A fetch that reads its remaining blocks from disk.
#[derive(Debug)]
struct DiskFetch {
    stream: BlockReadStream,
    /// Includes the blocks from host memory.
    num_loaded: usize,
}

impl OffloadLookup for Offloader {
    fn plan_fetch(&mut self, chain: &[BlockHash]) -> Option<FetchPlan> {
        self.cache.num_lookups += chain.len() as u64;
        let disk = self.cache.disk.as_ref();
        self.cache.plan_fetch(chain, |rest| disk?.plan_fetch(rest))
    }
}

impl Offloader {
    /// Copies the host block with `hash` to `target`. Returns `None` if it is missing or mismatched.
    fn load_from_host(&mut self, hash: BlockHash, target: OnboardTarget<'_>) -> Option<()> {
        let block_id = self.cache.pool().find_by_hash(hash)?;
        if self.cache.pool().content(block_id)? != (target.parent, target.tokens) {
            return None;
        }

        let started_at = Instant::now();
        let bytes = self.host.read_block(block_id)?;
        let is_written = self.device.write_block(target.block_id, &bytes);
        is_written.then(|| self.cache.record_load(1, 1, started_at.elapsed()))
    }
}

impl DiskFetch {
    /// Copies the next block to `target`. Returns false if it is late, missing or mismatched.
    fn load_next(&mut self, device: &KvMemory, target: OnboardTarget<'_>) -> bool {
        let is_loaded = self.stream.next_block().is_some_and(|block| {
            (block.parent, &*block.tokens) == (target.parent, target.tokens)
                && device.write_block(target.block_id, &block.bytes)
        });
        self.num_loaded += usize::from(is_loaded);
        is_loaded
    }
}

impl<B: Backend> CoreEngine<B> {
    pub(super) fn host_cache(&self) -> Option<&HostCache> {
        Some(&self.offloader.as_ref()?.cache)
    }

    pub(super) fn disk(&self) -> Option<&DiskStore> {
        self.host_cache()?.disk.as_ref()
    }

    /// Opens the offload tiers. If the disk is too small, returns the error and keeps the host tier.
    pub(super) fn open_offload_tiers(&mut self, options: &OffloadOptions) -> Result<(), DiskError> {
        let (Some(device), Some(layout_digest)) = (self.memory(), self.capabilities.layout_digest)
        else {
            return Ok(());
        };

        let card = &self.capabilities.card;
        let block_bytes = device.block_bytes;
        let spec = OffloadBlockSpec {
            block_bytes: block_bytes as usize,
            block_size: card.block_size as usize,
            layout_digest,
            seed: card.hash_seed,
        };
        let opened = options
            .disk
            .as_ref()
            .map(|disk| DiskStore::open_or_retry(disk, spec));
        let (disk, result) = match opened.transpose() {
            Ok(disk) => (disk, Ok(())),
            Err(error) => (None, Err(error)),
        };
        if options.host_bytes == 0 && disk.is_none() {
            return result;
        }

        // The kernel backs a page only once a block is written to it.
        match Region::private(options.host_bytes as usize) {
            Ok(region) => {
                self.scheduler.pool_mut().track_evictions();
                self.offloader = Some(Offloader {
                    cache: HostCache::new(options.host_bytes, block_bytes, self.groups(), disk),
                    host: KvMemory {
                        region,
                        block_bytes,
                    },
                    device,
                    pending: BTreeMap::new(),
                });
            }
            Err(error) => {
                tracing::error!(%error, "cannot allocate the host tier, so offloading is off; lower --kv-host-size");
            }
        }
        result
    }

    /// Records an access to each of a new sequence's blocks.
    pub(super) fn record_access(&mut self, id: SequenceId) {
        if let (Some(offloader), Some(sequence)) =
            (&mut self.offloader, self.scheduler.sequence(id))
        {
            offloader.cache.record_access(sequence.hashes());
        }
    }

    /// Updates the estimated prefill time per token, which decides whether reading a block from disk
    /// is faster than recomputing it. Steps dominated by decode are ignored.
    pub(super) fn record_step(
        &self,
        scheduled: &SchedulerOutput,
        started_at: Instant,
        simulated_time: Duration,
    ) {
        let Some(disk) = self.disk() else { return };
        let chunk_sizes = scheduled.items.iter().map(|item| item.num_tokens);
        let total_tokens: usize = chunk_sizes.clone().sum();
        let prefill_tokens: usize = chunk_sizes.filter(|count| *count > 1).sum();
        if 2 * prefill_tokens > total_tokens {
            let elapsed = if simulated_time.is_zero() {
                started_at.elapsed()
            } else {
                simulated_time
            };
            disk.record_prefill(total_tokens, elapsed);
        }
    }

    /// Offloads the blocks evicted since the last call. Must run after every allocation, before the
    /// allocated blocks are written.
    pub(super) fn offload_evicted(&mut self) {
        let Some(offloader) = &mut self.offloader else {
            return;
        };
        for evicted in self.scheduler.pool_mut().take_evicted() {
            let device_block = evicted.block_id;
            let read = || offloader.device.read_block(device_block);
            offloader.cache.offload(&evicted, |host_block| {
                read().is_some_and(|bytes| offloader.host.write_block(host_block, &bytes))
            });

            if let Some(disk) = &offloader.cache.disk {
                disk.write_copy(evicted, read);
            }
        }
    }

    /// Onboards the leading blocks of each fetch from host memory, and starts reading the others.
    pub(super) fn start_fetches(&mut self, fetches: &[FetchRequest]) {
        let Some(offloader) = &mut self.offloader else {
            return;
        };
        for fetch in fetches {
            let fetch_id = fetch.fetch_id;
            let load = |(index, hash): (usize, &BlockHash)| {
                offloader.load_from_host(*hash, self.scheduler.onboard_target(fetch_id, index)?)
            };
            let num_loaded = fetch.chain.iter().enumerate().map_while(load).count();

            let rest = &fetch.chain[num_loaded..];
            let disk = offloader.cache.disk.as_ref();
            match disk.and_then(|disk| disk.reader().read(rest, fetch.timeout)) {
                Some(mut stream) => {
                    // Blocks are taken only between steps, which must not hold up the reads.
                    stream.read_ahead(rest.len());
                    let fetch = DiskFetch { stream, num_loaded };
                    offloader.pending.insert(fetch_id, fetch);
                }
                None => self.scheduler.complete_fetch(fetch_id, num_loaded),
            }
        }
    }

    /// Onboards the blocks that have been read from disk, waiting up to `timeout` for the first. A
    /// fetch ends at its first missing block, because only a contiguous prefix is usable.
    pub(super) fn poll_fetches(&mut self, mut timeout: Duration) {
        let Some(offloader) = &mut self.offloader else {
            return;
        };

        offloader.pending.retain(|fetch_id, fetch| {
            while let Some(target) = self.scheduler.onboard_target(*fetch_id, fetch.num_loaded) {
                if !fetch.stream.wait_ready(std::mem::take(&mut timeout)) {
                    return true;
                }
                if !fetch.load_next(&offloader.device, target) {
                    break;
                }
            }

            self.scheduler.complete_fetch(*fetch_id, fetch.num_loaded);
            false
        });
    }

    /// Extends the prefix of `tokens` that the device has with the blocks in host memory, because
    /// transfers read only device memory.
    pub(super) fn onboard_prefix(&mut self, hashes: &[BlockHash], tokens: &[TokenId]) {
        let Some(offloader) = &mut self.offloader else {
            return;
        };
        let first = self.scheduler.pool().match_prefix(hashes, tokens).len();
        let num_cached = offloader.cache.count_cached(&hashes[first..]);
        if num_cached == 0 {
            return;
        }

        // Keep the prefix from being evicted, on either tier, by the reservation.
        offloader.cache.record_access(hashes);
        let pinned = self.scheduler.pin_prefix(hashes, tokens);
        let pool = self.scheduler.pool();
        let block_size = pool.block_size();
        let room = self
            .scheduler
            .transfer_capacity()
            .min(pool.available() as usize);
        let block_ids = self.reserve(num_cached.min(room)).unwrap_or_default();

        let load = |(index, block_id): (usize, &_)| {
            let target = OnboardTarget {
                block_id: *block_id,
                parent: hashes[..index].last().copied(),
                tokens: tokens.get(index * block_size..(index + 1) * block_size)?,
            };
            self.offloader
                .as_mut()?
                .load_from_host(hashes[index], target)
        };
        let num_loaded = (first..).zip(&block_ids).map_while(load).count();

        let (loaded, unused) = block_ids.split_at(num_loaded);
        self.scheduler
            .commit_hashed_blocks(hashes, tokens, first, loaded);
        self.scheduler.release_blocks(unused);
        self.scheduler.release_blocks(&pinned);
    }

    /// Drains the KV events of all tiers.
    pub(super) fn collect_events(&mut self) -> Vec<KvEvent> {
        let mut events = self.scheduler.pool_mut().take_events();
        if let Some(offloader) = &mut self.offloader {
            events.extend(offloader.cache.take_events());
        }
        events
    }

    /// Writes the blocks that the disk lacks, until the timeout expires. The device's blocks were
    /// used last, so they come first.
    pub(super) fn close_offload_tiers(&mut self, timeout: Duration) {
        let Some(mut offloader) = self.offloader.take() else {
            return;
        };
        let Some(disk) = offloader.cache.disk.take() else {
            return;
        };

        let mut room = disk.stats().disk.max_blocks as usize;

        for (pool, memory) in [
            (self.scheduler.pool(), &offloader.device),
            (offloader.cache.pool(), &offloader.host),
        ] {
            let to_write = |(parent, hash): (Option<BlockHash>, BlockHash)| {
                let block_id = pool.find_by_hash(hash)?;
                let memory = memory.clone();
                Some(BlockWrite {
                    label: BlockLabel { hash, parent },
                    tokens: pool.content(block_id)?.1.into(),
                    // The engine has stopped, so the block stays as it is.
                    source: Box::new(move |buffer: &mut [u8]| {
                        memory
                            .region
                            .read(memory.offset(block_id), buffer)
                            .is_some()
                    }),
                })
            };
            let blocks = pool.inventory().into_iter().take(room);
            room -= blocks.len();
            for block in blocks.filter_map(to_write) {
                disk.write(block);
            }
        }

        disk.close(timeout);
    }
}

#[cfg(test)]
mod tests;
