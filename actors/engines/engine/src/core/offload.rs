//! Copies blocks between an in-process engine's memory and its [`HostCache`] and disk tier.
//!
//! An evicted block is copied out after scheduling and before the forward pass overwrites it. A
//! block is copied back ("onboarded") only if its tokens and parent match. Steps never block on
//! disk I/O, and every disk read has a deadline.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use starling_ids::{BlockHash, TokenId};
use starling_kv::events::KvEvent;
use starling_kv::offload::{
    DiskError, DiskStore, FetchId, FetchPlan, FetchResult, HostCache, OffloadBlockSpec,
    OffloadOptions, OffloadedBlock,
};
use starling_kv_transport::Region;

use super::CoreEngine;
use crate::backend::{Backend, KvMemory};
use crate::interface::SequenceId;
use crate::kv_cache::KvCache;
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
    /// Per-block status of each fetch that reads from disk.
    pending: HashMap<FetchId, Vec<FetchStatus>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FetchStatus {
    Pending,
    FromHost,
    FromDisk,
    Failed,
}

impl FetchStatus {
    fn is_loaded(self) -> bool {
        matches!(self, Self::FromHost | Self::FromDisk)
    }
}

impl OffloadLookup for Offloader {
    fn plan_fetch(&mut self, chain: &[BlockHash]) -> Option<FetchPlan> {
        self.cache.num_lookups += chain.len() as u64;
        let disk = self.cache.disk.as_ref();
        let now = disk.map_or(Duration::ZERO, DiskStore::now);
        self.cache
            .plan_fetch(chain, now, |rest| disk?.plan_fetch(rest))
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

    /// Records a block from disk, and writes it to `target` unless it is missing, mismatched or no
    /// longer needed. Returns true if its fetch can end.
    fn load_from_disk(&mut self, fetched: &FetchResult, target: Option<OnboardTarget<'_>>) -> bool {
        let Some(statuses) = self.pending.get_mut(&fetched.fetch_id) else {
            return false;
        };
        statuses[fetched.index] = match (&fetched.block, target) {
            (Some(block), Some(target))
                if (block.parent, &*block.tokens) == (target.parent, target.tokens)
                    && self.device.write_block(target.block_id, &block.bytes) =>
            {
                FetchStatus::FromDisk
            }
            _ => FetchStatus::Failed,
        };

        // Only a contiguous prefix is usable, so do not wait for blocks after a failed one.
        statuses.iter().find(|status| !status.is_loaded()) != Some(&FetchStatus::Pending)
    }

    /// Ends a fetch from disk and returns the number of leading blocks loaded.
    fn finish_fetch(&mut self, fetch_id: FetchId, timed_out: bool) -> usize {
        let statuses = self.pending.remove(&fetch_id).unwrap_or_default();
        let loaded = statuses.iter().take_while(|status| status.is_loaded());
        if let Some(disk) = &self.cache.disk {
            let from_disk = loaded
                .clone()
                .filter(|status| **status == FetchStatus::FromDisk);
            disk.finish_fetch(fetch_id, timed_out, from_disk.count());
        }
        loaded.count()
    }
}

impl<B: Backend> CoreEngine<B> {
    pub(super) fn host_cache(&self) -> Option<&HostCache> {
        Some(&self.offloader.as_ref()?.cache)
    }

    pub(super) fn disk(&self) -> Option<&DiskStore> {
        self.host_cache()?.disk.as_ref()
    }

    /// Opens the offload tiers. If the disk is unusable, returns the error and keeps the host tier.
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
        let (disk, result) = match options
            .disk
            .as_ref()
            .map(|disk| DiskStore::open(disk, spec))
        {
            Some(Err(error)) => (None, Err(error)),
            opened => (opened.and_then(Result::ok), Ok(())),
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
                    pending: HashMap::new(),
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
        started_at: Duration,
        simulated_time: Duration,
    ) {
        let Some(disk) = self.disk() else { return };
        let chunk_sizes = scheduled.items.iter().map(|item| item.num_tokens);
        let total_tokens: usize = chunk_sizes.clone().sum();
        let prefill_tokens: usize = chunk_sizes.filter(|count| *count > 1).sum();
        if 2 * prefill_tokens > total_tokens {
            let elapsed = if simulated_time.is_zero() {
                disk.now().saturating_sub(started_at)
            } else {
                simulated_time
            };
            disk.record_prefill(total_tokens, elapsed);
        }
    }

