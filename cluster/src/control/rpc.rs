//! Executes one control-plane RPC over an established `ractor_cluster` session, within the
//! request's deadline.

use std::time::Duration;

use bytes::Bytes;
use ractor::rpc::CallResult;
use ractor::{ActorCell, ActorId, ActorRef};
use ractor_cluster::NodeSessionMessage;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use super::envelope::{ControlMsg, ControlResponse, Envelope, decode_response, encode_request};
use super::session_table::PeerId;
use crate::error::RpcError;

/// Added to ractor's call timeout so that the request's own deadline expires first. A ractor
/// timeout is indistinguishable from a lost peer.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(500);
/// Interval for polling while the peer's Control actor restarts.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An outbound request and its response channel. Dropping it fails the call.
pub(crate) struct PendingCall {
    pub(super) to: PeerId,
    pub(super) from: PeerId,
    pub(super) op: String,
    pub(super) body: Bytes,
    pub(super) deadline: Instant,
    pub(super) response_tx: oneshot::Sender<Result<Bytes, RpcError>>,
}

pub(super) fn reject(request: PendingCall, error: RpcError) {
    respond(request.response_tx, Err(error));
}

pub(super) async fn execute_call(session: ActorRef<NodeSessionMessage>, request: PendingCall) {
    let remaining = request.deadline.saturating_duration_since(Instant::now());
    let envelope = Envelope {
        to: request.to,
        from: request.from,
        op: request.op,
        deadline_ms: u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX),
        body: serde_bytes::ByteBuf::from(Vec::from(request.body)),
    };
    let call = async {
        let bytes = encode_request(&envelope)?;
        call_control_actors(&session, &bytes, remaining + TIMEOUT_MARGIN).await
    };
    let result = timeout_at(request.deadline, call)
        .await
        .unwrap_or_else(|_| {
            let message = format!("{} request to {} timed out", envelope.op, envelope.to.0);
            Err(RpcError::deadline_exceeded(message))
        });
    respond(request.response_tx, result);
}

/// Sends the request to each Control actor (RPC server) of the peer process until it reaches the
/// target node's. There are several only if that process hosts several nodes.
async fn call_control_actors(
    session: &ActorRef<NodeSessionMessage>,
    envelope: &[u8],
    timeout: Duration,
) -> Result<Bytes, RpcError> {
    let mut tried: Vec<ActorId> = Vec::new();
    loop {
        let is_remote = |cell: &ActorCell| matches!(cell.get_id(), ActorId::Remote { .. });
        let children = session.get_children().into_iter().filter(is_remote);

        let mut failed = false;
        for control in children
            .filter(|cell| !tried.contains(&cell.get_id()))
            .collect::<Vec<_>>()
        {
            tried.push(control.get_id());
            match call_actor(&ActorRef::from(control), envelope.to_vec(), timeout).await {
                Ok(ControlResponse::Success(body)) => return Ok(Bytes::from(body.into_vec())),
                Ok(ControlResponse::Error(error)) => return Err(error),
                Ok(ControlResponse::Misrouted) => {}
                // This actor may have executed the request. Try the other control actors, then fail
                // instead of waiting for a restart: a retry could execute the request twice.
                Err(_) => failed = true,
            }
        }

        if failed || session.get_status() >= ractor::ActorStatus::Stopping {
            return Err(session_lost_error());
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn call_actor(
    control: &ActorRef<ControlMsg>,
    envelope: Vec<u8>,
    timeout: Duration,
) -> Result<ControlResponse, RpcError> {
    let call = control.call(|reply| ControlMsg { envelope, reply }, Some(timeout));
    match call.await {
        Ok(CallResult::Success(bytes)) => decode_response(&bytes),
        Ok(CallResult::Timeout | CallResult::SenderError) | Err(_) => Err(session_lost_error()),
    }
}

fn session_lost_error() -> RpcError {
    RpcError::unavailable("session closed before the response arrived")
}

fn respond(reply_tx: oneshot::Sender<Result<Bytes, RpcError>>, result: Result<Bytes, RpcError>) {
    if reply_tx.send(result).is_err() {
        tracing::debug!("control response dropped: caller stopped waiting");
    }
}
