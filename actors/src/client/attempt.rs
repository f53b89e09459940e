//! One attempt at a request: the worker's response stream and the router reservation held for it.

use starling_cluster::transport::stream::{OpenedStream, StreamRx};
use starling_ids::{AttemptId, Incarnation, WorkerId};

use super::routing::{ReservationGuard, WorkerAssignment};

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
        let WorkerAssignment {
            worker,
            incarnation,
            reservation,
            ..
        } = routed;
        Self {
            rx,
            worker,
            incarnation,
            id,
            reservation: Some(reservation),
            has_first_token: false,
        }
    }
}
