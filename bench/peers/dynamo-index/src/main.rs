//! Runs the prefix index benchmark on Dynamo's `ThreadPoolIndexer<ConcurrentRadixTreeCompressed>`.

#[path = "../../../micro/src/prefix_index/command.rs"]
mod command;
#[path = "../../../micro/src/prefix_index/cpu.rs"]
mod cpu;
#[path = "../../../micro/src/prefix_index/heap.rs"]
mod heap;
#[path = "../../../micro/src/prefix_index/operation_log.rs"]
mod operation_log;
#[path = "../../../micro/src/prefix_index/oracle.rs"]
mod oracle;
#[path = "../../../micro/src/prefix_index/replay.rs"]
mod replay;

use command::ReplayCommand;
use dynamo_kv_router::protocols::{
    ExternalSequenceBlockHash, KvCacheEvent, KvCacheEventData, KvCacheRemoveData, KvCacheStoreData,
    KvCacheStoredBlockData,
};
use dynamo_kv_router::{
    ConcurrentRadixTreeCompressed, LocalBlockHash, RouterEvent, SyncIndexer, ThreadPoolIndexer,
};
use operation_log::{Op, OperationLog, mix};
use replay::IndexUnderTest;

#[global_allocator]
static HEAP: heap::CountingAllocator = heap::CountingAllocator;

struct DynamoIndex {
    index: ThreadPoolIndexer<ConcurrentRadixTreeCompressed>,
    runtime: tokio::runtime::Runtime,
}

fn local_hash(block: u32) -> LocalBlockHash {
    LocalBlockHash(mix(0x1111, block))
}

fn sequence_hash(block: u32) -> ExternalSequenceBlockHash {
    ExternalSequenceBlockHash(mix(0x2222, block))
}

impl IndexUnderTest for DynamoIndex {
    type Event = RouterEvent;
    type Query = Vec<LocalBlockHash>;

    fn event(&self, log: &OperationLog, op: &Op) -> RouterEvent {
        let (worker, data) = match op {
            Op::Find { .. } => (0, KvCacheEventData::Cleared),
            Op::Store {
                worker,
                parent,
                chain,
            } => {
                let block = |block: &u32| KvCacheStoredBlockData {
                    block_hash: sequence_hash(*block),
                    tokens_hash: local_hash(*block),
                    mm_extra_info: None,
                };
                let blocks = log.blocks[chain.clone()].iter().map(block).collect();
                let parent_hash = parent.map(sequence_hash);
                (
                    *worker,
                    KvCacheEventData::Stored(KvCacheStoreData {
                        parent_hash,
                        start_position: None,
                        blocks,
                    }),
                )
            }
            Op::Remove { worker, blocks } => {
                let block_hashes = log.blocks[blocks.clone()]
                    .iter()
                    .map(|block| sequence_hash(*block))
                    .collect();
                (
                    *worker,
                    KvCacheEventData::Removed(KvCacheRemoveData { block_hashes }),
                )
            }
        };

        RouterEvent::new(
            u64::from(worker),
            KvCacheEvent {
                event_id: 0,
                data,
                dp_rank: 0,
            },
        )
    }

    fn query(&self, chain: &[u32]) -> Self::Query {
        chain.iter().map(|block| local_hash(*block)).collect()
    }

    fn find(&mut self, query: &Self::Query) -> usize {
        self.index.backend().find_matches(query, false).scores.len()
    }

    fn scores(&mut self, query: &Self::Query) -> Vec<(u32, u32)> {
        let found = self.index.backend().find_matches(query, false);
        let mut scores: Vec<_> = found
            .scores
            .iter()
            .map(|(worker, depth)| (worker.worker_id as u32, *depth))
            .filter(|(_, d)| *d > 0)
            .collect();
        scores.sort_unstable();
        scores
    }

    fn enqueue(&mut self, event: RouterEvent) {
        self.index
            .enqueue_event(event)
            .expect("writer thread exited");
    }

    fn drain(&mut self) {
        self.runtime
            .block_on(self.index.flush_and_wait())
            .expect("writer thread exited");
    }
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let command = ReplayCommand::parse(&arguments).unwrap_or_else(|error| panic!("{error}"));
    let make_index = || DynamoIndex {
        index: ThreadPoolIndexer::new(ConcurrentRadixTreeCompressed::new(), command.threads, 16),
        runtime: tokio::runtime::Builder::new_current_thread()
            .build()
            .expect("runtime"),
    };
    println!(
        "{}",
        command
            .run(make_index)
            .unwrap_or_else(|error| panic!("{error}"))
    );
}
