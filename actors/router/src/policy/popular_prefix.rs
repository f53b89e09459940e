//! Discounts the cost of replicating popular prefixes, such as system prompts.
//!
//! Without a discount, the first workers to cache such a prefix would attract all its traffic. A
//! new replica also serves future requests, so a block cached on `n > 2` workers is charged only
//! `2 / n` of its prefill time, and is exempt from the latency scorer's extra penalty for
//! recomputing cached blocks. Blocks on one or two workers, typically conversations, are charged in
//! full.

use super::pickers::SCAN_CHUNK_SIZE;

const MAX_FULL_COST_REPLICAS: f64 = 2.0;
/// Maximum distinct hit depths (cached prefix lengths in blocks) tracked per prompt. Other depths
/// round down to a tracked one.
const MAX_LEVELS: usize = 16;
/// Hit depths are clamped to this many blocks.
const MAX_DEPTH: u32 = 1 << 20;

/// A lookup table from hit depth to discount, rebuilt for each prompt.
#[derive(Debug, Clone, Default)]
pub(super) struct PopularPrefixDiscount {
    /// Workers per hit depth in blocks; all zero between prompts.
    counts: Vec<u32>,
    /// Bitset of the depths with a nonzero count.
    seen_depths: Vec<u64>,
    /// Bitset of the first [`MAX_LEVELS`] distinct depths.
    level_depths: Vec<u64>,
    /// Tracked depths in descending order, each with the number of workers that cache at least that
    /// much.
    levels: Vec<(u32, u32)>,
    /// The discount in blocks per hit depth. Entries from `max_depth` on are stale.
    discounts: Vec<f64>,
    /// The largest tracked depth, or 0 if there is no discount.
    max_depth: usize,
}

impl PopularPrefixDiscount {
    /// Rebuilds the table from per-worker hits. Uses a counting sort, because this is the hot path
    /// with thousands of workers.
    pub(super) fn update(&mut self, hits: &[u32], recompute_weight: f64) {
        self.count_depths(hits);
        self.build_levels();
        self.build_discounts(recompute_weight);
    }

    fn count_depths(&mut self, hits: &[u32]) {
        let mut levels_left = MAX_LEVELS;
        // Most workers have no hit, so skip all-zero chunks.
        let nonzero_chunks = hits
            .chunks(SCAN_CHUNK_SIZE)
            .filter(|chunk| chunk.iter().fold(0, |any, hit| any | hit) > 0);
        for hit in nonzero_chunks.flatten().filter(|hit| **hit > 0) {
            let depth = (*hit).min(MAX_DEPTH) as usize;
            if depth >= self.counts.len() {
                self.seen_depths.resize(depth / 64 + 1, 0);
                self.level_depths.resize(depth / 64 + 1, 0);
                self.counts.resize(self.seen_depths.len() * 64, 0);
            }
            if self.counts[depth] == 0 {
                self.seen_depths[depth / 64] |= 1 << (depth % 64);
                self.level_depths[depth / 64] |= u64::from(levels_left > 0) << (depth % 64);
                levels_left = levels_left.saturating_sub(1);
            }
            self.counts[depth] += 1;
        }
    }

    /// Accumulates replica counts from the deepest hit down, and resets the counts and bitsets.
    fn build_levels(&mut self) {
        self.levels.clear();
        let mut replicas = 0;
        let words = self.seen_depths.iter_mut().zip(&mut self.level_depths);
        for (word, (seen_depths, level_depths)) in words.enumerate().rev() {
            while *seen_depths != 0 {
                let bit = 63 - seen_depths.leading_zeros() as usize;
                replicas += std::mem::take(&mut self.counts[word * 64 + bit]);
                if *level_depths >> bit & 1 == 1 {
                    self.levels.push(((word * 64 + bit) as u32, replicas));
                }
                *seen_depths &= !(1 << bit);
            }
            *level_depths = 0;
        }
    }

