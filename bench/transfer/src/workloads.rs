//! Workloads, page sampling and output format shared by the transfer benchmarks.

use std::time::Duration;

use serde_json::json;

/// Region size per peer, chosen to exceed the CPU caches.
pub(crate) const REGION_BYTES: usize = 256 << 20;

/// The shape of a transfer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(crate) page_bytes: usize,
    /// Pages per transfer.
    pub(crate) pages: usize,
    /// Transfers measured in one run.
    pub(crate) repeats: usize,
}

pub(crate) const WORKLOADS: [Workload; 4] = [
    Workload {
        name: "pages",
        page_bytes: 16 << 10,
        pages: 2_000,
        repeats: 9,
    },
    Workload {
        name: "64k",
        page_bytes: 64 << 10,
        pages: 1,
        repeats: 200,
    },
    Workload {
        name: "1m",
        page_bytes: 1 << 20,
        pages: 1,
        repeats: 50,
    },
    Workload {
        name: "64m",
        page_bytes: 64 << 20,
        pages: 1,
        repeats: 7,
    },
];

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

/// Formats a measurement as one JSON line, with durations in milliseconds.
pub(crate) fn format_result(
    transport: &str,
    direction: &str,
    workload: Workload,
    durations: &[Duration],
) -> String {
    let ms: Vec<f64> = durations
        .iter()
        .map(|duration| duration.as_secs_f64() * 1e3)
        .collect();
    let bytes = workload.page_bytes * workload.pages;
    json!({"transport": transport, "direction": direction, "load": workload.name, "bytes": bytes, "ms": ms}).to_string()
}
