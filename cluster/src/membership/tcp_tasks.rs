//! Tasks that perform the gossip thread's TCP work: fallback probes, and push/pull syncs that
//! reconcile the member list with one peer.
//!
//! The SWIM driver makes progress even if a task never reports its result.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::driver::{Peer, TcpProbeKind};
use super::gossip_thread::GossipCommand;
use super::tcp_probe::TcpProber;
use crate::control::ControlCaller;
use crate::error::RpcError;

/// RPC operation for one push/pull round trip.
pub const OP_PUSH_PULL: &str = "membership/exchange";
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
    caller: ControlCaller,
    peer: Peer,
    commands: mpsc::Sender<GossipCommand>,
) {
    let node = peer.node.clone();
    if let Err(error) = push_pull_rounds(caller, peer, &commands).await {
        tracing::debug!(peer = %node, %error, "push/pull sync failed; will retry");
        send_command(&commands, GossipCommand::PushPullFailed).await;
    }
}

async fn push_pull_rounds(
    caller: ControlCaller,
    peer: Peer,
    commands: &mpsc::Sender<GossipCommand>,
) -> Result<(), RpcError> {
    let mut request = Some(call_thread(commands, GossipCommand::StartPushPull).await?);
    for _ in 0..MAX_ROUNDS {
        let Some(body) = request else { return Ok(()) };
        let body = with_destination(peer.address, &body);
        let reply = caller(peer.node.clone(), OP_PUSH_PULL, body, REQUEST_TIMEOUT).await?;
        let command = |reply_tx| GossipCommand::PushPullResponse(reply, reply_tx);
        request = call_thread(commands, command).await?;
    }
    Err(RpcError::internal(
        "push/pull sync exceeded the round limit",
    ))
}

/// Prefixes a request with its destination, so that a node with the same name at another address
/// rejects it.
pub(super) fn with_destination(address: SocketAddr, request: &[u8]) -> Bytes {
    let address = address.to_string();
    let mut body = Vec::with_capacity(1 + address.len() + request.len());
    // An address as text has at most 60 bytes.
    body.push(u8::try_from(address.len()).unwrap_or(u8::MAX));
    body.extend_from_slice(address.as_bytes());
    body.extend_from_slice(request);
    body.into()
}

pub(super) fn strip_destination(local_address: SocketAddr, body: &Bytes) -> Option<Bytes> {
    let (length, rest) = body.split_first()?;
    let (address, request) = rest.split_at_checked(usize::from(*length))?;
    let is_local = std::str::from_utf8(address).ok()?.parse() == Ok(local_address);
    is_local.then(|| body.slice_ref(request))
}

pub(super) fn misrouted(local_address: SocketAddr) -> RpcError {
    let message = format!("request for another node was received at {local_address}");
    RpcError::not_found(message)
}

/// Handles an [`OP_PUSH_PULL`] request.
pub(super) async fn serve_push_pull(
    commands: mpsc::Sender<GossipCommand>,
    local_address: SocketAddr,
    body: Bytes,
) -> Result<Bytes, RpcError> {
    let request =
        strip_destination(local_address, &body).ok_or_else(|| misrouted(local_address))?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_for_another_address_is_rejected() {
        let [local_address, other]: [SocketAddr; 2] =
            ["10.0.0.1:7", "[fe80::1]:7"].map(|text| text.parse().expect("address"));
        let request = Bytes::from_static(b"who is here");
        assert_eq!(
            strip_destination(local_address, &with_destination(local_address, &request)),
            Some(request.clone())
        );
        assert_eq!(
            strip_destination(other, &with_destination(other, &request)),
            Some(request.clone())
        );
        assert_eq!(
            strip_destination(local_address, &with_destination(other, &request)),
            None
        );
        for bad in [&b""[..], b"\xff10.0.0.1:7", b"\x03abc"] {
            assert_eq!(
                strip_destination(local_address, &Bytes::from_static(bad)),
                None
            );
        }
    }
}
