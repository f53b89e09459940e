//! Divides the memory of the machine or container among the tables that grow with the traffic.

use starling_gateway::Limits;
use starling_kv_connector::host_memory::memory_limit;

/// The machine's memory for each request that a gateway admits. An eighth of it is request memory.
const BYTES_PER_REQUEST: usize = 2 << 20;
/// Each request has a stream to the router. A quarter of a link's streams stay free for workers on
/// the router's node.
const MAX_REQUESTS: usize = 12_288;
/// Enough for 40,000 sessions of 100,000 tokens.
const MAX_TOKENIZATION_CACHE_BYTES: usize = 16 << 30;
/// Stored responses also take twice this much disk, and a gateway loads them all before it starts.
const MAX_RESPONSE_STORE_BYTES: usize = 2 << 30;

/// The memory of a node's machine or container.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemoryBudget {
    total_bytes: usize,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self {
            total_bytes: 8 << 30,
        }
    }
}

impl MemoryBudget {
    /// Assumes the default where the memory cannot be read.
    pub(crate) fn detect() -> Self {
        memory_limit().map_or_else(Self::default, |bytes| Self {
            total_bytes: bytes as usize,
        })
    }

    /// Returns the budget of a router's KV index.
    pub(crate) fn index_bytes(self) -> usize {
        self.total_bytes / 8
    }

    pub(crate) fn tokenization_cache_bytes(self) -> usize {
        (self.total_bytes / 16).min(MAX_TOKENIZATION_CACHE_BYTES)
    }

    /// Returns the default limits of a gateway. A small machine gets those of the library.
    pub(super) fn gateway_limits(self) -> Limits {
        let least = Limits::default();
        Limits {
            max_requests: (self.total_bytes / BYTES_PER_REQUEST)
                .clamp(least.max_requests, MAX_REQUESTS),
            request_memory: least.request_memory.max(self.total_bytes / 8),
            response_store_size: (self.total_bytes / 32)
                .clamp(least.response_store_size, MAX_RESPONSE_STORE_BYTES),
            ..least
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_limits_grow_with_the_memory() {
        let limits = |gib: usize| {
            let total_bytes = gib << 30;
            MemoryBudget { total_bytes }.gateway_limits()
        };

        assert_eq!(limits(1), Limits::default());
        assert_eq!(limits(16).max_requests, 8_192);
        assert_eq!(limits(16).request_memory, 2 << 30);
        assert_eq!(limits(16).response_store_size, 512 << 20);
        assert_eq!(limits(2_048).response_store_size, 2 << 30);
        assert_eq!(limits(1_024).max_requests, MAX_REQUESTS);
    }
}
