//! Offloads evicted KV blocks to host memory and disk (the offload tiers), and copies them back to
//! device memory ("onboards" them) when the scheduler requests a fetch.
//!
//! An evicted block is copied out after scheduling and before the forward pass overwrites it. A
//! fetched block is written to device memory only if a sequence still waits for it and its tokens
//! and parent match. Steps never block on disk I/O, and every fetch has a deadline.

use std::collections::HashMap;
use std::time::Duration;

use starling_ids::BlockHash;
use starling_kv::events::KvEvent;
use starling_kv::index::Tier;
use starling_kv::offload::{
    DiskError, FetchId, FetchPlan, FetchResult, OffloadBlockSpec, OffloadOptions, OffloadStore,
    OffloadedBlock,
};

use super::CoreEngine;
use crate::backend::Backend;
use crate::scheduler::{FetchRequest, OffloadLookup, SchedulerOutput, Sequence};

/// How long a step with nothing to compute waits for fetched blocks.
pub(super) const FETCH_POLL_TIMEOUT: Duration = Duration::from_millis(5);

/// An engine's offload tiers and in-flight fetches.
#[derive(Debug, Default)]
pub(super) struct Offloader {
    pub(super) tiers: Option<OffloadStore>,
    /// Per-block status of each fetch.
    pending: HashMap<FetchId, Vec<FetchStatus>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FetchStatus {
    Pending,
    /// Copied from this tier to device memory.
    Loaded(Tier),
    Failed,
}

impl OffloadLookup for Offloader {
    fn plan_fetch(&mut self, chain: &[BlockHash]) -> Option<FetchPlan> {
        self.tiers.as_ref()?.plan_fetch(chain)
    }
}

impl Offloader {
    /// Records an access to each of a new sequence's blocks.
    pub(super) fn record_access(&self, sequence: Option<&Sequence>) {
        if let (Some(tiers), Some(sequence)) = (&self.tiers, sequence) {
            tiers.record_access(sequence.hashes());
        }
    }

    /// Returns the current time on the offload store's clock, or zero if offloading is disabled.
    pub(super) fn now(&self) -> Duration {
        self.tiers
            .as_ref()
            .map_or(Duration::ZERO, OffloadStore::now)
    }

    pub(super) fn start_fetches(&mut self, fetches: &[FetchRequest]) {
        let Some(tiers) = &self.tiers else { return };
        for fetch in fetches {
            let statuses = vec![FetchStatus::Pending; fetch.chain.len()];
            self.pending.insert(fetch.fetch_id, statuses);
            tiers.fetch(fetch.fetch_id, &fetch.chain);
        }
    }

    /// Updates the estimated prefill time per token, which decides whether fetching a block is
    /// faster than recomputing it. Steps dominated by decode are ignored.
    pub(super) fn record_step(
        &self,
        scheduled: &SchedulerOutput,
        started_at: Duration,
        simulated_time: Duration,
    ) {
        let Some(tiers) = &self.tiers else { return };
        let chunk_sizes = scheduled.items.iter().map(|item| item.num_tokens);
        let total_tokens: usize = chunk_sizes.clone().sum();
        let prefill_tokens: usize = chunk_sizes.filter(|count| *count > 1).sum();
        if 2 * prefill_tokens > total_tokens {
            let elapsed = if simulated_time.is_zero() {
                tiers.now().saturating_sub(started_at)
            } else {
                simulated_time
            };
            tiers.record_prefill(total_tokens, elapsed);
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.tiers.as_ref().is_some_and(OffloadStore::has_failed)
    }

    /// Records one block's status. Returns true if the fetch can end: every block is loaded, or
    /// every block before the first failed one is.
    fn record_status(&mut self, fetch_id: FetchId, index: usize, status: FetchStatus) -> bool {
        let Some(blocks) = self.pending.get_mut(&fetch_id) else {
            return false;
        };
        if let Some(block) = blocks.get_mut(index) {
            *block = status;
        }
        // Only a contiguous prefix is usable, so do not wait for blocks after a failed one.
        blocks
            .iter()
            .find(|block| !matches!(block, FetchStatus::Loaded(_)))
            .is_none_or(|block| *block == FetchStatus::Failed)
    }

    /// Ends a fetch and returns the number of leading blocks loaded.
    fn finish_fetch(&mut self, fetch_id: FetchId, timed_out: bool) -> usize {
        let blocks = self.pending.remove(&fetch_id).unwrap_or_default();
        let tier = |block: &FetchStatus| match block {
            FetchStatus::Loaded(tier) => Some(*tier),
            _ => None,
        };
        let source_tiers: Vec<Tier> = blocks.iter().map_while(tier).collect();
        if let Some(tiers) = &self.tiers {
            tiers.finish_fetch(fetch_id, timed_out, &source_tiers);
        }
        source_tiers.len()
    }
}

impl<B: Backend> CoreEngine<B> {
    /// Opens the offload tiers. If the disk is unusable, returns the error and keeps the host tier.
    pub(super) fn open_offload_tiers(&mut self, options: &OffloadOptions) -> Result<(), DiskError> {
        let (Some(memory), Some(layout_digest)) = (&self.memory, self.capabilities.layout_digest)
        else {
            return Ok(());
        };

        let card = &self.capabilities.card;
        let spec = OffloadBlockSpec {
            block_bytes: memory.block_bytes as usize,
            block_size: card.block_size as usize,
            layout_digest,
            seed: card.hash_seed,
        };

        let (opened, result) = match OffloadStore::open(options, spec) {
            Ok(tiers) => (tiers, Ok(())),
            Err(error) => {
                let host = OffloadOptions {
                    host_bytes: options.host_bytes,
                    disk: None,
                };
                (OffloadStore::open(&host, spec).ok().flatten(), Err(error))
            }
        };

        if opened.is_some() {
            self.scheduler.pool_mut().track_evictions();
        }
        self.offloader = Offloader {
            tiers: opened,
            pending: HashMap::new(),
        };
        result
    }

