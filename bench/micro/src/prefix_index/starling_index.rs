//! Adapts Starling's prefix index to the replay.
//!
//! Lookups run inline. Events are sharded by worker across writer threads. These also keep the
//! workers' summaries, so the benchmark includes work that a cluster does on its workers.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use starling_ids::{BlockHash, NodeId, WorkerId};
use starling_kv::events::KvEvent;
use starling_kv::hash::tag::with_depth;
use starling_kv::index::{CacheOwner, CacheSummary, Precision, PrefixIndex};

use super::operation_log::{Op, OperationLog, mix};
use super::replay::IndexUnderTest;

enum WriterTask {
    Event(u32, KvEvent),
    Flush(Sender<()>),
}

/// A [`PrefixIndex`] with its writer threads.
#[derive(Debug)]
pub struct StarlingIndex {
    index: Arc<PrefixIndex>,
    writers: Vec<Sender<WriterTask>>,
    threads: Vec<JoinHandle<()>>,
    /// The position of each block in its prompt, from 1.
    depths: HashMap<u32, u32>,
}

fn find_depths(log: &OperationLog) -> HashMap<u32, u32> {
    let mut depths = HashMap::new();
    for op in &log.ops {
        let (parent, chain) = match op {
            Op::Find { chain } => (None, chain),
            Op::Store { parent, chain, .. } => (*parent, chain),
            Op::Remove { .. } => continue,
        };
        let first = parent.map_or(1, |parent| depths[&parent] + 1);
        depths.extend(log.blocks[chain.clone()].iter().copied().zip(first..));
    }
    depths
}

impl StarlingIndex {
    /// Creates an index for the workers and blocks of `log`.
    ///
    /// # Panics
    /// Panics if the log stores a block before its parent appears.
    pub fn new(log: &OperationLog, threads: usize) -> Self {
        let index = Arc::new(PrefixIndex::new(usize::MAX));
        let node = NodeId::new("mock").expect("valid node name");
        let add_cache = |number| {
            let owner = index.add_cache(WorkerId {
                node: node.clone(),
                index: number as u16,
            });
            index.activate(owner, None);
            owner
        };
        let owners: Arc<[CacheOwner]> = (0..log.workers).map(add_cache).collect();

        let mut writers = Vec::new();
        let mut handles = Vec::new();
        for _ in 0..threads {
            let (sender, receiver) = channel();
            let index = index.clone();
            let owners = owners.clone();
            writers.push(sender);
            handles.push(std::thread::spawn(move || {
                run_writer(&index, &owners, &receiver)
            }));
        }

        Self {
            index,
            writers,
            threads: handles,
            depths: find_depths(log),
        }
    }

    fn hash(&self, block: u32) -> BlockHash {
        let bits = u128::from(mix(0x1111, block)) << 64 | u128::from(mix(0x2222, block));
        with_depth(bits, self.depths[&block])
    }
}

impl Drop for StarlingIndex {
    fn drop(&mut self) {
        self.writers.clear();
        for thread in self.threads.drain(..) {
            thread.join().expect("writer thread panicked");
        }
    }
}

fn run_writer(index: &PrefixIndex, owners: &[CacheOwner], tasks: &Receiver<WriterTask>) {
    let mut summaries = HashMap::<u32, CacheSummary>::new();
    for task in tasks {
        match task {
            WriterTask::Event(worker, event) => {
                let summary = summaries.entry(worker).or_default();
                summary.apply(&event);
                index.update(owners[worker as usize], &summary.take_updates());
            }
            WriterTask::Flush(done) => done.send(()).expect("flush receiver dropped"),
        }
    }
}

impl IndexUnderTest for StarlingIndex {
    type Event = (u32, KvEvent);
    type Query = Vec<BlockHash>;

    fn event(&self, log: &OperationLog, op: &Op) -> Self::Event {
        let hashes = |range: &std::ops::Range<usize>| {
            log.blocks[range.clone()]
                .iter()
                .map(|block| self.hash(*block))
                .collect()
        };

        match op {
            Op::Find { .. } => (0, KvEvent::Removed { blocks: Vec::new() }),
            Op::Store {
                worker,
                parent,
                chain,
            } => (
                *worker,
                KvEvent::Stored {
                    parent: parent.map(|block| self.hash(block)),
                    blocks: hashes(chain),
                },
            ),
            Op::Remove { worker, blocks } => (
                *worker,
                KvEvent::Removed {
                    blocks: hashes(blocks),
                },
            ),
        }
    }

    fn query(&self, chain: &[u32]) -> Vec<BlockHash> {
        chain.iter().map(|block| self.hash(*block)).collect()
    }

    fn find(&mut self, query: &Vec<BlockHash>) -> usize {
        self.index.overlaps(query, usize::MAX).len()
    }

    fn scores(&mut self, query: &Vec<BlockHash>) -> Vec<(u32, u32)> {
        let mut scores = Vec::new();
        for overlap in self.index.overlaps(query, usize::MAX) {
            let worker = self.index.resolve_owner(overlap.owner);
            scores.extend(worker.map(|worker| (u32::from(worker.index), overlap.total)));
        }
        scores.sort_unstable();
        scores
    }

    fn round_score(blocks: u32) -> u32 {
        Precision::FULL.round_down(blocks)
    }

    fn enqueue(&mut self, event: Self::Event) {
        let (worker, event) = event;
        let writer = worker as usize % self.writers.len();
        self.writers[writer]
            .send(WriterTask::Event(worker, event))
            .expect("writer thread exited");
    }

    fn drain(&mut self) {
        let (sender, done) = channel();
        for writer in &self.writers {
            writer
                .send(WriterTask::Flush(sender.clone()))
                .expect("writer thread exited");
        }
        self.writers
            .iter()
            .for_each(|_| done.recv().expect("writer thread exited"));
    }
}
