//! One attempt at a request: the worker's response stream and the router reservation held for it.

use starling_cluster::transport::stream::OpenedStream;
use starling_cluster::transport::stream::StreamRx;
use starling_ids::AttemptId;
use starling_ids::Incarnation;
use starling_ids::WorkerId;
use super::routing::ReservationGuard;
use super::routing::WorkerAssignment;

pub(super) struct Attempt {
    pub(super) rx: StreamRx,
    pub(super) worker: WorkerId,
    pub(super) incarnation: Incarnation,
    pub(super) id: AttemptId,
    pub(super) reservation: Option<ReservationGuard>,
    pub(super) has_first_token: bool,
}

impl Attempt {
    pub(super) fn new(opened: OpenedStream, routed: WorkerAssignment, id: AttemptId) -> Self {
        let OpenedStream { tx, rx, .. } = opened;
        // The request was in the first body; nothing more is sent.
        tx.end();
        let WorkerAssignment { worker, incarnation, reservation, .. } = routed;
        Self { rx, worker, incarnation, id, reservation: Some(reservation), has_first_token: false }
    }
}
