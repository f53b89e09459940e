//! Converts a request trace into an operation log by simulating workers with LRU block caches.
//!
//! Routing is decided at record time, so every index replays identical operations. As in a paged
//! engine, evictions precede stores and remove the tails of old prompts first.

use std::collections::{BTreeMap, HashMap};
use std::io::BufRead;

use serde::Deserialize;

use super::operation_log::{Op, OperationLog};

/// Tokens per block in the trace.
const TRACE_BLOCK_SIZE: u32 = 512;

/// Parameters of the simulated workers.
#[derive(Debug, Clone, Copy)]
pub struct RecordConfig {
    /// Number of workers.
    pub workers: u32,
    /// Cache capacity per worker in blocks, or 0 for unlimited.
    pub cache_blocks: usize,
    /// Tokens per block.
    pub block_size: u32,
}

#[derive(Debug, Deserialize)]
struct TraceRequest {
    hash_ids: Vec<u32>,
}

/// Builds a log from a trace in Mooncake format.
///
/// # Errors
/// Fails if a line cannot be read or parsed.
pub fn record(trace: impl BufRead, config: RecordConfig) -> Result<OperationLog, String> {
    let mut log = OperationLog {
        workers: config.workers,
        ..OperationLog::default()
    };
    let mut workers: Vec<MockWorker> = (0..config.workers).map(|_| MockWorker::default()).collect();
    let capacity = if config.cache_blocks == 0 {
        usize::MAX
    } else {
        config.cache_blocks
    };

    for (line_index, line) in trace.lines().enumerate() {
        let line_error =
            |error: &dyn std::fmt::Display| format!("line {}: {error}", line_index + 1);
        let line = line.map_err(|error| line_error(&error))?;
        let request: TraceRequest =
            serde_json::from_str(&line).map_err(|error| line_error(&error))?;

        let parts = TRACE_BLOCK_SIZE / config.block_size;
        let chain: Vec<u32> = request
            .hash_ids
            .iter()
            .flat_map(|id| (0..parts).map(move |part| id * parts + part))
            .collect();

        let range = log.push_blocks(chain.iter().copied());
        log.ops.push(Op::Find { chain: range });

        let worker = select_worker(&workers, &chain);
        let chain = &chain[..chain.len().min(capacity)];
        let (cached, removed) = workers[worker].serve(chain, capacity);
        let worker = worker as u32;

        if !removed.is_empty() {
            let blocks = log.push_blocks(removed);
            log.ops.push(Op::Remove { worker, blocks });
        }
        if cached < chain.len() {
            let parent = cached.checked_sub(1).map(|index| chain[index]);
            let chain = log.push_blocks(chain[cached..].iter().copied());
            log.ops.push(Op::Store {
                worker,
                parent,
                chain,
            });
        }
    }

    Ok(log)
}

/// Picks the worker with the highest prefix overlap minus a load imbalance penalty.
fn select_worker(workers: &[MockWorker], chain: &[u32]) -> usize {
    let min_computed = workers
        .iter()
        .map(|worker| worker.computed_blocks)
        .min()
        .unwrap_or(0);
    let score = |worker: &MockWorker| {
        worker.cached_blocks(chain) as i64 - ((worker.computed_blocks - min_computed) / 8) as i64
    };
    let best = workers
        .iter()
        .enumerate()
        .max_by_key(|(index, worker)| (score(worker), std::cmp::Reverse(*index)));
    best.map_or(0, |(index, _)| index)
}

/// A worker with an LRU block cache.
#[derive(Debug, Default)]
struct MockWorker {
    last_used: HashMap<u32, u64>,
    lru_order: BTreeMap<u64, u32>,
    clock: u64,
    computed_blocks: usize,
}

impl MockWorker {
    fn cached_blocks(&self, chain: &[u32]) -> usize {
        chain
            .iter()
            .take_while(|block| self.last_used.contains_key(block))
            .count()
    }

    /// Caches a prompt. Returns the number of blocks already cached, and the evicted blocks.
    fn serve(&mut self, chain: &[u32], capacity: usize) -> (usize, Vec<u32>) {
        let cached_blocks = self.cached_blocks(chain);
        // Touch the blocks in reverse, so that the tail is evicted before the head.
        for block in chain.iter().rev() {
            self.clock += 1;
            if let Some(old) = self.last_used.insert(*block, self.clock) {
                self.lru_order.remove(&old);
            }
            self.lru_order.insert(self.clock, *block);
        }
        let mut removed = Vec::new();
        while self.last_used.len() > capacity {
            let Some((_, block)) = self.lru_order.pop_first() else {
                break;
            };
            self.last_used.remove(&block);
            removed.push(block);
        }
        self.computed_blocks += chain.len() - cached_blocks;
        (cached_blocks, removed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_round_trips_and_respects_cache_capacity() {
        let trace: String = (0..60u32)
            .map(|n| {
                format!(
                    "{{\"timestamp\":0,\"hash_ids\":[0,{},{}]}}\n",
                    n % 7 + 1,
                    n % 23 + 10
                )
            })
            .collect();
        let config = RecordConfig {
            workers: 2,
            cache_blocks: 300,
            block_size: 16,
        };
        let log = record(trace.as_bytes(), config).expect("a trace");

        let mut bytes = Vec::new();
        log.write(&mut bytes).expect("written");
        assert_eq!(
            OperationLog::read(&mut bytes.as_slice()).expect("read"),
            log
        );

        let mut oracle = crate::prefix_index::oracle::Oracle::new(2);
        for op in &log.ops {
            oracle.apply(&log, op);
        }
        assert!(oracle.memberships() <= 600);
        let (queried, stored, removed) = log.totals();
        assert_eq!(queried, 60 * 96);
        assert_eq!(stored - removed, oracle.memberships());
        assert!(removed > 0);
    }
}
