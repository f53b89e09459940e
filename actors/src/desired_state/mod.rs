//! Replicates the [`DesiredState`] from its writer to every node, each of which keeps it on disk.
//!
//! The writer pushes each change to all members. Each node also publishes its [`Revision`], and
//! pulls the state of a member with a greater one.

mod file;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{StreamExt, stream};
use itertools::Itertools;
use parking_lot::Mutex;
use rand::seq::IndexedRandom;
use starling_cluster::discovery::{NodeState, Snapshot};
use starling_cluster::mesh::{Extension, Mesh};
use starling_cluster::transport::stream::RpcError;
use starling_ids::NodeId;
use starling_platform::thread::spawn_blocking;
use starling_protocol::desired_state::{Change, DesiredState, Revision};
use starling_protocol::endpoints;
use starling_protocol::status::NodeStatus;
use starling_sdk::Endpoint;
use tokio::sync::watch;
use tokio::time::sleep;

use self::file::SavedState;
use crate::node_status::update_node_status;

const MAX_CONCURRENT_PUSHES: usize = 64;
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// This node's copy of the desired state. [`Mesh::extension`] returns it.
#[derive(Debug, Default)]
pub struct DesiredStore {
    state: watch::Sender<Arc<DesiredState>>,
    /// See [`SavedState::writer_id`].
    writer_id: Mutex<Option<u64>>,
    has_pulled: AtomicBool,
    /// Locked while the file is written.
    path: Mutex<Option<PathBuf>>,
}

impl Extension for DesiredStore {}

impl DesiredStore {
    /// Loads the file at `path`, if it exists, and serves the state to other nodes.
    pub(crate) fn open(mesh: &Mesh, path: Option<PathBuf>) -> io::Result<Arc<Self>> {
        let store = mesh.extension::<Self>();
        if let Some(path) = path {
            let saved = file::read(&path)?;
            store.adopt(saved.state);
            *store.writer_id.lock() = saved.writer_id;
            *store.path.lock() = Some(path);
        }

        let reader = store.clone();
        pull_endpoint(mesh)
            .serve_unlisted(move |()| std::future::ready(Ok(DesiredState::clone(&reader.get()))));
        let replica = store.clone();
        push_endpoint(mesh).serve_unlisted(move |(revision, change)| {
            let store = replica.clone();
            async move { Ok(store.receive(revision, change).await) }
        });
        let replica = store.clone();
        replace_endpoint(mesh).serve_unlisted(move |state| {
            let store = replica.clone();
            async move {
                store.follow(state).await;
                Ok(())
            }
        });
        Ok(store)
    }

    /// Returns the current state.
    pub fn get(&self) -> Arc<DesiredState> {
        self.state.borrow().clone()
    }

    /// Subscribes to changes.
    pub fn watch(&self) -> watch::Receiver<Arc<DesiredState>> {
        self.state.subscribe()
    }

    /// Returns whether this node has the data directory of the current writer.
    pub(crate) fn is_writer(&self) -> bool {
        *self.writer_id.lock() == Some(self.get().revision.writer_id)
    }

    /// Returns whether this node has yet to ask its peers for their state for the first time.
    pub(crate) fn is_catching_up(&self, snapshot: &Snapshot) -> bool {
        !self.has_pulled.load(Ordering::Relaxed) && self.find_newest(snapshot).is_some()
    }

    /// Saves `change` to `current` as the writer, and only then applies it on every member that
    /// answers. The others pull it later.
    pub(crate) async fn commit(
        self: &Arc<Self>,
        mesh: &Mesh,
        current: &DesiredState,
        change: Change,
    ) -> io::Result<()> {
        let state = current.with_change(change.clone());
        let is_promotion = state.revision.term > current.revision.term;
        let store = self.clone();
        spawn_blocking(move || store.save_as_writer(state, is_promotion)).await??;

        let snapshot = mesh.snapshot();
        let members = snapshot.nodes.iter().map(|view| view.record.node.clone());
        let peers = members.filter(|node| node != mesh.node()).collect_vec();
        let message = &(current.revision, change);
        let push = |node: NodeId| async move {
            if let Err(error) = self.push(mesh, &node, message).await {
                tracing::info!(%node, %error, "failed to push the desired state; the node will pull it");
            }
        };
        stream::iter(peers)
            .for_each_concurrent(MAX_CONCURRENT_PUSHES, push)
            .await;
        Ok(())
    }

