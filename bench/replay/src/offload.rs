//! A simulated worker's host and disk tiers: the production caches over modeled bandwidth.
//!
//! The rules are those of the vLLM connector. An *exclusive* host tier takes a finished sequence
//! when the device begins to evict it, and evicts first what the device has loaded. Otherwise the
//! tier takes every block once it is computed, as vLLM's own offloading does.
//!
//! Copies overlap with engine steps, and reads share the host-to-device link. A save takes time only
//! if a peer waits for it. Disk reads take priority over writes, which approximates the real tier's
//! four reader threads and one writer.
//!
//! The connector's disk timeout is not modeled. With vLLM's 16-token blocks it is over 30 s for
//! 100,000 tokens, so a worker with a GPU's prefill speed recomputes them instead of waiting that long.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use starling_engine::scheduler::OffloadLookup;
use starling_ids::{BlockHash, TokenId};
use starling_kv::events::KvEvent;
use starling_kv::groups::CacheGroups;
use starling_kv::hash::HashSeed;
use starling_kv::index::Tier;
use starling_kv::offload::{BlockLabel, DiskManager, FetchPlan, HostCache, OffloadBlockSpec};
use starling_kv::pool::{BlockId, BlockPool};
use starling_protocol::load::{TierRates, WRITE_BACK_RESERVE};

use crate::config::ReplayConfig;
use crate::link::Link;

/// The same bound as on the write queue of the real disk tier.
const MAX_QUEUED_WRITE_TOKENS: usize = 1 << 22;

/// A sequence's tokens, and the hashes of some leading blocks.
#[derive(Debug, Clone)]
pub(crate) struct Prefix {
    pub(crate) tokens: Arc<[TokenId]>,
    pub(crate) hashes: Arc<[BlockHash]>,
}

impl Prefix {
    pub(crate) fn truncated(&self, num_blocks: usize) -> Self {
        Self {
            tokens: self.tokens.clone(),
            hashes: self.hashes[..num_blocks].into(),
        }
    }

    /// Returns the leading blocks that `pool` has.
    pub(crate) fn find_in(&self, pool: &BlockPool) -> Vec<BlockId> {
        let hashes = self.hashes.iter();
        hashes.map_while(|hash| pool.find_by_hash(*hash)).collect()
    }
}

/// A finished sequence that has yet to be written back.
#[derive(Debug)]
struct IdleSequence {
    prefix: Prefix,
    /// A prompt that has the block at this index continues the sequence.
    anchor: usize,
}

impl IdleSequence {
    fn is_continued_by(&self, prompt: &Prefix) -> bool {
        prompt.hashes.get(self.anchor) == self.prefix.hashes.get(self.anchor)
    }
}

/// One worker's offload tiers.
#[derive(Debug)]
pub(crate) struct WorkerTiers {
    pub(crate) host: HostCache,
    pub(crate) disk: DiskManager,
    num_host_blocks: u32,
    is_exclusive: bool,
    has_disk: bool,
    idle: Vec<IdleSequence>,
    load_link: Link,
    save_link: Link,
    disk_link: Link,
    /// The blocks to write to disk, and when they were queued.
    disk_writes: VecDeque<(BlockLabel, Duration)>,
}

