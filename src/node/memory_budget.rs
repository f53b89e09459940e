//! Divides the memory of the machine or container among the tables that grow with the fleet.

use starling_backend_remote::memory_limit;

/// Assumed where the memory cannot be read.
const DEFAULT_MEMORY_BYTES: u64 = 8 << 30;

/// Returns the budget of a router's KV index.
pub(super) fn index_bytes() -> usize {
    share(8)
}

fn share(divisor: u64) -> usize {
    (memory_limit().unwrap_or(DEFAULT_MEMORY_BYTES) / divisor) as usize
}
