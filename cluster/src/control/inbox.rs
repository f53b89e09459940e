//! The actor behind an [`Inbox`]. These are the only actors that `ractor_cluster` exposes to peers.
//!
//! - **Owns** one task for each unanswered message.
//! - **Messages:** the inbox's [`RemoteMessage`] type, and the cancellation of one.
//! - **Bounds:** [`Inbox::MAX_IN_FLIGHT`], [`RemoteMessage::MAX_BYTES`] and the sender's deadline.
//!   The actor never waits, so its own mailbox drains as fast as sessions fill it.
//! - **A restart** fails the unanswered messages as unavailable. `ractor_cluster` announces the new
//!   instance to all connected peers.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use starling_metrics::Metric;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::envelope::{
    CallId, Delivery, Envelope, Outcome, check_size, encode_outcome, inbox_name,
};
use super::handle::ControlPlane;
use super::message::{Inbox, RemoteMessage};
use super::send::timed_out;
use crate::error::{RpcError, RpcErrorKind};
use crate::supervision::{ChildSpec, TaskOwner, announced_child};

pub(super) fn inbox_child<I: Inbox>(control: &ControlPlane, inbox: I) -> ChildSpec {
    let name = I::Message::ACTOR;
    let (node, incarnation) = control.local_id();
    let announced_name = inbox_name(name, node, incarnation);
    let actor = InboxActor {
        control: control.clone(),
        inbox: Arc::new(inbox),
    };
    announced_child(name, "inbox", announced_name, move || (actor.clone(), ()))
}

struct InboxActor<I> {
    control: ControlPlane,
    inbox: Arc<I>,
}

impl<I> Clone for InboxActor<I> {
    fn clone(&self) -> Self {
        Self {
            control: self.control.clone(),
            inbox: self.inbox.clone(),
        }
    }
}

struct State {
    tasks: TaskOwner,
    /// Dropping a sender ends the task of its call.
    cancellers: BTreeMap<CallId, oneshot::Sender<()>>,
}

impl<I: Inbox> Actor for InboxActor<I> {
    type Msg = Delivery<I::Message>;
    type State = State;
    type Arguments = ();

    async fn pre_start(
        &self,
        _myself: ActorRef<Self::Msg>,
        (): (),
    ) -> Result<State, ActorProcessingErr> {
        Ok(State {
            tasks: TaskOwner::isolated(I::MAX_IN_FLIGHT),
            cancellers: BTreeMap::new(),
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<Self::Msg>,
        delivery: Self::Msg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let State { tasks, cancellers } = state;
        let (id, contents, responder) = match delivery {
            Delivery::Call { id, contents, port } => (id, contents, Responder(Some(port))),
            Delivery::Cancel(id) => {
                cancellers.remove(&id);
                return Ok(());
            }
        };

        let admitted = contents.and_then(|(envelope, message)| {
            self.admit(&envelope, tasks)?;
            Ok((envelope, message))
        });
        match admitted {
            Ok((envelope, message)) => {
                let (canceller, cancelled) = oneshot::channel();
                cancellers.retain(|_, canceller| !canceller.is_closed());
                cancellers.insert(id, canceller);

                let actor = self.clone();
                // Only this actor adds tasks, so the slot that `admit` found is still free.
                tasks.spawner().spawn(async move {
                    tokio::select! {
                        biased;
                        _ = cancelled => {}
                        outcome = actor.deliver(envelope, message) => responder.respond(outcome),
                    }
                });
            }
            Err(error) => responder.respond(Err(error)),
        }
        Ok(())
    }
}

impl<I: Inbox> InboxActor<I> {
    fn admit(&self, envelope: &Envelope, tasks: &TaskOwner) -> Result<(), RpcError> {
        let (node, current) = self.control.local_id();
        if let Some(incarnations) = &envelope.incarnations
            && incarnations.to != current
        {
            metrics::counter!(Metric::StaleIncarnationRejected.name(), "kind" => "control")
                .increment(1);
            let message = format!(
                "node {node} is in incarnation {current}, but the message is for {}",
                incarnations.to
            );
            return Err(RpcError::new(RpcErrorKind::StaleIncarnation, message));
        }

        if tasks.spawner().is_full() {
            let actor = I::Message::ACTOR;
            let message = format!("the `{actor}` actor of {node} is busy; retry");
            return Err(RpcError::overloaded(message).retry_after_ms(100));
        }
        Ok(())
    }

    async fn deliver(&self, envelope: Envelope, message: I::Message) -> Outcome {
        let receiving = self.inbox.receive(envelope.from.clone(), message).boxed();
        let receiving = timeout(envelope.time_left, receiving);
        let received = match &envelope.incarnations {
            Some(incarnations) => {
                let peer = (envelope.from.clone(), incarnations.from);
                self.control.touch(&peer);
                self.control.keep_session_open(&peer, receiving).await
            }
            None => receiving.await,
        };

        let (node, _) = self.control.local_id();
        let reply = received.map_err(|_| timed_out(I::Message::ACTOR, node))??;
        if envelope.incarnations.is_some() {
            check_size::<I::Message>(&reply.0, RpcErrorKind::Internal)?;
        }
        Ok(reply.0)
    }
}

/// Replies to a call even if its task panics. `ractor_cluster` does not notify a peer that a port was
/// dropped, so the sender would wait for its deadline, which can be half an hour away.
struct Responder(Option<RpcReplyPort<Vec<u8>>>);

impl Responder {
    fn respond(mut self, outcome: Outcome) {
        self.send(outcome);
    }

    fn send(&mut self, outcome: Outcome) {
        if let Some(port) = self.0.take()
            && port.send(encode_outcome(outcome)).is_err()
        {
            tracing::debug!("reply dropped: the sender has stopped waiting");
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if self.0.is_some() {
            let message = "the actor failed or stopped before it answered; see its node's log";
            self.send(Err(RpcError::unavailable(message)));
        }
    }
}
