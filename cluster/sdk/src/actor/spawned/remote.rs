//! Handles and spawn options for remote actors.
//!
//! Spawning and stopping are messages to the node's spawner. Requests use streams to the actor's
//! endpoint and are rejected once its node has restarted.

use std::sync::Arc;
use std::time::Duration;

use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::Restart;
use starling_cluster::transport::stream::RpcError;
use starling_ids::{Incarnation, NodeId};

use super::monitor::Monitor;
use super::outbox::{Outbox, SendError};
use super::protocol::{STREAM_MARKER, SpawnerMessage, actor_endpoint};
use crate::actor::definition::Actor;
use crate::call::codec::encode;
use crate::client::Client;
use crate::client::balancer::LoadBalancer;
use crate::client::response_stream::ResponseStream;
use crate::discovery::instances::{InstanceId, node_incarnation};
use crate::error::CallError;

const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Whether a remotely spawned actor stops with its owner.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Lifetime {
    /// The actor stops when its owner exits or restarts, or when the owner's node is declared down,
    /// including during a network partition. A dropped connection alone has no effect. Until then,
    /// the restart policy applies.
    ///
    /// The owner is the spawning actor, or the spawning node if the call is made outside an actor.
    #[default]
    Linked,
    /// The actor runs until it is stopped or its own node shuts down.
    Detached,
}

/// Options for [`crate::Mesh::spawn_on_with`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpawnOptions {
    /// The actor's name on the target node. Defaults to the factory name plus a random suffix.
    pub name: Option<String>,
    /// Restart policy. Defaults to [`Restart::Permanent`].
    pub restart: Restart,
    /// Defaults to [`Lifetime::Linked`].
    pub lifetime: Lifetime,
    /// Time allowed for the spawn, including retries. Defaults to 10 s.
    pub timeout: Duration,
}

impl Default for SpawnOptions {
    fn default() -> Self {
        Self {
            name: None,
            restart: Restart::Permanent,
            lifetime: Lifetime::Linked,
            timeout: Duration::from_secs(10),
        }
    }
}

/// A handle to an actor on any node, valid until that node restarts. Cheap to clone. Dropping it
/// does not stop the actor.
#[derive(derive_more::Debug)]
#[debug("RemoteActor({name}@{})", id.node)]
pub struct RemoteActor<A: Actor> {
    mesh: Mesh,
    name: String,
    id: InstanceId,
    client: Client<A::Request, A::Reply>,
    outbox: Arc<Outbox>,
}

impl<A: Actor> Clone for RemoteActor<A> {
    fn clone(&self) -> Self {
        Self {
            mesh: self.mesh.clone(),
            name: self.name.clone(),
            id: self.id.clone(),
            client: self.client.clone(),
            outbox: self.outbox.clone(),
        }
    }
}

impl<A: Actor> RemoteActor<A> {
    pub(crate) fn new(
        mesh: &Mesh,
        node: &NodeId,
        incarnation: Incarnation,
        name: String,
    ) -> Result<Self, starling_ids::NameError> {
        let endpoint = actor_endpoint(&name)?;
        let id = InstanceId {
            endpoint: endpoint.clone(),
            node: node.clone(),
            incarnation,
        };
        Ok(Self {
            mesh: mesh.clone(),
            client: Client::new(mesh, endpoint, LoadBalancer::new()).direct(&id),
            outbox: Outbox::new(id.clone(), name.clone()),
            name,
            id,
        })
    }

    /// Returns the actor's name, which is unique on its node.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the node that hosts the actor.
    pub fn node(&self) -> &NodeId {
        &self.id.node
    }

    /// Sends a request and waits up to 30 s for the reply.
    pub async fn call(&self, request: &A::Request) -> Result<A::Reply, CallError> {
        self.client.unary(request).await
    }

    /// Sends a request and streams the replies that the handler
    /// [emits](crate::ActorContext::emit), for up to 30 s.
    pub async fn stream(
        &self,
        request: &A::Request,
    ) -> Result<ResponseStream<A::Reply>, CallError> {
        let body = [&[STREAM_MARKER][..], &encode(request)?].concat();
        Ok(self.client.stream_raw(body.into()).await?.decode())
    }

    /// Replaces the 30 s that [`Self::call`] and [`Self::stream`] allow.
    #[must_use]
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.client = self.client.deadline(timeout).idle_timeout(timeout);
        self
    }

    /// Queues a message without waiting for a reply, like OTP's `cast`.
    ///
    /// Messages sent through one handle and its clones arrive in order and at most once: they can
    /// be lost if the connection, the actor or its node fails. A message that arrives during a
    /// restart waits for the restart to finish.
    ///
    /// # Errors
    /// Returns [`SendError::Full`] if the actor cannot keep up. See [`SendError`] for the other
    /// cases.
    pub fn send(&self, request: &A::Request) -> Result<(), SendError> {
        self.outbox.push(&self.mesh, request)
    }

    /// Returns a client pinned to this actor, for example to set the tenant.
    pub fn client(&self) -> Client<A::Request, A::Reply> {
        self.client.clone()
    }

    /// Subscribes to the actor's lifecycle events, including the failure of its node.
    pub fn monitor(&self) -> Monitor {
        Monitor::new(&self.mesh, &self.id.node, self.id.incarnation, &self.name)
    }

    /// Stops the actor gracefully. Returns `false` if it was already stopped or its node has
    /// restarted.
    pub async fn stop(&self) -> Result<bool, RpcError> {
        let node = &self.id.node;
        let known_incarnation = node_incarnation(&self.mesh.snapshot(), node);
        if known_incarnation.is_some_and(|current| current > self.id.incarnation) {
            return Ok(false);
        }
        let stop = |reply| SpawnerMessage::Stop(self.name.clone(), reply);
        self.mesh.call(node, stop, STOP_TIMEOUT).await
    }
}
