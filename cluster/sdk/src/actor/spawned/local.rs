//! A handle to a spawned actor on its own node.

use std::time::Duration;

use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;

use super::lifecycle::StopReason;
use super::monitor::Monitor;
use super::registry::SdkRegistry;
use crate::actor::definition::{Actor, Replies};
use crate::actor::envelope::Envelope;
use crate::actor::mailbox::MailboxSender;
use crate::call::context::current_call;

/// Timeout of [`ActorHandle::call`] where no inbound request has a deadline.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A handle to a local actor. Cheap to clone and valid across restarts. Dropping it does not stop
/// the actor.
#[derive(derive_more::Debug)]
#[debug("ActorHandle({name})")]
pub struct ActorHandle<A: Actor> {
    pub(crate) mesh: Mesh,
    pub(crate) name: String,
    pub(super) mailbox: MailboxSender<A>,
}

impl<A: Actor> Clone for ActorHandle<A> {
    fn clone(&self) -> Self {
        Self {
            mesh: self.mesh.clone(),
            name: self.name.clone(),
            mailbox: self.mailbox.clone(),
        }
    }
}

impl<A: Actor> ActorHandle<A> {
    /// Returns the actor's name, which is unique on this node.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Sends a request and waits for the reply: inside a handler until its deadline, otherwise for
    /// 60 s. A request that arrives during a restart waits for it.
    ///
    /// # Errors
    /// Returns the handler's error, or one of these kinds:
    /// - `Unavailable`: the actor has stopped.
    /// - `Internal`: the actor crashed on the request, or stopped while it was queued.
    /// - `Invalid`: the actor's running request is waiting for this one.
    /// - `Overloaded`: the mailbox is full.
    /// - `DeadlineExceeded`: the timeout or the deadline of the inbound request being handled
    ///   expired.
    pub async fn call(&self, request: A::Request) -> Result<A::Reply, RpcError> {
        call(&self.mailbox, request).await
    }

    /// Sends a message without waiting for a reply, like OTP's `cast`. `Ok` means that the message
    /// is in the mailbox.
    pub fn send(&self, request: A::Request) -> Result<(), RpcError> {
        let message = Envelope::one_way(request, current_call());
        self.mailbox.try_send(message)
    }

    /// Sends a request and returns the replies that the handler [emits](crate::ActorContext::emit).
    /// Fails like [`Self::call`], but has no timeout.
    pub fn stream(&self, request: A::Request) -> Result<Replies<A::Reply>, RpcError> {
        stream(&self.mailbox, request)
    }

    /// Subscribes to the actor's lifecycle events.
    pub fn monitor(&self) -> Monitor {
        let node = self.mesh.node();
        Monitor::new(&self.mesh, node, self.mesh.incarnation(), &self.name)
    }

    /// Stops the actor after its current request, discarding queued ones. Returns `false` if it was
    /// already stopped.
    pub async fn stop(&self) -> Result<bool, RpcError> {
        SdkRegistry::from_mesh(&self.mesh)
            .stop(&self.mesh, &self.name, StopReason::Requested)
            .await
    }
}

pub(super) async fn call<A: Actor>(
    mailbox: &MailboxSender<A>,
    request: A::Request,
) -> Result<A::Reply, RpcError> {
    let remaining = current_call().and_then(|call| call.time_left());
    let (envelope, reply) = Envelope::call(request);
    mailbox.try_send(envelope)?;
    let reply = tokio::time::timeout(remaining.unwrap_or(CALL_TIMEOUT), reply).await;
    reply.map_err(|_| RpcError::deadline_exceeded("actor call timed out"))?
}

pub(super) fn stream<A: Actor>(
    mailbox: &MailboxSender<A>,
    request: A::Request,
) -> Result<Replies<A::Reply>, RpcError> {
    let (envelope, replies) = Envelope::stream(request);
    mailbox.try_send(envelope)?;
    Ok(replies)
}