    fn build_discounts(&mut self, recompute_weight: f64) {
        let mut cumulative = [0.0; MAX_LEVELS + 1];
        let mut previous_depth = 0;
        let mut sum = 0.0;
        for (index, (depth, replicas)) in self.levels.iter().rev().enumerate() {
            let replicas = f64::from(*replicas);
            let per_block = if replicas > MAX_FULL_COST_REPLICAS {
                1.0 - MAX_FULL_COST_REPLICAS / replicas + recompute_weight
            } else {
                0.0
            };
            sum += f64::from(*depth - previous_depth) * per_block;
            previous_depth = *depth;
            cumulative[index + 1] = sum;
        }
        if sum <= 0.0 {
            self.max_depth = 0;
            return;
        }
        self.max_depth = previous_depth as usize;
        if self.max_depth > self.discounts.len() {
            self.discounts.resize(self.max_depth, 0.0);
        }
        let mut start = 0;
        for (&(depth, _), cached_discount) in self.levels.iter().rev().zip(cumulative) {
            self.discounts[start..depth as usize].fill(sum - cached_discount);
            start = depth as usize;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.max_depth == 0
    }

    /// Returns the discount, in blocks of prefill, for a worker with `hit` cached blocks.
    #[inline]
    pub(super) fn discount_blocks(&self, hit: u32) -> f64 {
        self.discounts[..self.max_depth]
            .get(hit as usize)
            .copied()
            .unwrap_or(0.0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn from_hits(hits: &[u32]) -> PopularPrefixDiscount {
        let mut popular = PopularPrefixDiscount::default();
        popular.update(hits, 0.0);
        popular
    }

    #[test]
    fn popular_prefix_has_no_recompute_penalty() {
        let mut popular = PopularPrefixDiscount::default();
        popular.update(&[0, 32, 32, 32, 96], 2.0);
        assert!(
            (popular.discount_blocks(0) - 32.0 * (0.5 + 2.0)).abs() < 1e-9,
            "{popular:?}"
        );
        popular.update(&[0, 96, 32], 2.0);
        assert_eq!(
            popular.discount_blocks(0),
            0.0,
            "conversations are not discounted"
        );
    }

    #[test]
    fn no_discount_up_to_two_replicas() {
        for hits in [&[0, 0, 0][..], &[0, 40, 0], &[40, 40, 0], &[40, 8, 0]] {
            assert!(
                hits.iter()
                    .all(|hit| from_hits(hits).discount_blocks(*hit) == 0.0),
                "{hits:?}"
            );
        }
    }

    #[test]
    fn discount_scales_with_replica_count() {
        // Eight workers cache 32 blocks; one of them caches 32 more.
        let popular = from_hits(&[0, 32, 32, 32, 32, 32, 32, 32, 64]);
        assert!(
            (popular.discount_blocks(0) - 32.0 * 0.75).abs() < 1e-9,
            "{popular:?}"
        );
        assert_eq!(
            (popular.discount_blocks(32), popular.discount_blocks(64)),
            (0.0, 0.0)
        );
    }

    fn reference_levels(hits: &[u32]) -> Vec<(u32, f64)> {
        let mut levels: Vec<(u32, f64)> = Vec::new();
        for hit in hits.iter().copied().filter(|hit| *hit > 0) {
            let index = levels.partition_point(|(depth, _)| *depth < hit);
            if levels.get(index).is_some_and(|(depth, _)| *depth == hit) {
                levels[index].1 += 1.0;
            } else if levels.len() < MAX_LEVELS {
                levels.insert(index, (hit, 1.0));
            } else if let Some((_, replicas)) = index
                .checked_sub(1)
                .and_then(|shallower| levels.get_mut(shallower))
            {
                *replicas += 1.0;
            }
        }
        let replicas: Vec<f64> = (0..levels.len())
            .map(|index| levels[index..].iter().map(|(_, n)| n).sum())
            .collect();
        let mut previous_depth = 0;
        let mut cumulative = 0.0;
        for ((depth, level), replicas) in levels.iter_mut().zip(replicas) {
            cumulative += f64::from(*depth - previous_depth)
                * (1.0 - (MAX_FULL_COST_REPLICAS / replicas).min(1.0));
            previous_depth = *depth;
            *level = cumulative;
        }
        levels
    }

    proptest! {
        #[test]
        fn matches_reference_implementation(prompts in prop::collection::vec(prop::collection::vec(0u32..40, 0..60), 1..4)) {
            let mut popular = PopularPrefixDiscount::default();
            for hits in prompts {
                popular.update(&hits, 0.0);
                let levels = reference_levels(&hits);
                let total = levels.last().map_or(0.0, |(_, total)| *total);
                for hit in 0..50 {
                    let index = levels.partition_point(|(depth, _)| *depth <= hit);
                    let cached_discount = index.checked_sub(1).map_or(0.0, |index| levels[index].1);
                    prop_assert_eq!(popular.discount_blocks(hit).to_bits(), (total - cached_discount).to_bits());
                }
            }
        }
    }

    #[test]
    fn many_depths_stay_within_bounds() {
        let hits: Vec<u32> = (0..1_000).collect();
        let popular = from_hits(&hits);
        assert!(popular.levels.len() <= MAX_LEVELS);
        for (shallower, deeper) in hits.iter().zip(&hits[1..]) {
            let a = popular.discount_blocks(*shallower);
            let b = popular.discount_blocks(*deeper);
            assert!(a.is_finite() && a >= b && b >= 0.0, "{shallower} {a} {b}");
        }
    }
}
