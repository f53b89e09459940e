//! Support for layers built on a node, such as `starling-sdk`: per-node state, a shutdown hook and
//! weak handles.

use std::any::Any;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use starling_ids::{Incarnation, NodeId};

use super::{Inner, Mesh};
use crate::discovery::{NodeRecord, Snapshot};
use crate::transport::stream::StreamError;

/// Per-node state of a higher layer, keyed by type. See [`Mesh::extension`].
pub trait Extension: Any + Send + Sync {
    /// Runs at the start of [`Mesh::leave`], while the node is still a member. Must finish within
    /// the timeout.
    fn before_leave<'a>(&'a self, _mesh: &'a Mesh, _timeout: Duration) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }
}

#[derive(Default)]
pub(super) struct Extensions(Mutex<Vec<Arc<dyn Extension>>>);

impl Extensions {
    pub(super) async fn before_leave(&self, mesh: &Mesh, timeout: Duration) {
        let extensions = self.0.lock().clone();
        let hooks: Vec<_> = extensions
            .iter()
            .map(|extension| extension.before_leave(mesh, timeout))
            .collect();
        join_all(hooks).await;
    }
}

/// Weak reference to a [`Mesh`]. Avoids reference cycles in handlers that the node owns.
#[derive(Clone)]
pub struct WeakMesh(Weak<Inner>);

impl WeakMesh {
    /// Returns the node unless every [`Mesh`] handle has been dropped.
    pub fn upgrade(&self) -> Option<Mesh> {
        self.0.upgrade().map(|inner| Mesh { inner })
    }
}

impl Mesh {
    /// Returns a weak reference to this node.
    pub fn downgrade(&self) -> WeakMesh {
        WeakMesh(Arc::downgrade(&self.inner))
    }

    /// Returns the service discovery snapshot, including changes to this node's own record that
    /// `snapshot()` does not reflect yet.
    pub fn current_snapshot(&self) -> Arc<Snapshot> {
        let snapshot = self.snapshot();
        let local = self.inner.directory.local_record();
        let found = snapshot
            .nodes
            .binary_search_by(|view| view.record.node.cmp(&local.node));
        let is_stale = |index: &usize| snapshot.nodes[*index].record.version != local.version;
        let Some(index) = found.ok().filter(is_stale) else {
            return snapshot;
        };
        let mut current = Snapshot::clone(&snapshot);
        current.nodes[index].record = local;
        Arc::new(current)
    }

    /// Returns this node's latest service discovery record.
    pub fn local_record(&self) -> Arc<NodeRecord> {
        self.inner.directory.local_record()
    }

    /// Checks in this node's service discovery snapshot that `node` is a member and has not
    /// restarted since `incarnation`.
    pub fn check_alive(&self, node: &NodeId, incarnation: Incarnation) -> Result<(), StreamError> {
        let local = (*node == self.inner.node).then_some(self.inner.incarnation);
        match local.or_else(|| self.inner.connector.known_incarnation(node)) {
            None => Err(self.inner.connector.non_member_error(node)),
            Some(current) if incarnation < current => Err(StreamError::Stale {
                node: node.clone(),
                requested: incarnation,
                current,
            }),
            Some(_) => Ok(()),
        }
    }

    /// Resolves when the node has stopped for any reason.
    pub async fn stopped(&self) {
        self.inner.root.stopped().await;
    }

    /// Spawns a task in the bounded task set that runs this node's stream handlers. Returns `false`
    /// if the set is full or closed.
    pub fn spawn_handler(&self, task: impl Future<Output = ()> + Send + 'static) -> bool {
        self.inner.connector.handlers.spawn(task)
    }

    /// Returns this node's instance of `T`, creating it on first use.
    pub fn extension<T: Extension + Default>(&self) -> Arc<T> {
        let mut extensions = self.inner.extensions.0.lock();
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
