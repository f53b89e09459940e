//! One attempt at a request: the worker's response stream and the router reservation held for it.

mod recorder;

use bytes::Bytes;
pub(super) use recorder::AttemptRecorder;
use starling_cluster::transport::stream::{StreamError, StreamRx};
use starling_ids::AttemptId;

use super::recovery::AttemptState;
use super::routing::ReservationGuard;

pub(super) struct Attempt {
    /// Dropping it cancels the request on the worker.
    pub(super) rx: Option<StreamRx>,
    pub(super) reservation: Option<ReservationGuard>,
    pub(super) id: AttemptId,
    pub(super) state: AttemptState,
    pub(super) recorder: AttemptRecorder,
    /// Prefix blocks that the router expected in the worker's cache.
    pub(super) hit_blocks: u32,
    /// Prompt tokens that the worker has cached according to its KV events.
    pub(super) predicted_cached_tokens: u32,
}

impl Attempt {
    /// Cancels the request on the worker, and waits until the router has released its reservation.
    pub(super) async fn close(&mut self) {
        self.rx = None;
        if let Some(reservation) = self.reservation.take() {
            reservation.release().await;
        }
    }
}

/// Receives the next frame of an attempt, unless it has been canceled.
pub(super) async fn recv(rx: &mut Option<StreamRx>) -> Option<Result<Bytes, StreamError>> {
    rx.as_mut()?.recv().await
}