    /// Forgets blocks that were evicted before this step but not offloaded then. Their memory may
    /// have been overwritten since.
    pub(super) fn discard_stale_evictions(&mut self) {
        drop(self.scheduler.pool_mut().take_evicted());
    }

    /// Offloads the blocks evicted since the last call. Must run after every allocation, before the
    /// allocated blocks are written.
    pub(super) fn offload_evicted(&mut self) {
        let (Some(tiers), Some(memory)) = (&self.offloader.tiers, &self.memory) else {
            return;
        };
        for evicted in self.scheduler.pool_mut().take_evicted() {
            if tiers.should_offload(evicted.hash)
                && let Some(bytes) = memory.read_block(evicted.block_id)
            {
                tiers.offload(OffloadedBlock {
                    hash: evicted.hash,
                    parent: evicted.parent,
                    tokens: evicted.tokens,
                    bytes: bytes.into(),
                });
            }
        }
    }

    /// Onboards fetched blocks, waiting up to `timeout` for the first. Ends canceled and expired
    /// fetches.
    pub(super) fn poll_fetches(&mut self, timeout: Duration) {
        for fetch_id in self.scheduler.take_canceled_fetches() {
            self.offloader.finish_fetch(fetch_id, false);
        }

        let Some(tiers) = &self.offloader.tiers else {
            return;
        };

        for fetched in tiers.poll_results(timeout) {
            let fetch_id = fetched.fetch_id;
            let index = fetched.index;
            let status = if self.onboard_block(&fetched) {
                FetchStatus::Loaded(fetched.tier)
            } else {
                FetchStatus::Failed
            };
            if self.offloader.record_status(fetch_id, index, status) {
                let blocks = self.offloader.finish_fetch(fetch_id, false);
                self.scheduler.complete_fetch(fetch_id, blocks);
            }
        }

        for fetch_id in self.scheduler.expired_fetches(self.offloader.now()) {
            let blocks = self.offloader.finish_fetch(fetch_id, true);
            tracing::debug!(
                blocks,
                "offload tier fetch timed out; recomputing the remaining blocks"
            );
            self.scheduler.complete_fetch(fetch_id, blocks);
        }
    }

    /// Writes a fetched block to device memory. Returns false if the block is missing, mismatched
    /// or no longer needed.
    fn onboard_block(&mut self, fetched: &FetchResult) -> bool {
        let (Some(block), Some(memory)) = (&fetched.block, &self.memory) else {
            return false;
        };
        let Some(target) = self
            .scheduler
            .onboard_target(fetched.fetch_id, fetched.index)
        else {
            return false;
        };
        if block.parent != target.parent || *block.tokens != *target.tokens {
            return false;
        }
        let started_at = self.offloader.now();
        let written = memory.write_block(target.block_id, &block.bytes);
        if written && let Some(tiers) = &self.offloader.tiers {
            tiers.record_copy(fetched.tier, tiers.now().saturating_sub(started_at));
        }
        written
    }

    /// Drains the KV events of all tiers.
    pub(super) fn collect_events(&mut self) -> Vec<KvEvent> {
        let mut events = self.scheduler.pool_mut().take_events();
        if let Some(tiers) = &self.offloader.tiers {
            events.extend(tiers.take_events());
        }
        events
    }

    /// Flushes device and host blocks to disk, parents first, until the timeout expires or the disk
    /// is full.
    pub(super) fn close_offload_tiers(&mut self, timeout: Duration) {
        let Some(tiers) = self.offloader.tiers.take() else {
            return;
        };

        let deadline = tiers.now() + timeout;
        let disk_capacity = tiers.stats().disk.max_blocks as usize;
        let pool = self.scheduler.pool();

        for (parent, hash) in pool.inventory().into_iter().take(disk_capacity) {
            let block = || {
                let block_id = pool.find_by_hash(hash)?;
                let (_, tokens) = pool.content(block_id)?;
                let bytes = self.memory.as_ref()?.read_block(block_id)?.into();
                Some(OffloadedBlock {
                    hash,
                    parent,
                    tokens: tokens.into(),
                    bytes,
                })
            };
            if !tiers.offload_blocking(hash, deadline, block) {
                break;
            }
        }

        let remaining = deadline.saturating_sub(tiers.now());
        tiers.close(remaining);
    }
}

#[cfg(test)]
mod tests;