impl WorkerTiers {
    /// Creates empty tiers whose read rates are already measured, or `None` if offloading is off.
    pub(crate) fn new(replay: &ReplayConfig, seed: HashSeed) -> Option<Self> {
        let config = &replay.kv;
        if config.host_bytes == 0 && config.disk_bytes == 0 {
            return None;
        }

        let block_bytes = config.block_bytes();
        let count_blocks = |bytes| u32::try_from(bytes / block_bytes.max(1)).unwrap_or(u32::MAX);
        let spec = OffloadBlockSpec {
            block_bytes: block_bytes as usize,
            block_size: config.block_size as usize,
            layout_digest: 0,
            seed,
        };
        let disk_link = Link::new(block_bytes, config.disk_bandwidth);
        let mut disk = DiskManager::new(spec, count_blocks(config.disk_bytes));
        disk.cost_model
            .record_read(disk_link.block_time(), Duration::ZERO);

        // The connector saves the reserve ahead of its eviction, so both tiers hold those blocks.
        let num_reserved = u32::from(config.is_exclusive) * replay.kv_blocks / WRITE_BACK_RESERVE;
        let host_bytes = (config.host_bytes).saturating_sub(u64::from(num_reserved) * block_bytes);
        let groups = CacheGroups::dense(spec.block_size);
        Some(Self {
            host: HostCache::new(host_bytes, block_bytes, groups, None),
            disk,
            num_host_blocks: count_blocks(config.host_bytes),
            is_exclusive: config.is_exclusive,
            has_disk: config.disk_bytes > 0,
            idle: Vec::new(),
            load_link: Link::new(block_bytes, config.host_bandwidth),
            save_link: Link::new(block_bytes, config.host_bandwidth),
            disk_link,
            disk_writes: VecDeque::new(),
        })
    }

    /// Looks up a new request's prompt. Returns the blocks to pass to [`Self::start_running`].
    pub(crate) fn submit(&mut self, prompt: &Prefix) -> Vec<BlockId> {
        self.disk.record_access(&prompt.hashes);
        if self.is_exclusive {
            return self.host.pin_prefix(&prompt.hashes, &prompt.tokens);
        }

        self.host.record_access(&prompt.hashes);
        Vec::new()
    }

    /// Records that the device has a prompt's cached blocks, which replace the session's last turn.
    pub(crate) fn start_running(&mut self, prompt: &Prefix, pinned: &[BlockId]) {
        self.host.release(pinned);
        if self.is_exclusive {
            self.demote(prompt);
        }
    }

    /// Records that the device has computed `prefix`.
    pub(crate) fn record_computed(&mut self, prefix: &Prefix, now: Duration) {
        if !self.is_exclusive {
            return self.save(prefix, now);
        }

        let num_missing = prefix.hashes.len() - self.host.count_cached(&prefix.hashes);
        if num_missing <= self.host.pool().counts().free as usize {
            self.save(prefix, now);
            self.host.demote_moved(&prefix.hashes);
        }
    }

    /// Records the end of a sequence whose prompt has `num_prompt_blocks`.
    pub(crate) fn finish(&mut self, prefix: Prefix, num_prompt_blocks: usize, now: Duration) {
        self.record_computed(&prefix, now);
        if self.is_exclusive {
            let anchor = num_prompt_blocks.saturating_sub(2);
            self.idle.push(IdleSequence { prefix, anchor });
        }
    }

    /// Writes back the idle sequences that `device` has begun to evict.
    pub(crate) fn write_back_evicted(&mut self, device: &BlockPool, now: Duration) {
        let is_evicted = |hash: &BlockHash| device.find_by_hash(*hash).is_none();
        self.write_back(|hashes| hashes.last().is_none_or(is_evicted), now);
    }

    fn write_back(&mut self, is_due: impl Fn(&[BlockHash]) -> bool, now: Duration) {
        let due = self.idle.extract_if(.., |it| is_due(&it.prefix.hashes));
        for sequence in Vec::from_iter(due) {
            self.save(&sequence.prefix, now);
        }
    }

    /// Makes a session's blocks the first to be evicted, because the device or a peer has them.
    pub(crate) fn demote(&mut self, prompt: &Prefix) {
        self.host.demote_moved(&prompt.hashes);
        self.idle.retain(|it| !it.is_continued_by(prompt));
    }

