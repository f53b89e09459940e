//! An emulated worker's cache of whole sessions, and the index updates that it publishes.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use starling_ids::BlockHash;
use starling_kv::events::KvEvent;
use starling_kv::hash::tag::with_depth;
use starling_kv::index::{CacheSummary, IndexUpdate, Precision, Tier};

use crate::prefix_index::operation_log::mix;

pub(super) const BLOCK_SIZE: u32 = 16;
/// 100,000 tokens.
pub(super) const PROMPT_BLOCKS: u32 = 6_250;
/// A system prompt that every session and worker has.
const SHARED_BLOCKS: u32 = 256;
/// The device holds a million tokens, and with host memory a worker holds 15 million.
pub(super) const DEVICE_SESSIONS: u32 = 10;
pub(super) const CACHED_SESSIONS: u32 = 150;

/// A conversation and its length.
#[derive(Debug, Clone, Copy)]
pub(super) struct Session {
    pub(super) id: u32,
    pub(super) blocks: u32,
}

impl Session {
    pub(super) fn new(id: u32) -> Self {
        Self {
            id,
            blocks: PROMPT_BLOCKS,
        }
    }

    pub(super) fn hashes(self) -> Vec<BlockHash> {
        (1..=self.blocks).map(|depth| self.hash(depth)).collect()
    }

    fn hash(self, depth: u32) -> BlockHash {
        let owner = if depth <= SHARED_BLOCKS {
            u32::MAX
        } else {
            self.id
        };
        let bits = mix(mix(0, owner), depth);
        with_depth(u128::from(mix(bits, 1)) << 64 | u128::from(bits), depth)
    }

    /// Returns the blocks at `depths` that a worker publishes.
    fn samples(self, depths: RangeInclusive<u32>) -> Vec<BlockHash> {
        let sampled = Precision::FULL.depths(self.blocks as usize);
        let sampled = sampled.filter(|depth| depths.contains(depth));
        sampled.map(|depth| self.hash(depth)).collect()
    }

    fn private_samples(self) -> Vec<BlockHash> {
        self.samples(SHARED_BLOCKS + 1..=self.blocks)
    }
}

/// The sessions of one worker, most recently used first.
#[derive(Debug, Clone)]
pub(super) struct SessionCache(VecDeque<Session>);

impl SessionCache {
    /// Fills a cache with consecutive sessions.
    pub(super) fn new(first_id: u32) -> Self {
        Self(
            (first_id..first_id + CACHED_SESSIONS)
                .map(Session::new)
                .collect(),
        )
    }

    pub(super) fn snapshot(&self) -> Vec<IndexUpdate> {
        let shared = Session::new(0).samples(1..=SHARED_BLOCKS);
        let mut updates = transition(shared, None, Some(Tier::Device));
        for (rank, session) in self.0.iter().enumerate() {
            updates.extend(transition(session.private_samples(), None, tier_at(rank)));
        }
        updates
    }

    /// Runs a turn. Returns the blocks that were cached, and the changes.
    pub(super) fn serve(&mut self, turn: Session) -> (u32, Vec<IndexUpdate>) {
        let rank = self.0.iter().position(|session| session.id == turn.id);
        let previous = rank.and_then(|rank| self.0.remove(rank));
        let cached = previous.map_or(SHARED_BLOCKS, |session| session.blocks);
        self.0.push_front(turn);

        let device = Some(Tier::Device);
        let old_tier = rank.and_then(tier_at);
        let mut updates = Vec::new();
        if old_tier != device {
            let restored = turn.samples(SHARED_BLOCKS + 1..=cached);
            let offloaded = self.0[DEVICE_SESSIONS as usize].private_samples();
            updates.extend(transition(offloaded, device, Some(Tier::Host)));
            updates.extend(transition(restored, old_tier, device));
        }
        if previous.is_none()
            && let Some(evicted) = self.0.pop_back()
        {
            updates.extend(transition(
                evicted.private_samples(),
                Some(Tier::Host),
                None,
            ));
        }

        let computed = turn.samples(cached + 1..=turn.blocks);
        updates.extend(transition(computed, None, device));
        (cached, updates)
    }
}

fn tier_at(rank: usize) -> Option<Tier> {
    let is_on_device = rank < DEVICE_SESSIONS as usize;
    Some(if is_on_device {
        Tier::Device
    } else {
        Tier::Host
    })
}

/// Returns the updates with which a real worker publishes that `blocks` have changed their tier.
/// The summary is empty between calls, because a thousand full ones would outgrow the router.
fn transition(blocks: Vec<BlockHash>, from: Option<Tier>, to: Option<Tier>) -> Vec<IndexUpdate> {
    thread_local!(static SUMMARY: std::cell::RefCell<CacheSummary> = Default::default());

    let stored = |tier| KvEvent::OffloadStored {
        tier,
        parent: None,
        blocks: blocks.clone(),
    };
    let removed = |tier| KvEvent::OffloadRemoved {
        tier,
        blocks: blocks.clone(),
    };
    SUMMARY.with_borrow_mut(|summary| {
        let mut apply = |events: [Option<KvEvent>; 2]| {
            events
                .iter()
                .flatten()
                .for_each(|event| summary.apply(event));
            summary.take_updates()
        };

        apply([from.map(stored), None]);
        let updates = apply([to.map(stored), from.map(removed)]);
        apply([to.map(removed), None]);
        updates
    })
}
