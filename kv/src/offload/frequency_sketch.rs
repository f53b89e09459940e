//! Count-min sketch of block access frequency, for TinyLFU admission.
//!
//! Four rows of saturating counters are halved periodically. Memory is fixed, from 4 KiB to 4 MiB.

use starling_ids::BlockHash;

pub(super) const MAX_COUNT: u8 = 15;

const ROWS: usize = 4;

#[derive(Debug, Clone)]
pub(super) struct FrequencySketch {
    rows: [Box<[u8]>; ROWS],
    mask: usize,
    /// Increments since the last halving.
    samples: usize,
}

impl FrequencySketch {
    /// Creates a sketch sized for a cache of `blocks` blocks.
    pub(super) fn new(blocks: usize) -> Self {
        let width = blocks
            .saturating_mul(4)
            .clamp(1 << 10, 1 << 20)
            .next_power_of_two();
        Self {
            rows: std::array::from_fn(|_| vec![0; width].into()),
            mask: width - 1,
            samples: 0,
        }
    }

    pub(super) fn increment(&mut self, hash: BlockHash) {
        for (row, index) in self.rows.iter_mut().zip(counter_indices(hash, self.mask)) {
            row[index] = row[index].saturating_add(1).min(MAX_COUNT);
        }
        self.samples += 1;
        // Age the counters so that past popularity decays.
        if self.samples > 8 * (self.mask + 1) {
            self.samples = 0;
            self.rows
                .iter_mut()
                .flat_map(|row| row.iter_mut())
                .for_each(|count| *count /= 2);
        }
    }

    /// Estimates how often a block was accessed recently. Returns at least 1, because the request
    /// that computed the block counts as an access.
    pub(super) fn estimate(&self, hash: BlockHash) -> u8 {
        let counts = self
            .rows
            .iter()
            .zip(counter_indices(hash, self.mask))
            .map(|(row, index)| row[index]);
        counts.min().unwrap_or(0).max(1)
    }
}

/// Block hashes are uniform, so each row uses 32 bits of the hash directly.
fn counter_indices(hash: BlockHash, mask: usize) -> [usize; ROWS] {
    std::array::from_fn(|row| (hash.0 >> (32 * row)) as u32 as usize & mask)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(n: u64) -> BlockHash {
        BlockHash(u128::from(n.wrapping_mul(0x9e37_79b9_7f4a_7c15)) * 0x1_0000_0001_0000_0001)
    }

    #[test]
    fn frequent_block_has_higher_estimate() {
        let mut sketch = FrequencySketch::new(100);
        for n in 0..500 {
            sketch.increment(block(n));
        }
        (0..6).for_each(|_| sketch.increment(block(7)));
        assert!(sketch.estimate(block(7)) >= 6);
        assert_eq!(sketch.estimate(block(100_000)), 1);
    }

    #[test]
    fn counts_decay() {
        let mut sketch = FrequencySketch::new(1);
        (0..20).for_each(|_| sketch.increment(block(7)));
        assert_eq!(sketch.estimate(block(7)), MAX_COUNT);
        (0..4 * 8 * 1_024 + 4).for_each(|_| sketch.increment(block(9)));
        assert_eq!(sketch.estimate(block(7)), 1);
    }
}
