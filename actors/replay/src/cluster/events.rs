//! Simulation events. Requests, workers, routers and gateways are identified by index.

use starling_kv::events::KvEvent;
use starling_kv::offload::{FetchId, TierInventory};
use starling_kv::pool::BlockId;
use starling_protocol::disagg::KvSource;
use starling_protocol::load::LoadReport;

#[derive(Debug)]
pub(super) enum Event {
    Arrive(usize),
    /// The gateway sends a route request to the router at index `attempt` of its preference order.
    SendRouteRequest {
        request: usize,
        attempt: usize,
    },
    RouteRequestReceived {
        request: usize,
        router: usize,
        attempt: usize,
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
    KillActiveRouter,
    /// A gateway learns of a router failure.
    RouterDown {
        gateway: usize,
        router: usize,
    },
    /// The successor of a failed router starts rebuilding the KV index.
    StartFailover {
        router: usize,
    },
    SnapshotRequested {
        worker: usize,
    },
    SnapshotReceived {
        worker: usize,
        tiers: Vec<TierInventory>,
    },
}

/// An operation that a worker applies between steps.
#[derive(Debug)]
pub(super) enum Command {
    /// This many blocks have been read from the worker's offload tiers.
    CompleteFetch(FetchId, usize),
    OpenTransfer(usize, KvSource),
    PinPrefix(usize),
    OnboardPrefix(usize),
    SubmitPrefill(usize),
    ImportBlocks(usize),
    ReleaseBlocks(Vec<BlockId>),
}
