//! The shapes of transfers, and the sampling of their pages.

use std::str::FromStr;

use crate::BoxError;

/// Region size per peer, chosen to exceed the CPU caches.
pub(crate) const REGION_BYTES: usize = 256 << 20;

/// The shape of a transfer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) page_bytes: usize,
    /// Pages per transfer.
    pub(crate) pages: usize,
    /// Transfers measured in one run.
    pub(crate) repeats: usize,
}

impl FromStr for Workload {
    type Err = BoxError;

    fn from_str(text: &str) -> Result<Self, BoxError> {
        let numbers: Vec<usize> = text.split(',').map(str::parse).collect::<Result<_, _>>()?;
        match numbers[..] {
            [page_bytes @ (1..), pages, repeats] if pages <= REGION_BYTES / page_bytes => {
                Ok(Self {
                    page_bytes,
                    pages,
                    repeats,
                })
            }
            _ => Err(format!("{text} is not a workload that fits in the region").into()),
        }
    }
}

/// Samples page offsets with a deterministic xorshift generator.
#[derive(Debug)]
pub(crate) struct PageSampler(u64);

impl PageSampler {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }

    fn next_below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % bound as u64) as usize
    }

    /// Samples distinct page offsets with a partial Fisher-Yates shuffle.
    fn sample_offsets(&mut self, workload: Workload) -> Vec<usize> {
        let num_pages = REGION_BYTES / workload.page_bytes;
        let mut page_indices: Vec<usize> = (0..num_pages).collect();
        for index in 0..workload.pages {
            let other = index + self.next_below(num_pages - index);
            page_indices.swap(index, other);
        }
        page_indices.truncate(workload.pages);
        page_indices
            .into_iter()
            .map(|page_index| page_index * workload.page_bytes)
            .collect()
    }

    /// Returns the `(local, remote)` offsets for one transfer.
    pub(crate) fn sample_pages(&mut self, workload: Workload) -> Vec<(usize, usize)> {
        let local = self.sample_offsets(workload);
        local
            .into_iter()
            .zip(self.sample_offsets(workload))
            .collect()
    }
}
