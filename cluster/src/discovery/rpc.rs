//! RPC client, RPC handler and timer of the service discovery (directory) actor.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ractor::ActorRef;
use starling_ids::NodeId;
use starling_metrics::Metric;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::actor::{DirectoryMsg, OP_DIRECTORY};
use super::protocol::{DirectoryRequest, DirectoryResponse};
use crate::control::ControlCaller;
use crate::error::RpcError;
use crate::supervision::Handle;

const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Incoming requests beyond this limit are rejected as overloaded.
pub(super) const MAX_CONCURRENT_REQUESTS: usize = 16;

/// Sends a tick whenever the deadline set by the actor expires.
pub(super) async fn run_timer(
    directory: ActorRef<DirectoryMsg>,
    mut deadline: watch::Receiver<Instant>,
) {
    loop {
        let wake_at = *deadline.borrow_and_update();
        tokio::select! {
            () = sleep_until(wake_at) => {
                if directory.cast(DirectoryMsg::Tick).is_err() || deadline.changed().await.is_err() {
                    return;
                }
            }
            changed = deadline.changed() => if changed.is_err() { return },
        }
    }
}

/// Sends a request and forwards the result to the actor.
pub(super) async fn send_request(
    caller: ControlCaller,
    request_id: u64,
    to: NodeId,
    request: DirectoryRequest,
    reply_to: ActorRef<DirectoryMsg>,
) {
    let response = async {
        let body = caller(to.clone(), OP_DIRECTORY, encode(&request)?, RPC_TIMEOUT).await?;
        decode::<DirectoryResponse>(&body)
    };
    let response = response.await.inspect_err(
        |error| tracing::debug!(%to, %error, kind = request.label(), "directory request failed"),
    );
    let message = DirectoryMsg::Response(request_id, response.ok());
    if reply_to.cast(message).is_err() {
        tracing::debug!("directory actor stopped; dropping response");
    }
}

/// Serves [`OP_DIRECTORY`].
pub(super) async fn handle_request(
    directory: Handle<DirectoryMsg>,
    permits: Arc<Semaphore>,
    from: NodeId,
    body: Bytes,
) -> Result<Bytes, RpcError> {
    let request: DirectoryRequest = decode(&body)?;
    if !request.is_within_limits() {
        return Err(RpcError::invalid(
            "directory request exceeds the size limit",
        ));
    }
    metrics::counter!(Metric::DiscoveryRequests.name(), "kind" => request.label()).increment(1);
    let _permit = permits
        .try_acquire()
        .map_err(|_| RpcError::overloaded("the directory is busy"))?;
    let (reply, response_rx) = tokio::sync::oneshot::channel();
    directory.cast(DirectoryMsg::Request(from, request, reply))?;
    match timeout(RPC_TIMEOUT, response_rx).await {
        Ok(Ok(response)) => encode(&response),
        _ => Err(RpcError::unavailable("directory actor did not respond")),
    }
}

fn encode<T: serde::Serialize>(value: &T) -> Result<Bytes, RpcError> {
    let bytes = rmp_serde::to_vec(value).map_err(|error| RpcError::internal(error.to_string()))?;
    Ok(bytes.into())
}

fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, RpcError> {
    starling_codec::decode(bytes).map_err(|error| RpcError::invalid(error.to_string()))
}
