//! Tasks that perform the gossip thread's TCP work: fallback probes, and push/pull syncs that
//! reconcile the member list with one peer.
//!
//! The SWIM driver makes progress even if a task never reports its result.

use std::time::Duration;

use bytes::Bytes;
use serde_bytes::ByteBuf;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::driver::{Peer, TcpProbeKind};
use super::gossip_thread::GossipCommand;
use super::inbox::MembershipMessage;
use super::tcp_probe::TcpProber;
use crate::control::ControlPlane;
use crate::error::RpcError;

/// Timeout per round trip. Allows for connecting and transferring a few hundred kilobytes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum round trips per sync. The member list is hashed into 64 buckets, and each round trip
/// reconciles at least one.
const MAX_ROUNDS: usize = 80;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1);

/// Probes `peer` and reports the result to the gossip thread.
pub(super) async fn run_tcp_probe(
    prober: TcpProber,
    peer: Peer,
    kind: TcpProbeKind,
    commands: mpsc::Sender<GossipCommand>,
) {
    if let Some(result) = prober(peer.clone(), kind).await {
        send_command(&commands, GossipCommand::TcpProbeDone(peer, result)).await;
    }
}

/// Syncs with `peer` and reports a failure to the gossip thread.
pub(super) async fn run_push_pull(
    control: ControlPlane,
    peer: Peer,
    commands: mpsc::Sender<GossipCommand>,
) {
    let node = peer.node.clone();
    if let Err(error) = push_pull_rounds(control, peer, &commands).await {
        tracing::debug!(peer = %node, %error, "push/pull sync failed; will retry");
        send_command(&commands, GossipCommand::PushPullFailed).await;
    }
}

async fn push_pull_rounds(
    control: ControlPlane,
    peer: Peer,
    commands: &mpsc::Sender<GossipCommand>,
) -> Result<(), RpcError> {
    let mut request = Some(call_thread(commands, GossipCommand::StartPushPull).await?);
    for _ in 0..MAX_ROUNDS {
        let Some(body) = request else { return Ok(()) };
        let message = |reply| MembershipMessage::PushPull(peer.address, ByteBuf::from(body), reply);
        let response = control.call(&peer.node, message, REQUEST_TIMEOUT).await?;
        let response = Bytes::from(response.into_vec());
        let command = |reply_tx| GossipCommand::PushPullResponse(response, reply_tx);
        request = call_thread(commands, command).await?;
    }
    Err(RpcError::internal(
        "push/pull sync exceeded the round limit",
    ))
}

/// Serves one round of a peer's sync.
pub(super) async fn serve_push_pull(
    commands: mpsc::Sender<GossipCommand>,
    request: Bytes,
) -> Result<Bytes, RpcError> {
    let command = |reply_tx| GossipCommand::ServePushPull(request, reply_tx);
    let reply = call_thread(&commands, command).await?;
    let reply = reply.ok_or_else(|| RpcError::invalid("malformed push/pull request"))?;
    Ok(reply.into())
}

async fn call_thread<T>(
    commands: &mpsc::Sender<GossipCommand>,
    command: impl FnOnce(oneshot::Sender<T>) -> GossipCommand,
) -> Result<T, RpcError> {
    let (reply_tx, reply_rx) = oneshot::channel();
    let sent = commands.send_timeout(command(reply_tx), COMMAND_TIMEOUT);
    if sent.await.is_ok()
        && let Ok(Ok(reply)) = timeout(COMMAND_TIMEOUT, reply_rx).await
    {
        return Ok(reply);
    }
    Err(RpcError::unavailable("gossip thread is not responding"))
}

async fn send_command(commands: &mpsc::Sender<GossipCommand>, command: GossipCommand) {
    let sent = commands.send_timeout(command, COMMAND_TIMEOUT).await;
    if sent.is_err() {
        tracing::debug!("gossip command queue is full or closed");
    }
}
