//! Actors on other nodes: start them by a factory's name, ask and tell them, follow them, stop them.
//!
//! Called by programs. Starting and stopping are control operations; requests are streams to the actor's own
//! endpoint, in the incarnation that it was started in. Bounds: a deadline on each; one outbox a handle.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::Incarnation;
use starling_ids::NodeId;

use crate::actor::local::Actor;
use crate::client::Client;
use crate::codec::decode_request;
use crate::codec::encode_reply;
use crate::error::CallError;
use crate::discovery::instances::InstanceId;
use crate::actor::monitor::Monitor;
use super::protocol::OP_STOP;
use super::protocol::endpoint_of;
use crate::actor::outbox::Outbox;
use crate::actor::outbox::TellError;
use crate::client::balancer::Shared;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::Restart;
use starling_cluster::transport::stream::Fault;

/// With whom an actor that was started from elsewhere ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Lifetime {
    /// With its owner: the actor in whose code it was started, in that life of it, or else the program's node. It is
    /// stopped when the owner ends or its node is declared down, also by a split of the network; a broken link alone
    /// does nothing. Until then its restart policy holds.
    #[default]
    Linked,
    /// With nobody: until it is stopped, or its own node ends.
    Detached,
}

/// How an actor is started on another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpawnOptions {
    /// Its name there; the factory's name and a random number unless set.
    pub name: Option<String>,
    /// When its supervisor there starts it again.
    pub restart: Restart,
    /// With whom it ends.
    pub lifetime: Lifetime,
    /// Longest wait for the other node.
    pub limit: Duration,
}

impl Default for SpawnOptions {
    fn default() -> Self {
        let limit = Duration::from_secs(10);
        Self { name: None, restart: Restart::Permanent, lifetime: Lifetime::Linked, limit }
    }
}

/// An actor on some node, in one life of that node. Cheap to clone. Dropping it stops nothing.
pub struct RemoteActor<A: Actor> {
    mesh: Mesh,
    name: String,
    id: InstanceId,
    client: Client<A::Request, A::Reply>,
    outbox: Arc<Outbox>,
    _of: PhantomData<fn() -> A>,
}

impl<A: Actor> Clone for RemoteActor<A> {
    fn clone(&self) -> Self {
        Self {
            mesh: self.mesh.clone(),
            name: self.name.clone(),
            id: self.id.clone(),
            client: self.client.clone(),
            outbox: self.outbox.clone(),
            _of: PhantomData,
        }
    }
}

impl<A: Actor> std::fmt::Debug for RemoteActor<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RemoteActor({}@{})", self.name, self.id.node)
    }
}

impl<A: Actor> RemoteActor<A> {
    pub(crate) fn at(mesh: &Mesh, node: &NodeId, incarnation: Incarnation, name: String) -> Result<Self, starling_ids::NameError> {
        let endpoint = endpoint_of(&name)?;
        let id = InstanceId { endpoint: endpoint.clone(), node: node.clone(), incarnation };
        let client = Client::new(mesh, endpoint, Shared::new()).direct(&id);
        let outbox = Outbox::new(id.clone(), name.clone());
        Ok(Self { mesh: mesh.clone(), name, id, client, outbox, _of: PhantomData })
    }

    /// Its name on its node.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Where it runs.
    #[must_use]
    pub fn node(&self) -> &NodeId {
        &self.id.node
    }

    /// Asks and waits for the answer, at most 30 s.
    pub async fn ask(&self, request: &A::Request) -> Result<A::Reply, CallError> {
        self.client.unary(request).await
    }

    /// Sends a request whose answer nobody waits for. `Ok` says that it is in this handle's outbox, which is bounded:
    /// [`TellError::Full`] says that the actor is slower than its senders. What is told through one handle and its
    /// clones arrives in order, and at most once: what a broken link, the actor's death or its node's takes along is
    /// lost and counted. A message that finds the actor being restarted waits for it.
    pub fn tell(&self, request: &A::Request) -> Result<(), TellError> {
        self.outbox.put(&self.mesh, request)
    }

    /// A client of this actor alone, to set a deadline say.
    #[must_use]
    pub fn client(&self) -> Client<A::Request, A::Reply> {
        self.client.clone()
    }

    /// Follows its life, and that of its node.
    #[must_use]
    pub fn monitor(&self) -> Monitor {
        Monitor::new(&self.mesh, self.id.node.clone(), self.id.incarnation, self.name.clone())
    }

    /// Stops it in order. False when it had been stopped before, or its node has been restarted since.
    pub async fn stop(&self) -> Result<bool, Fault> {
        let known = self.mesh.snapshot().node(&self.id.node).map(|view| view.record.incarnation);
        if known.is_some_and(|current| current > self.id.incarnation) {
            return Ok(false);
        }
        let reply = self.mesh.call(&self.id.node, OP_STOP, encode_reply(&self.name)?, Duration::from_secs(20)).await?;
        decode_request(&reply)
    }
}
