//! The router shard's messages.
//!
//! The mailbox is unbounded, so senders are bounded instead. A route stream (a client's stream for
//! one routing attempt) holds a semaphore permit from `Route` until its `Release` is handled, with
//! at most three `Progress` messages in between. A query holds a permit until it is handled. A
//! timer is rearmed only when its previous tick is handled. Each worker is the suspect of at most
//! one probe at a time.

use std::time::Duration;

use ractor::RpcReplyPort;
use serde::{Deserialize, Serialize};
use starling_cluster::control::{EncodedReply, LARGE_MESSAGE_BYTES, RemoteMessage, Reply};
use starling_cluster::transport::stream::{Acceptor, RpcError};
use starling_ids::RequestId;
use starling_kv::index::Overlap;
use starling_protocol::decision::{DecisionRecord, RequestOutcome};
use starling_protocol::health::{Fingerprint, QuarantineEntry, WorkerStats};
use starling_protocol::routing::RequestProgress;
use tokio::sync::OwnedSemaphorePermit;

use super::route_spans::RouteSpans;
use crate::router::core::{RouteId, RouteInput};
use crate::router::stats::traffic::TrafficSnapshot;
use crate::router::workers::outliers::{Probe, ProbeOutcome};

pub(crate) enum ShardMsg {
    /// Routes, queues or rejects a request. The sender has already looked up `overlaps` in the
    /// prefix index.
    Route {
        input: Box<RouteInput>,
        overlaps: Vec<Overlap>,
        stream: PendingStream,
    },
    /// Records that a worker admitted, prefilled or failed a request.
    Progress(RouteId, RequestProgress),
    /// Frees the reservation or queue entry of a closed stream. `outcome` is set if the request
    /// completed.
    Release {
        id: RouteId,
        outcome: Option<RequestOutcome>,
        _permit: OwnedSemaphorePermit,
    },
    /// Records the outcomes of a probe on the suspect and on the peer.
    Probed(Box<Probe>, [ProbeOutcome; 2]),
    /// Timer, armed only while requests are queued: expires and dispatches them, and sends
    /// keepalives.
    TickQueues,
    /// Timer: probes outliers, preempts requests and migrates them off overloaded workers.
    Tick,
    /// Timer: advertises whether the shard is ready to route, and into how many partitions it wants
    /// each model's traffic split.
    UpdateOwnership,
    /// Reads routing state, or clears the quarantine.
    Query(
        ShardQuery,
        RpcReplyPort<Result<EncodedReply, RpcError>>,
        OwnedSemaphorePermit,
    ),
    /// Requests migration of every running request.
    #[cfg(test)]
    MigrateAll,
}

impl ractor::Message for ShardMsg {}

/// What the planner and the admin API ask a router shard, on any node.
#[derive(Debug, Serialize, Deserialize)]
pub enum ShardQuery {
    /// Returns the decision records of a request.
    Explain(RequestId, Reply<Vec<DecisionRecord>>),
    /// Returns the traffic counters used for autoscaling.
    Traffic(Reply<TrafficSnapshot>),
    /// Returns the shard's view of each worker.
    WorkerStats(Reply<Vec<WorkerStats>>),
    /// Returns the quarantined requests and the confined tenants.
    Quarantine(Reply<Vec<QuarantineEntry>>),
    /// Ends the quarantine of one fingerprint or of all, and returns the entries.
    ClearQuarantine(Option<Fingerprint>, Reply<Vec<QuarantineEntry>>),
}

impl RemoteMessage for ShardQuery {
    const ACTOR: &'static str = "router";
    // The traffic counters hold three histograms for each of hundreds of models.
    const MAX_BYTES: usize = LARGE_MESSAGE_BYTES;
}

/// A route stream that has not been accepted yet. Dropping it rejects the stream.
pub(crate) struct PendingStream {
    pub(super) acceptor: Acceptor,
    /// Time until the request's deadline.
    pub(super) time_left: Duration,
    pub(super) permit: OwnedSemaphorePermit,
    pub(super) spans: Option<Box<RouteSpans>>,
}
