//! The directory actor's inbox, its requests to peers and its timer.

use std::time::Duration;

use ractor::ActorRef;
use serde::{Deserialize, Serialize};
use starling_ids::NodeId;
use starling_metrics::Metric;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::actor::{DirectoryHandle, DirectoryMsg};
use super::protocol::{DirectoryRequest, DirectoryResponse};
use crate::control::{ControlPlane, EncodedReply, Inbox, RemoteMessage, Reply};
use crate::error::RpcError;

const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// A request from one node's directory to another's.
#[derive(Debug, Serialize, Deserialize)]
pub struct DirectoryMessage(DirectoryRequest, Reply<DirectoryResponse>);

impl RemoteMessage for DirectoryMessage {
    const ACTOR: &'static str = "directory";
    const COMPACT: bool = true;
}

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
    control: ControlPlane,
    request_id: u64,
    to: NodeId,
    request: DirectoryRequest,
    reply_to: ActorRef<DirectoryMsg>,
) {
    let kind = request.label();
    let message = |reply| DirectoryMessage(request, reply);
    let response = control.call(&to, message, RPC_TIMEOUT).await;
    let response = response
        .inspect_err(|error| tracing::debug!(%to, %error, kind, "directory request failed"));
    let message = DirectoryMsg::Response(request_id, response.ok());
    if reply_to.cast(message).is_err() {
        tracing::debug!("directory actor stopped; dropping response");
    }
}

impl Inbox for DirectoryHandle {
    type Message = DirectoryMessage;

    const MAX_IN_FLIGHT: usize = 16;

    async fn receive(
        &self,
        from: NodeId,
        message: DirectoryMessage,
    ) -> Result<EncodedReply, RpcError> {
        let DirectoryMessage(request, reply) = message;
        if !request.is_within_limits() {
            return Err(RpcError::invalid(
                "directory request exceeds the size limit",
            ));
        }
        metrics::counter!(Metric::DiscoveryRequests.name(), "kind" => request.label()).increment(1);

        let (response_tx, response_rx) = tokio::sync::oneshot::channel();
        self.handle
            .cast(DirectoryMsg::Request(from, request, response_tx))?;
        match timeout(RPC_TIMEOUT, response_rx).await {
            Ok(Ok(response)) => reply.with_compact(&response),
            _ => Err(RpcError::unavailable("directory actor did not respond")),
        }
    }
}