    /// Forgets blocks that were evicted before this step but not offloaded then. Their memory may
    /// have been overwritten since.
    pub(super) fn discard_stale_evictions(&mut self) {
        drop(self.scheduler.pool_mut().take_evicted());
    }

    /// Offloads the blocks evicted since the last call. Must run after every allocation, before the
    /// allocated blocks are written.
    pub(super) fn offload_evicted(&mut self) {
        let Some(Offloader {
            cache,
            host,
            device,
            ..
        }) = &mut self.offloader
        else {
            return;
        };
        for evicted in self.scheduler.pool_mut().take_evicted() {
            let read = || device.read_block(evicted.block_id);
            cache.offload(&evicted, |block_id| {
                read().is_some_and(|bytes| host.write_block(block_id, &bytes))
            });

            if let Some(disk) = &cache.disk
                && disk.should_offload(evicted.hash)
                && let Some(bytes) = read()
            {
                disk.offload(OffloadedBlock {
                    hash: evicted.hash,
                    parent: evicted.parent,
                    tokens: evicted.tokens,
                    bytes: bytes.into(),
                });
            }
        }
    }

    /// Onboards the leading blocks of each fetch from host memory, and starts reading the others.
    pub(super) fn start_fetches(&mut self, fetches: &[FetchRequest]) {
        let Some(offloader) = &mut self.offloader else {
            return;
        };
        for FetchRequest { fetch_id, chain } in fetches {
            let load = |(index, hash): (usize, &BlockHash)| {
                offloader.load_from_host(*hash, self.scheduler.onboard_target(*fetch_id, index)?)
            };
            let num_loaded = chain.iter().enumerate().map_while(load).count();

            match &offloader.cache.disk {
                Some(disk) if num_loaded < chain.len() => {
                    let mut statuses = vec![FetchStatus::FromHost; num_loaded];
                    statuses.resize(chain.len(), FetchStatus::Pending);
                    offloader.pending.insert(*fetch_id, statuses);
                    disk.fetch(*fetch_id, num_loaded, &chain[num_loaded..]);
                }
                _ => self.scheduler.complete_fetch(*fetch_id, num_loaded),
            }
        }
    }

    /// Onboards blocks from disk, waiting up to `timeout` for the first. Ends canceled and expired
    /// fetches.
    pub(super) fn poll_fetches(&mut self, timeout: Duration) {
        let Some(offloader) = &mut self.offloader else {
            return;
        };
        for fetch_id in self.scheduler.take_canceled_fetches() {
            offloader.finish_fetch(fetch_id, false);
        }

        let Some(disk) = &offloader.cache.disk else {
            return;
        };
        let results = disk.poll_results(timeout);
        let now = disk.now();

        for fetched in results {
            let fetch_id = fetched.fetch_id;
            let target = self.scheduler.onboard_target(fetch_id, fetched.index);
            if offloader.load_from_disk(&fetched, target) {
                let blocks = offloader.finish_fetch(fetch_id, false);
                self.scheduler.complete_fetch(fetch_id, blocks);
            }
        }

        for fetch_id in self.scheduler.expired_fetches(now) {
            let blocks = offloader.finish_fetch(fetch_id, true);
            tracing::debug!(
                blocks,
                "disk tier fetch timed out; recomputing the remaining blocks"
            );
            self.scheduler.complete_fetch(fetch_id, blocks);
        }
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

    /// Writes the blocks that the disk lacks, until the timeout expires. Device blocks come last, so
    /// that a small disk keeps them.
    pub(super) fn close_offload_tiers(&mut self, timeout: Duration) {
        let Some(mut offloader) = self.offloader.take() else {
            return;
        };
        let Some(disk) = offloader.cache.disk.take() else {
            return;
        };

        let deadline = disk.now() + timeout;
        let remaining = || deadline.saturating_sub(disk.now());
        let disk_capacity = disk.stats().disk.max_blocks as usize;

        for (pool, memory) in [
            (offloader.cache.pool(), &offloader.host),
            (self.scheduler.pool(), &offloader.device),
        ] {
            for (parent, hash) in pool.inventory().into_iter().take(disk_capacity) {
                let block = || {
                    let block_id = pool.find_by_hash(hash)?;
                    Some(OffloadedBlock {
                        hash,
                        parent,
                        tokens: pool.content(block_id)?.1.into(),
                        bytes: memory.read_block(block_id)?.into(),
                    })
                };
                if !disk.writer().offload(hash, remaining(), block) {
                    break;
                }
            }
        }

        let remaining = remaining();
        disk.close(remaining);
    }
}

#[cfg(test)]
mod tests;
