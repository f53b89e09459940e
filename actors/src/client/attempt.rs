//! One attempt at a request: the worker's response stream and the router reservation held for it.

use starling_cluster::transport::stream::Opened;
use starling_cluster::transport::stream::StreamRx;
use starling_ids::AttemptId;
use starling_ids::Incarnation;
use starling_ids::WorkerId;
use super::routing::Hold;
use super::routing::Routed;

/// The part of the way that one worker goes.
pub(super) struct Leg {
    pub(super) rx: StreamRx,
    pub(super) worker: WorkerId,
    pub(super) incarnation: Incarnation,
    /// Which attempt of the request it is.
    pub(super) attempt: AttemptId,
    pub(super) hold: Option<Hold>,
    /// Its first token came.
    pub(super) spoke: bool,
}

impl Leg {
    pub(super) fn new(opened: Opened, routed: Routed, attempt: AttemptId) -> Self {
        let Opened { tx, rx, .. } = opened;
        // The request was in the first body; nothing more is sent.
        tx.end();
        let Routed { worker, incarnation, hold, .. } = routed;
        Self { rx, worker, incarnation, attempt, hold: Some(hold), spoke: false }
    }
}
