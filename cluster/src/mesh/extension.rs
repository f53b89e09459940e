//! Support for layers built on a node, such as `starling-sdk`: per-node state, a shutdown hook and weak handles.

use std::any::Any;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::Weak;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::future::join_all;
use starling_ids::Incarnation;
use starling_ids::NodeId;

use super::Inner;
use super::Mesh;
use crate::discovery::NodeRecord;
use crate::discovery::Snapshot;
use crate::transport::stream::StreamError;

/// Per-node state of a higher layer, keyed by type. See [`Mesh::extension`].
pub trait Extension: Any + Send + Sync {
    /// Runs at the start of [`Mesh::leave`], while the node is still a member. Must finish within the timeout.
    fn before_leave<'a>(&'a self, _mesh: &'a Mesh, _timeout: Duration) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }
}

#[derive(Default)]
pub(super) struct Extensions(Mutex<Vec<Arc<dyn Extension>>>);

impl Extensions {
    pub(super) async fn before_leave(&self, mesh: &Mesh, timeout: Duration) {
        let extensions = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let hooks: Vec<_> = extensions.iter().map(|extension| extension.before_leave(mesh, timeout)).collect();
        join_all(hooks).await;
    }
}

/// A handle that keeps no node alive; for handlers that the node itself holds.
#[derive(Clone)]
pub struct WeakMesh(Weak<Inner>);

impl WeakMesh {
    /// The node, while somebody holds it.
    pub fn upgrade(&self) -> Option<Mesh> {
        self.0.upgrade().map(|inner| Mesh { inner })
    }
}

impl Mesh {
    /// The same node, not kept alive.
    pub fn downgrade(&self) -> WeakMesh {
        WeakMesh(Arc::downgrade(&self.inner))
    }

    /// The snapshot with this node's record as it is this moment: what was just published is in it already.
    pub fn current(&self) -> Arc<Snapshot> {
        let (snapshot, own) = (self.snapshot(), self.inner.directory.own());
        let found = snapshot.nodes.binary_search_by(|view| view.record.node.cmp(&own.node));
        let behind = |at: &usize| snapshot.nodes[*at].record.version != own.version;
        let Some(at) = found.ok().filter(behind) else { return snapshot };
        let mut current = Snapshot::clone(&snapshot);
        current.nodes[at].record = own;
        Arc::new(current)
    }

    /// This node's record as it is now.
    pub fn own_record(&self) -> Arc<NodeRecord> {
        self.inner.directory.own()
    }

    /// Whether a node lives in this incarnation as far as this one knows: what [`Mesh::open`] would refuse at once.
    pub fn lives(&self, node: &NodeId, incarnation: Incarnation) -> Result<(), StreamError> {
        let own = (*node == self.inner.node).then_some(self.inner.incarnation);
        match own.or_else(|| self.inner.connector.known_incarnation(node)) {
            None => Err(self.inner.connector.not_a_member(node)),
            Some(current) if incarnation < current => {
                Err(StreamError::Stale { node: node.clone(), wanted: incarnation, current })
            }
            Some(_) => Ok(()),
        }
    }

    /// Resolves when the node has ended, by whatever way.
    pub async fn ended(&self) {
        self.inner.root.ended().await;
    }

    /// Runs a task in the node's set of handlers; false when it is full or closed.
    pub fn spawn_handler(&self, task: impl Future<Output = ()> + Send + 'static) -> bool {
        self.inner.connector.handlers.spawn(task)
    }

    /// Returns this node's instance of `T`, creating it on first use.
    pub fn extension<T: Extension + Default>(&self) -> Arc<T> {
        let mut extensions = self.inner.extensions.0.lock().unwrap_or_else(PoisonError::into_inner);
        for extension in extensions.iter() {
            let extension: Arc<dyn Any + Send + Sync> = extension.clone();
            if let Ok(found) = extension.downcast() {
                return found;
            }
        }
        let created = Arc::new(T::default());
        extensions.push(created.clone());
        created
    }
}
