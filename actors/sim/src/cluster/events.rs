//! Simulation events, ordered by time and then by insertion order for determinism.

use std::cmp::Ordering;
use std::time::Duration;

use starling_ids::BlockHash;
use starling_kv::events::KvEvent;
use starling_protocol::load::LoadReport;

#[derive(Debug)]
pub(super) enum Event {
    Arrive(usize),
    /// The gateway queries the router at index `attempt` of its ranking.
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
    WorkerUpdate {
        worker: usize,
        events: Vec<KvEvent>,
        report: Option<Box<LoadReport>>,
    },
    Admitted {
        request: usize,
        number: u64,
    },
    Prefilled(usize),
    Completed(usize),
    KillOwner,
    /// A gateway learns of a router failure.
    RouterDown {
        gateway: usize,
        router: usize,
    },
    /// The next-ranked router starts rebuilding the index.
    StartFailover {
        router: usize,
    },
    SnapshotRequested {
        worker: usize,
    },
    SnapshotReceived {
        worker: usize,
        blocks: Vec<(Option<BlockHash>, BlockHash)>,
    },
}

#[derive(Debug)]
pub(super) struct ScheduledEvent {
    pub(super) at: Duration,
    pub(super) seq: u64,
    pub(super) event: Event,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        self.seq == other.seq
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.at, self.seq).cmp(&(other.at, other.seq))
    }
}