    /// Caches as much of `prefix` in host memory as fits, and queues it for the disk.
    pub(crate) fn save(&mut self, prefix: &Prefix, now: Duration) {
        // The allocation may evict blocks that the disk has had time to write.
        self.write_to_disk(now);
        let mut pinned = self.host.pin_prefix(&prefix.hashes, &prefix.tokens);
        let missing = pinned.len()..prefix.hashes.len();
        let mut allocated = self.host.allocate(missing.len()).into_iter();

        let block_size = self.host.groups.block_size;
        let max_queued = MAX_QUEUED_WRITE_TOKENS / block_size;
        for index in missing {
            let label = BlockLabel {
                hash: prefix.hashes[index],
                parent: prefix.hashes[..index].last().copied(),
            };
            if let Some(block_id) = allocated.next() {
                let tokens = &prefix.tokens[index * block_size..][..block_size];
                pinned.extend(self.host.commit(block_id, label, tokens));
            }
            if self.has_disk && self.disk_writes.len() < max_queued {
                self.disk_writes.push_back((label, now));
            }
        }
        self.host.release(&pinned);
    }

    /// Completes the queued writes that finish by `now`. Skips blocks already evicted from host memory.
    pub(crate) fn write_to_disk(&mut self, now: Duration) {
        let block_time = self.disk_link.block_time();
        while let Some((label, queued_at)) = (self.disk_writes)
            .pop_front_if(|(_, at)| *at + self.disk_link.backlog(*at) + block_time <= now)
        {
            let is_in_host = self.host.pool().find_by_hash(label.hash).is_some();
            if (is_in_host || self.num_host_blocks == 0) && self.disk.simulate_write(label) {
                self.disk_link.send_block(queued_at);
            }
        }
    }

    /// Copies a prefix from the device to host memory for a peer, and returns when that ends.
    pub(crate) fn flush(&mut self, prefix: &Prefix, now: Duration) -> Duration {
        let missing = self.host.count_cached(&prefix.hashes)..prefix.hashes.len();
        self.save(prefix, now);
        missing.fold(now, |_, _| self.save_link.send_block(now))
    }

    /// Returns the tier of each leading offloaded block of `chain`, and when host memory has it. Stops
    /// at the first block that the disk cannot read by `deadline`.
    pub(crate) fn read(
        &mut self,
        chain: &[BlockHash],
        now: Duration,
        deadline: Duration,
    ) -> Vec<(Tier, Duration)> {
        self.write_to_disk(now);
        let mut read_at = now;
        let read_block = |hash: &BlockHash| {
            let tier = match self.host.pool().find_by_hash(*hash) {
                Some(_) => Tier::Host,
                None => self.disk.contains(*hash).then_some(Tier::Disk)?,
            };
            if tier == Tier::Disk {
                read_at = self.disk_link.send_block(now);
                self.disk
                    .cost_model
                    .record_read(self.disk_link.block_time(), now);
            }
            (read_at <= deadline).then_some((tier, read_at))
        };
        chain.iter().map_while(read_block).collect()
    }

    /// Copies blocks from [`Self::read`] to the device, and returns when that ends.
    pub(crate) fn load(&mut self, blocks: &[(Tier, Duration)], now: Duration) -> Duration {
        let arrivals = (blocks.iter()).map(|(_, at)| self.load_link.send_block(now).max(*at));
        arrivals.max().unwrap_or(now)
    }

    /// Drains the KV events of both tiers.
    pub(crate) fn take_events(&mut self) -> Vec<KvEvent> {
        let mut events = self.host.take_events();
        events.extend(self.disk.take_events());
        events
    }

    fn update_disk_backlog(&mut self, now: Duration) {
        let backlog = self.disk_link.backlog(now);
        let num_blocks = backlog.div_duration_f64(self.disk_link.block_time());
        self.disk.simulate_backlog(num_blocks as usize);
    }

    /// Returns the read times to report to routers.
    pub(crate) fn rates(&mut self, now: Duration) -> TierRates {
        self.update_disk_backlog(now);
        let stats = self.disk.stats(now);
        let num_disk_blocks = u32::try_from(stats.disk.max_blocks).unwrap_or(u32::MAX);
        TierRates {
            host_ms: self.load_link.block_time().as_secs_f64() * 1e3,
            disk_ms: stats.disk.block_ms,
            disk_wait_ms: stats.disk_wait_ms,
            serves_peers: self.num_host_blocks > 0,
            exclusive_blocks: u32::from(self.is_exclusive) * self.num_host_blocks,
            max_blocks: self.num_host_blocks.max(num_disk_blocks),
        }
    }
}

