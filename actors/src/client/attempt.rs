//! One attempt at a request: the worker's response stream and the router reservation held for it.

use bytes::Bytes;
use starling_cluster::transport::stream::{StreamError, StreamRx};
use starling_ids::{AttemptId, Incarnation, WorkerId};

use super::routing::ReservationGuard;

pub(super) struct Attempt {
    /// Dropping it cancels the request on the worker.
    pub(super) rx: Option<StreamRx>,
    pub(super) worker: WorkerId,
    pub(super) incarnation: Incarnation,
    pub(super) id: AttemptId,
    /// The worker that supplies the prompt's KV blocks.
    pub(super) source: Option<WorkerId>,
    /// Prefix blocks that the router expected in the worker's cache.
    pub(super) hit_blocks: u32,
    /// Prompt tokens that the worker has cached according to its KV events.
    pub(super) predicted_cached_tokens: u32,
    pub(super) reservation: Option<ReservationGuard>,
    pub(super) has_first_token: bool,
    /// Whether the attempt continues earlier output.
    pub(super) is_resumed: bool,
}

/// Receives the next frame of an attempt, unless it has been canceled.
pub(super) async fn recv(rx: &mut Option<StreamRx>) -> Option<Result<Bytes, StreamError>> {
    rx.as_mut()?.recv().await
}