    /// Publishes the revision and pulls newer states, until the node stops.
    pub(crate) async fn replicate(self: Arc<Self>, mesh: Mesh) {
        let mut directory = mesh.watch();
        let mut changes = self.watch();
        changes.mark_changed();

        loop {
            tokio::select! {
                biased;
                Ok(()) = changes.changed() => {
                    let state = self.get();
                    let revision = state.writer.is_some().then_some(state.revision);
                    let is_writer = self.is_writer();
                    update_node_status(&mesh, |status| {
                        status.desired_state = revision;
                        status.is_writer = is_writer;
                    });
                }
                changed = directory.changed() => if changed.is_err() {
                    return;
                },
            }

            if let Err(error) = self.pull(&mesh).await {
                tracing::debug!(%error, "failed to pull the desired state");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Takes the state of the member that is furthest ahead, if any is.
    pub(crate) async fn pull(self: &Arc<Self>, mesh: &Mesh) -> Result<(), RpcError> {
        let Some(node) = self.find_newest(&mesh.snapshot()) else {
            return Ok(());
        };

        let client = pull_endpoint(mesh).client().on_node(&node);
        let result = match client.deadline(CALL_TIMEOUT).unary(&()).await {
            Ok(state) if state.revision > self.get().revision => {
                self.follow(state).await;
                Ok(())
            }
            // The member has restarted without its state, or a push has come first.
            Ok(_) => {
                sleep(RETRY_DELAY).await;
                Ok(())
            }
            Err(error) => Err(error.into()),
        };

        self.has_pulled.store(true, Ordering::Relaxed);
        // Ends the catalog's wait, and starts the next pull.
        self.state.send_modify(|_| {});
        result
    }

    fn save_as_writer(&self, state: DesiredState, is_promotion: bool) -> io::Result<()> {
        let path = self.path.lock();
        let replaced = || io::Error::other("another node has become the writer");
        // A change on top of a successor's state would give both nodes the same ID.
        if !is_promotion && !self.is_writer() {
            return Err(replaced());
        }

        let writer_id = Some(state.revision.writer_id);
        let saved = SavedState { state, writer_id };
        path.iter().try_for_each(|path| file::write(path, &saved))?;

        *self.writer_id.lock() = writer_id;
        self.adopt(saved.state).then_some(()).ok_or_else(replaced)
    }

    async fn push(
        &self,
        mesh: &Mesh,
        node: &NodeId,
        message: &(Revision, Change),
    ) -> Result<(), RpcError> {
        let client = push_endpoint(mesh).client().on_node(node);
        if client.deadline(CALL_TIMEOUT).unary(message).await? {
            return Ok(());
        }

        let client = replace_endpoint(mesh).client().on_node(node);
        Ok(client.deadline(CALL_TIMEOUT).unary(&self.get()).await?)
    }

    /// Applies a change to the state of `revision`. Returns false if this node lacks that state.
    async fn receive(self: &Arc<Self>, revision: Revision, change: Change) -> bool {
        let current = self.get();
        if current.revision == revision {
            self.follow(current.with_change(change)).await;
        }
        current.revision >= revision
    }

    fn find_newest(&self, snapshot: &Snapshot) -> Option<NodeId> {
        let own = self.get().revision;
        let members = snapshot.nodes.iter();
        let revisions = members
            .filter(|view| view.state == NodeState::Alive)
            .filter_map(|view| {
                let status = NodeStatus::decode(&view.record.status).ok()?;
                Some((&view.record.node, status.desired_state?))
            });

        let ahead = revisions.filter(|(_, revision)| *revision > own);
        let newest = ahead.max_set_by_key(|(_, revision)| *revision);
        let (node, _) = newest.choose(&mut rand::rng())?;
        Some(NodeId::clone(node))
    }

    /// Makes `state` the current one if it is newer, and returns whether it is.
    fn adopt(&self, state: DesiredState) -> bool {
        self.state.send_if_modified(|current| {
            let is_newer = state.revision > current.revision;
            if is_newer {
                *current = Arc::new(state);
            }
            is_newer
        })
    }

    /// Adopts a state that the writer has saved. The copy on disk is only a cache.
    async fn follow(self: &Arc<Self>, state: DesiredState) {
        let was_writer = self.is_writer();
        if !self.adopt(state) {
            return;
        }
        if was_writer && !self.is_writer() {
            tracing::warn!(
                "another node has become the writer, and its state replaces this node's"
            );
        }

        let store = self.clone();
        let save = spawn_blocking(move || {
            // Reading under the lock keeps an older state from overwriting a newer one.
            let path = store.path.lock();
            let saved = SavedState {
                state: DesiredState::clone(&store.get()),
                writer_id: *store.writer_id.lock(),
            };
            path.iter().try_for_each(|path| file::write(path, &saved))
        });
        if let Err(error) = save.await.unwrap_or_else(|error| Err(error.into())) {
            tracing::error!(%error, "failed to save the desired state; check --data-dir");
        }
    }
}

fn pull_endpoint(mesh: &Mesh) -> Endpoint<(), DesiredState> {
    Endpoint::new(mesh, endpoints::desired_state("pull"))
}

fn push_endpoint(mesh: &Mesh) -> Endpoint<(Revision, Change), bool> {
    Endpoint::new(mesh, endpoints::desired_state("change"))
}

fn replace_endpoint(mesh: &Mesh) -> Endpoint<DesiredState, ()> {
    Endpoint::new(mesh, endpoints::desired_state("replace"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_writer_saves_nothing_under_its_successors_id() {
        let store = DesiredStore::default();
        let promoted = |term| {
            let node = NodeId::new("a").unwrap();
            store.get().with_change(Change::Writer {
                node,
                term,
                id: term,
            })
        };
        let changed = || {
            store
                .get()
                .with_change(Change::Adapter("law".to_owned(), None))
        };
        store.save_as_writer(promoted(1), true).unwrap();
        store.save_as_writer(changed(), false).unwrap();

        store.adopt(promoted(2));
        store.save_as_writer(changed(), false).unwrap_err();
        assert!(!store.is_writer());
    }
}
