//! Simulation events. Requests, workers and shards are identified by index.

use starling_kv::events::KvEvent;
use starling_kv::offload::FetchId;
use starling_kv::pool::BlockId;
use starling_protocol::disagg::KvSource;
use starling_protocol::load::LoadReport;

#[derive(Debug)]
pub(super) enum Event {
    Arrive(usize),
    /// A request reaches the shard that routes it.
    Route {
        request: usize,
        shard: usize,
    },
    TickQueues {
        shard: usize,
    },
    Submit {
        worker: usize,
        request: usize,
    },
    StepFinished {
        worker: usize,
    },
    /// A command reaches the worker at this index.
    Command(usize, Command),
    /// The last block of a pull has reached the consumer's host memory.
    Pulled(usize),
    Heartbeat {
        worker: usize,
    },
    WorkerUpdate {
        worker: usize,
        events: Vec<KvEvent>,
        report: Option<Box<LoadReport>>,
    },
    Admitted {
        request: usize,
        seq: u64,
    },
    Prefilled(usize),
    Completed(usize),
}

/// An operation that a worker applies between steps.
#[derive(Debug)]
pub(super) enum Command {
    /// This many blocks have been read from the worker's offload tiers.
    CompleteFetch(FetchId, usize),
    OpenTransfer(usize, KvSource),
    PinPrefix(usize),
    FlushPrefix(usize),
    SubmitPrefill(usize),
    ImportBlocks(usize),
    ReleaseBlocks(Vec<BlockId>),
}