/// The scheduler's view of the tiers during one step.
pub(crate) struct FetchPlanner<'a> {
    pub(crate) tiers: Option<&'a mut WorkerTiers>,
    pub(crate) now: Duration,
}

impl OffloadLookup for FetchPlanner<'_> {
    fn plan_fetch(&mut self, chain: &[BlockHash]) -> Option<FetchPlan> {
        let now = self.now;
        let tiers = self.tiers.as_deref_mut()?;

        // An earlier admission of this step may have evicted the blocks.
        let first = chain.first()?;
        tiers.write_back(|hashes| hashes.contains(first), now);

        tiers.update_disk_backlog(now);
        let WorkerTiers { host, disk, .. } = tiers;
        host.plan_fetch(chain, |rest| disk.plan_fetch(rest, now))
    }
}

#[cfg(test)]
mod tests {
    use starling_kv::hash::block_hashes;

    use super::*;
    use crate::config::KvConfig;

    const NUM_BLOCKS: u32 = 4;
    const LATER: Duration = Duration::from_secs(10);

    /// Returns tiers whose host memory holds only one of the two prefixes.
    fn tiers_and_prefixes() -> (WorkerTiers, [Prefix; 2]) {
        let kv = KvConfig::default();
        let config = ReplayConfig {
            kv: KvConfig {
                host_bytes: u64::from(NUM_BLOCKS) * kv.block_bytes(),
                disk_bytes: 100 * kv.block_bytes(),
                is_exclusive: false,
                ..kv
            },
            ..ReplayConfig::default()
        };
        let seed = HashSeed(1);
        let prefix = |token| {
            let tokens = vec![token; (NUM_BLOCKS * kv.block_size) as usize];
            Prefix {
                hashes: block_hashes(seed, &tokens, kv.block_size as usize).into(),
                tokens: tokens.into(),
            }
        };
        (WorkerTiers::new(&config, seed).unwrap(), [1, 2].map(prefix))
    }

    #[test]
    fn disk_read_overtakes_queued_writes() {
        let (mut tiers, [first, second]) = tiers_and_prefixes();
        tiers.save(&first, Duration::ZERO);
        tiers.save(&second, LATER);

        let blocks = tiers.read(&first.hashes, LATER, Duration::MAX);

        let ends_at = LATER + NUM_BLOCKS * tiers.disk_link.block_time();
        assert_eq!(blocks.last(), Some(&(Tier::Disk, ends_at)));
    }

    #[test]
    fn prefix_is_recomputed_if_the_disk_is_busy_for_longer_than_that_takes() {
        let (mut tiers, [first, second]) = tiers_and_prefixes();
        tiers.save(&first, Duration::ZERO);
        tiers.save(&second, LATER);
        let read_time = NUM_BLOCKS * tiers.disk_link.block_time();
        let cost_model = &mut tiers.disk.cost_model;
        cost_model.record_prefill(first.tokens.len(), 10 * read_time);
        let is_fetched = |tiers: &mut WorkerTiers| {
            let mut planner = FetchPlanner {
                tiers: Some(tiers),
                now: LATER,
            };
            planner.plan_fetch(&first.hashes).is_some()
        };
        assert!(is_fetched(&mut tiers));

        for _ in 0..10 {
            tiers.read(&first.hashes, LATER, Duration::MAX);
        }

        assert!(!is_fetched(&mut tiers));
    }

    #[test]
    fn block_that_leaves_host_memory_before_its_write_is_lost() {
        let (mut tiers, prefixes) = tiers_and_prefixes();
        for prefix in &prefixes {
            tiers.save(prefix, Duration::ZERO);
        }

        tiers.write_to_disk(LATER);

        let is_on_disk = prefixes.map(|prefix| tiers.disk.contains(prefix.hashes[0]));
        assert_eq!(is_on_disk, [false, true]);
    }
}
