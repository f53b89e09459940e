//! Which positions of a prompt the index samples.

use std::iter::successors;

/// The number of significant bits in the depths of the sampled blocks.
///
/// Like floating-point numbers, the samples are dense near zero and spread out from there. At full
/// precision they are the first 127 blocks, and 64 blocks in each later doubling of the length. A
/// coarser precision samples a subset of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Precision(pub(super) u8);

impl Precision {
    /// What workers publish: 481 of the 6,250 blocks of a prompt with 100,000 tokens.
    pub const FULL: Self = Self(7);
    /// Only powers of two.
    pub const LOWEST: Self = Self(1);
    /// The lowest precision at which the checkpoints of hybrid models are kept.
    pub const CHECKPOINTS: Self = Self(5);

    /// Returns the lowest precision that samples `depth`. It may exceed [`Self::FULL`].
    pub(super) fn needed_for(depth: u32) -> Self {
        let depth = depth.max(1);
        Self((u32::BITS - depth.leading_zeros() - depth.trailing_zeros()) as u8)
    }

    /// Returns an upper bound on the share of a cached prefix that a lookup misses.
    pub fn max_error(self) -> f64 {
        1.0 / f64::from(1 << (self.0 - 1))
    }

    /// Returns the longest sampled length that is at most `blocks`.
    pub fn round_down(self, blocks: u32) -> u32 {
        blocks & !(self.stride(blocks) - 1)
    }

    /// Returns the longest prefix that a lookup cannot tell from one of `blocks`.
    pub fn round_up(self, blocks: u32) -> u32 {
        blocks | (self.stride(blocks) - 1)
    }

    /// Returns the mean length of the prefixes for which a lookup gives `blocks`. A length between
    /// two samples ends at a checkpoint, and is exact.
    pub fn unround(self, blocks: u32) -> u32 {
        match self.round_down(blocks) == blocks {
            true => blocks.midpoint(self.round_up(blocks)),
            false => blocks,
        }
    }

    /// Iterates over the sampled depths from 1 to `blocks`.
    pub fn depths(self, blocks: usize) -> impl Iterator<Item = u32> {
        let depths = successors(Some(1u32), move |depth| {
            depth.checked_add(self.stride(*depth))
        });
        depths.take_while(move |depth| *depth as usize <= blocks)
    }

    /// Returns the distance between the samples around `depth`.
    fn stride(self, depth: u32) -> u32 {
        1 << (u32::BITS - depth.leading_zeros()).saturating_sub(self.0.into())
    }
}
