//! Reference index for checking lookup results.

use std::collections::HashSet;

use super::operation_log::{Op, OperationLog};

/// A naive index with one block set per worker.
#[derive(Debug)]
pub struct Oracle {
    worker_blocks: Vec<HashSet<u32>>,
}

impl Oracle {
    /// Creates an empty index.
    pub fn new(workers: u32) -> Self {
        Self {
            worker_blocks: vec![HashSet::new(); workers as usize],
        }
    }

    /// Applies a store or removal. Ignores lookups.
    pub fn apply(&mut self, log: &OperationLog, op: &Op) {
        match op {
            Op::Find { .. } => {}
            Op::Store { worker, chain, .. } => {
                self.worker_blocks[*worker as usize].extend(&log.blocks[chain.clone()]);
            }
            Op::Remove { worker, blocks } => {
                for block in &log.blocks[blocks.clone()] {
                    self.worker_blocks[*worker as usize].remove(block);
                }
            }
        }
    }

    /// Returns `(worker, matched prefix blocks)` for each worker with a match, sorted by worker.
    pub fn scores(&self, chain: &[u32]) -> Vec<(u32, u32)> {
        let depth = |cached: &HashSet<u32>| {
            chain
                .iter()
                .take_while(|block| cached.contains(block))
                .count() as u32
        };
        let depths = self
            .worker_blocks
            .iter()
            .enumerate()
            .map(|(worker, cached)| (worker as u32, depth(cached)));
        depths.filter(|(_, depth)| *depth > 0).collect()
    }

    /// Returns the number of `(worker, block)` pairs.
    pub fn memberships(&self) -> usize {
        self.worker_blocks.iter().map(HashSet::len).sum()
    }
}
