//! Tracks the owners of linked actors. A linked actor is stopped when its owner, the actor or node
//! that spawned it, exits.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use starling_cluster::discovery::Snapshot;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{Incarnation, NodeId};

use crate::discovery::instances::node_incarnation;

tokio::task_local! {
    static CURRENT_ACTOR: Arc<ActorIdentity>;
}

/// Identifies one run of an actor. `epoch` increases on every restart.
#[derive(Debug)]
pub(crate) struct ActorIdentity {
    pub(crate) node: NodeId,
    pub(crate) name: Arc<str>,
    pub(crate) epoch: u64,
}

/// Runs actor code with its identity set, so that it owns the linked actors it spawns.
pub(crate) async fn with_actor_identity<F: Future>(
    identity: Arc<ActorIdentity>,
    future: F,
) -> F::Output {
    CURRENT_ACTOR.scope(identity, future).await
}

/// The actor or node whose exit stops a linked actor.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    /// Name and epoch of the owning actor, or `None` if the node is the owner.
    pub(crate) actor: Option<(String, u64)>,
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.actor {
            Some((name, _)) => write!(f, "{} sdk/{name}", self.node),
            None => write!(f, "{}", self.node),
        }
    }
}

impl Owner {
    /// Returns the currently executing actor if it belongs to this node, otherwise the node.
    pub(crate) fn current(mesh: &Mesh) -> Self {
        let if_local = |identity: &Arc<ActorIdentity>| {
            (identity.node == *mesh.node())
                .then(|| (identity.name.as_ref().to_owned(), identity.epoch))
        };
        let actor = CURRENT_ACTOR.try_with(if_local).ok().flatten();
        Self {
            node: mesh.node().clone(),
            incarnation: mesh.incarnation(),
            actor,
        }
    }

    pub(super) fn is_node_down(&self, snapshot: &Snapshot) -> bool {
        node_incarnation(snapshot, &self.node) != Some(self.incarnation)
    }

    /// Checks that the owner is on the requesting node and matches its current incarnation.
    pub(crate) fn validate(&self, mesh: &Mesh, requester: &NodeId) -> Result<(), RpcError> {
        let node = &self.node;
        if node != requester {
            let message =
                format!("node {requester} cannot link an actor to an owner on node {node}");
            return Err(RpcError::invalid(message));
        }
        let claimed = self.incarnation;
        match node_incarnation(&mesh.snapshot(), node) {
            Some(current) if current == claimed => Ok(()),
            Some(current) if current > claimed => {
                let message = format!("{node} is in incarnation {current}, not {claimed}");
                Err(RpcError::new(RpcErrorKind::StaleIncarnation, message))
            }
            // The requester is evidently alive, but its incarnation has not reached this node
            // through gossip yet.
            _ => Err(RpcError::unavailable(format!(
                "node {node} is not in the local directory yet"
            ))),
        }
    }
}
