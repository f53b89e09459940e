//! Delivers one message to a local or remote inbox, and waits for the reply.

use std::time::Duration;

use ractor::message::SerializedMessage;
use ractor::{ActorCell, ActorRef, ActorStatus};
use ractor_cluster::NodeSessionMessage;
use starling_ids::NodeId;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use super::envelope::{CallId, Envelope, Incarnations, Outcome, decode_outcome, inbox_name};
use super::message::encode;
use super::session_table::PeerId;
use crate::error::RpcError;

/// Added to ractor's timeout, which ends a call silently, so that the message's own expires first.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(500);
/// How long a message waits for a missing inbox. The inbox may be restarting, or gossip about its
/// node's new role may have overtaken its announcement.
const INBOX_TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An encoded message on its way to an inbox.
pub(super) struct Outgoing {
    pub(super) actor: String,
    pub(super) from: NodeId,
    pub(super) incarnations: Option<Incarnations>,
    pub(super) message: Vec<u8>,
    pub(super) deadline: Instant,
}

/// A message that waits for its session. Dropping it fails the call.
pub(crate) struct PendingCall {
    pub(super) to: PeerId,
    pub(super) outgoing: Outgoing,
    pub(super) outcome_tx: oneshot::Sender<Outcome>,
}

pub(super) fn reject(call: PendingCall, error: RpcError) {
    // Fails only if the sender has stopped waiting.
    call.outcome_tx.send(Err(error)).ok();
}

/// Sends a message through the proxy that `session` keeps for each actor that its peer announces.
pub(super) async fn execute_call(session: ActorRef<NodeSessionMessage>, call: PendingCall) {
    let (node, incarnation) = &call.to;
    let prefix = inbox_name(&call.outgoing.actor, node, *incarnation);
    let find = || {
        if session.get_status() >= ActorStatus::Stopping {
            let message = format!("the session to {node} closed");
            return Err(RpcError::unavailable(message));
        }
        let proxies = session.get_children().into_iter();
        let matching = proxies.filter(|proxy| {
            let name = proxy.get_name();
            name.is_some_and(|name| name.starts_with(&prefix))
        });
        // A new instance may be announced before the old one is withdrawn.
        Ok(matching.max_by_key(|proxy| proxy.get_id().pid()))
    };

    let mut outcome_tx = call.outcome_tx;
    tokio::select! {
        // A message whose sender gave up while the session opened is never sent.
        biased;
        () = outcome_tx.closed() => {}
        outcome = call.outgoing.send(node, find) => {
            outcome_tx.send(outcome).ok();
        }
    }
}

impl Outgoing {
    /// Sends the message to the inbox of `node` that `find` returns. It is sent at most once,
    /// because an inbox that stops without answering may have acted on it. Dropping the future
    /// cancels the message.
    pub(super) async fn send(
        self,
        node: &NodeId,
        find: impl Fn() -> Result<Option<ActorCell>, RpcError>,
    ) -> Outcome {
        let actor = self.actor.as_str();
        let give_up_at = self.deadline.min(Instant::now() + INBOX_TIMEOUT);
        let inbox = loop {
            match find()?.filter(|inbox| inbox.get_status() < ActorStatus::Draining) {
                Some(inbox) => break inbox,
                None if Instant::now() >= give_up_at => return Err(no_inbox(actor, node)),
                None => sleep(POLL_INTERVAL).await,
            }
        };

        // A message that has expired while its session opened must have no effect.
        let time_left = self.deadline.saturating_duration_since(Instant::now());
        if time_left.is_zero() {
            return Err(timed_out(actor, node));
        }
        let envelope = Envelope {
            from: self.from,
            incarnations: self.incarnations,
            time_left,
        };
        let (port, reply) = oneshot::channel::<Vec<u8>>();
        let id = format!("{:016x}", rand::random::<u64>());
        let call = SerializedMessage::Call {
            variant: id.clone(),
            args: self.message,
            reply: (port, time_left.saturating_add(TIMEOUT_MARGIN)).into(),
            metadata: Some(encode(&envelope, true)?),
        };
        // A failed send drops the port, which ends the wait below.
        inbox.send_serialized(call).ok();

        let mut unanswered = CancelOnDrop {
            inbox,
            id: Some(id),
        };
        let result = timeout_at(self.deadline, reply).await;
        unanswered.id = None;

        match result {
            Ok(Ok(bytes)) => decode_outcome(&bytes),
            Ok(Err(_)) => Err(RpcError::unavailable(format!(
                "lost the `{actor}` actor of {node} before it answered"
            ))),
            Err(_) => Err(timed_out(actor, node)),
        }
    }
}

/// Notifies an inbox that the sender of a call has stopped waiting. Otherwise an abandoned change
/// could take effect minutes later, and overwrite one that its sender has made since.
struct CancelOnDrop {
    inbox: ActorCell,
    id: Option<CallId>,
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if let Some(id) = self.id.take() {
            let cancel = SerializedMessage::Cast {
                variant: id,
                args: Vec::new(),
                metadata: None,
            };
            // Fails only if the inbox or the session has stopped.
            self.inbox.send_serialized(cancel).ok();
        }
    }
}

fn no_inbox(actor: &str, node: &NodeId) -> RpcError {
    RpcError::not_found(format!("node {node} runs no `{actor}` actor")).retry_after_ms(100)
}

pub(super) fn timed_out(actor: &str, node: &NodeId) -> RpcError {
    RpcError::deadline_exceeded(format!(
        "message to the `{actor}` actor of {node} timed out"
    ))
}
