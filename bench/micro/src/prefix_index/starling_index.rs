//! Adapts Starling's prefix index to the replay.
//!
//! Lookups run inline. Events are sharded by worker across writer threads, which exist only in this
//! benchmark.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use starling_ids::{BlockHash, Incarnation, NodeId, WorkerId};
use starling_kv::events::KvEvent;
use starling_kv::index::{IndexLimits, Overlap, PrefixIndex};

use super::operation_log::{Op, OperationLog, mix};
use super::replay::IndexUnderTest;

const INCARNATION: Incarnation = Incarnation(1);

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
    overlaps: Vec<Overlap>,
}

fn hash(block: u32) -> BlockHash {
    BlockHash(u128::from(mix(0x1111, block)) << 64 | u128::from(mix(0x2222, block)))
}

impl StarlingIndex {
    /// Creates an index with one shard per writer thread.
    ///
    /// # Panics
    /// Panics if `workers` exceeds the index's limit.
    pub fn new(workers: u32, threads: usize) -> Self {
        let limits = IndexLimits {
            max_entries: usize::MAX / 2,
            shards: threads,
        };
        let index = Arc::new(PrefixIndex::new(limits));

        let node = NodeId::new("mock").expect("valid node name");
        let worker_ids: Vec<WorkerId> = (0..workers)
            .map(|index| WorkerId {
                node: node.clone(),
                index: index as u16,
            })
            .collect();
        for worker_id in &worker_ids {
            index
                .add_worker(worker_id.clone(), INCARNATION)
                .expect("worker count within the index limit");
        }
        let worker_ids = Arc::new(worker_ids);

        let mut writers = Vec::new();
        let mut handles = Vec::new();
        for _ in 0..threads {
            let (sender, receiver) = channel();
            let index = index.clone();
            let worker_ids = worker_ids.clone();
            writers.push(sender);
            handles.push(std::thread::spawn(move || {
                run_writer(&index, &worker_ids, &receiver)
            }));
        }

        Self {
            index,
            writers,
            threads: handles,
            overlaps: Vec::new(),
        }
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

fn run_writer(index: &PrefixIndex, worker_ids: &[WorkerId], tasks: &Receiver<WriterTask>) {
    for task in tasks {
        match task {
            WriterTask::Event(worker, event) => {
                index
                    .apply(&worker_ids[worker as usize], INCARNATION, &event)
                    .expect("worker is registered");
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
                .map(|block| hash(*block))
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
                    parent: parent.map(hash),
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
        chain.iter().map(|block| hash(*block)).collect()
    }

    fn find(&mut self, query: &Vec<BlockHash>) -> usize {
        self.index.overlaps(query, &mut self.overlaps);
        self.overlaps.len()
    }

    fn scores(&mut self, query: &Vec<BlockHash>) -> Vec<(u32, u32)> {
        let found = self.index.matches(query, usize::MAX);
        let mut scores: Vec<(u32, u32)> = found
            .iter()
            .map(|found| (u32::from(found.worker.index), found.depth as u32))
            .collect();
        scores.sort_unstable();
        scores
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
