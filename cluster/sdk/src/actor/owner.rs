//! Identifies the actor or node that a linked actor stops with.

use std::fmt;
use std::sync::Arc;

use serde::Deserialize;
use serde::Serialize;
use starling_ids::Incarnation;
use starling_ids::NodeId;

use starling_cluster::discovery::Snapshot;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;

tokio::task_local! {
    static MYSELF: Arc<Myself>;
}

/// The actor whose code runs, in the life that runs it.
#[derive(Debug)]
pub(crate) struct Myself {
    pub(crate) node: NodeId,
    pub(crate) name: Arc<str>,
    pub(crate) life: u64,
}

/// Runs an actor's code, so that what it starts elsewhere knows its owner.
pub(crate) async fn as_actor<F: Future>(myself: Arc<Myself>, work: F) -> F::Output {
    MYSELF.scope(myself, work).await
}

/// Who a linked actor ends with.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    /// An actor there by its name, in its life of this number; none for the node itself.
    pub(crate) actor: Option<(String, u64)>,
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.actor {
            Some((name, _)) => write!(f, "{} programs/{name}", self.node),
            None => write!(f, "{}", self.node),
        }
    }
}

impl Owner {
    /// The actor whose handler runs on this node, or this node.
    pub(crate) fn current(mesh: &Mesh) -> Self {
        let here = |myself: &Arc<Myself>| {
            (myself.node == *mesh.node()).then(|| (myself.name.as_ref().to_owned(), myself.life))
        };
        let actor = MYSELF.try_with(here).ok().flatten();
        Self { node: mesh.node().clone(), incarnation: mesh.incarnation(), actor }
    }

    pub(super) fn is_gone(&self, snapshot: &Snapshot) -> bool {
        snapshot.node(&self.node).is_none_or(|view| view.record.incarnation != self.incarnation)
    }

    /// Whether a child can be linked to it now: it is who asks, and it lives as far as this node knows.
    pub(crate) fn check(&self, mesh: &Mesh, from: &NodeId) -> Result<(), Fault> {
        if self.node != *from {
            return Err(Fault::new(FaultKind::Invalid, format!("{from} cannot make {} an owner", self.node)));
        }
        let snapshot = mesh.snapshot();
        let known = snapshot.node(&self.node).map(|view| view.record.incarnation);
        match known {
            Some(current) if current == self.incarnation => Ok(()),
            Some(current) if current > self.incarnation => {
                let message = format!("{} is in incarnation {current}, not {}", self.node, self.incarnation);
                Err(Fault::new(FaultKind::StaleIncarnation, message))
            }
            // Who asks is alive; the news of it is on its way.
            _ => Err(Fault::new(FaultKind::Unavailable, format!("this node has not heard of {} yet", self.node))),
        }
    }
}







