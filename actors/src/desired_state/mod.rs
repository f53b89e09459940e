//! Replicates the [`DesiredState`] from its writer to every node, each of which keeps it on disk.
//!
//! The writer pushes each change to all members. Each node also publishes its [`Revision`], and
//! pulls the state of a member with a greater one. A state that only a data directory vouches for
//! may be that of an earlier cluster, so the member that pulls it may have it discarded instead.
//!
//! The replica:
//!
//! - **Owns** the node's copy of the state: the registered adapters and aliases, and each model's
//!   latest weight update. A label makes a node's workers
//!   [wait for it](crate::reconciler::writer_wait).
//! - **Messages:** only the pushes and pulls of other nodes.
//! - **Bound:** one pull at a time. The state holds 4,096 adapters and 1,024 aliases.
//! - **A restart loses** nothing. The copy on disk is given up only if it is from an earlier
//!   cluster.

mod file;
mod inbox;
pub(crate) mod versioned_file;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, io};

use futures::future::BoxFuture;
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
use starling_protocol::status::NodeStatus;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep};

use self::file::{STORE_NAME, SavedState, StateFile};
use self::inbox::{Offer, ReplicaInbox, ReplicaMessage, send};
use crate::node_status::update_node_status;

const MAX_CONCURRENT_PUSHES: usize = 64;
const RETRY_DELAY: Duration = Duration::from_millis(500);
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Decides whether the state that a member has restored is from another cluster.
pub(crate) type ForeignCheck =
    for<'a> fn(&'a Mesh, &'a NodeId, &'a DesiredState) -> BoxFuture<'a, bool>;

/// What has become of the state that the node found in its file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Restoration {
    /// There was none, or the cluster shares it.
    #[default]
    Settled,
    /// No other member has been seen with its writer's ID.
    Unconfirmed,
    /// It was from an earlier cluster.
    Discarded,
}

/// This node's copy of the desired state. [`Mesh::extension`] returns it.
#[derive(Debug, Default)]
pub struct DesiredStore {
    state: watch::Sender<Arc<DesiredState>>,
    /// See [`SavedState::writer_id`].
    writer_id: Mutex<Option<u64>>,
    has_pulled: AtomicBool,
    restoration: Mutex<Restoration>,
    is_foreign: OnceLock<ForeignCheck>,
    /// Locked while the file is written.
    file: Mutex<Option<StateFile>>,
}

impl Extension for DesiredStore {}

impl DesiredStore {
    /// Loads the file at `path`, if it exists, and serves the state to other nodes.
    pub(crate) async fn open(
        mesh: &Mesh,
        path: Option<PathBuf>,
        is_foreign: ForeignCheck,
    ) -> io::Result<Arc<Self>> {
        let store = mesh.extension::<Self>();
        store.is_foreign.get_or_init(|| is_foreign);
        if let Some(path) = path {
            let saved = file::read(&path)?;
            if store.adopt(saved.state) {
                *store.restoration.lock() = Restoration::Unconfirmed;
            }
            *store.writer_id.lock() = saved.writer_id;
            let mesh = mesh.downgrade();
            *store.file.lock() = Some(StateFile { path, mesh });
        }

        let inbox = ReplicaInbox(store.clone());
        mesh.expose(inbox).await.map_err(io::Error::other)?;
        Ok(store)
    }

    /// Returns the state in the file at `path`, and whether the file is that of its writer.
    pub(crate) fn peek(path: &Path) -> io::Result<(DesiredState, bool)> {
        let saved = file::read(path)?;
        let is_writer = saved.writer_id == Some(saved.state.revision.writer_id);
        Ok((saved.state, is_writer))
    }

    /// Renames the file at `path`, whose state is from an earlier cluster.
    pub(crate) fn set_aside(&self, path: &Path, revision: Revision) -> io::Result<()> {
        let backup = path.with_extension(format!("{:x}.json", revision.writer_id));
        fs::rename(path, &backup)?;
        *self.restoration.lock() = Restoration::Discarded;
        tracing::warn!(
            backup = %backup.display(),
            "ignoring the adapters and weight updates that this node saved in an earlier cluster; to impose them, restore the file and pass --label writer=yes"
        );
        Ok(())
    }

    /// Returns whether this node has set aside the state of an earlier cluster.
    pub(crate) fn has_discarded(&self) -> bool {
        *self.restoration.lock() == Restoration::Discarded
    }

    fn is_unconfirmed(&self) -> bool {
        *self.restoration.lock() == Restoration::Unconfirmed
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

    /// Publishes the revision, pulls newer states and repeats failed saves, until the node stops.
    pub(crate) async fn replicate(self: Arc<Self>, mesh: Mesh) {
        let mut directory = mesh.watch();
        let mut changes = self.watch();
        changes.mark_changed();
        let mut save_retries = interval(SAVE_RETRY_INTERVAL);
        save_retries.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            // Reporting a failed save changes the directory, which ends the wait below.
            let is_unsaved = mesh.local_record().write_errors.contains_key(STORE_NAME);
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
                _ = save_retries.tick(), if is_unsaved => self.save_copy().await,
                changed = directory.changed() => if changed.is_err() {
                    return;
                },
            }

            self.confirm(&mesh);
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

        let result = match send(mesh, &node, ReplicaMessage::Pull).await {
            Ok(offer) if offer.state.revision > self.get().revision => {
                self.consider(mesh, &node, offer).await
            }
            // The member has restarted without its state, or a push has come first.
            Ok(_) => {
                sleep(RETRY_DELAY).await;
                Ok(())
            }
            Err(error) => Err(error),
        };

        self.has_pulled.store(true, Ordering::Relaxed);
        // Ends the catalog's wait, and starts the next pull.
        self.state.send_modify(|_| {});
        result
    }

    /// Follows the newer state that `node` offers, unless it is from another cluster.
    async fn consider(
        self: &Arc<Self>,
        mesh: &Mesh,
        node: &NodeId,
        offer: Offer,
    ) -> Result<(), RpcError> {
        let Offer {
            state,
            is_unconfirmed,
        } = offer;
        if is_unconfirmed
            && state.revision.writer_id != self.get().revision.writer_id
            && let Some(is_foreign) = self.is_foreign.get()
            && is_foreign(mesh, node, &state).await
        {
            let writer_id = state.revision.writer_id;
            send(mesh, node, |reply| {
                ReplicaMessage::Discard(writer_id, reply)
            })
            .await?;
        } else {
            self.follow(state).await;
        }
        Ok(())
    }

    fn confirm(&self, mesh: &Mesh) {
        if !self.is_unconfirmed() {
            return;
        }

        let writer_id = self.get().revision.writer_id;
        let snapshot = mesh.snapshot();
        let peers = snapshot
            .nodes
            .iter()
            .filter(|view| view.record.node != *mesh.node());
        let is_shared = peers
            .filter_map(|view| NodeStatus::decode(&view.record.status).ok()?.desired_state)
            .any(|revision| revision.writer_id == writer_id);
        let mut restoration = self.restoration.lock();
        if is_shared && *restoration == Restoration::Unconfirmed {
            *restoration = Restoration::Settled;
        }
    }

    /// Starts over without the unconfirmed state of `writer_id`, which a member has found foreign.
    fn discard(&self, writer_id: u64) -> io::Result<()> {
        let file = self.file.lock();
        let revision = self.get().revision;
        if revision.writer_id != writer_id || !self.is_unconfirmed() {
            return Ok(());
        }

        file.iter()
            .try_for_each(|file| self.set_aside(&file.path, revision))?;
        *self.writer_id.lock() = None;
        self.state.send_replace(Arc::default());
        Ok(())
    }

    fn save_as_writer(&self, state: DesiredState, is_promotion: bool) -> io::Result<()> {
        let file = self.file.lock();
        let replaced = || io::Error::other("another node has become the writer");
        // A change on top of a successor's state would give both nodes the same ID.
        if !is_promotion && !self.is_writer() {
            return Err(replaced());
        }

        let writer_id = Some(state.revision.writer_id);
        let saved = SavedState { state, writer_id };
        file.iter().try_for_each(|file| file.write(&saved))?;

        *self.writer_id.lock() = writer_id;
        self.adopt(saved.state).then_some(()).ok_or_else(replaced)
    }

    async fn push(
        &self,
        mesh: &Mesh,
        node: &NodeId,
        message: &(Revision, Change),
    ) -> Result<(), RpcError> {
        let (revision, change) = message;
        let apply = |reply| ReplicaMessage::Apply(*revision, Box::new(change.clone()), reply);
        let is_applied = send(mesh, node, apply).await?;
        // Only a pull checks where a state is from.
        if is_applied || self.is_unconfirmed() {
            return Ok(());
        }

        let replace =
            |reply| ReplicaMessage::Replace(Box::new(DesiredState::clone(&self.get())), reply);
        send(mesh, node, replace).await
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

        self.save_copy().await;
    }

    /// Saves the current state. The file reports a failure.
    async fn save_copy(self: &Arc<Self>) {
        let store = self.clone();
        let save = spawn_blocking(move || {
            // Reading under the lock keeps an older state from overwriting a newer one.
            let file = store.file.lock();
            let saved = SavedState {
                state: DesiredState::clone(&store.get()),
                writer_id: *store.writer_id.lock(),
            };
            file.iter().try_for_each(|file| file.write(&saved))
        });
        if let Err(error) = save.await.unwrap_or_else(|error| Err(error.into())) {
            tracing::debug!(%error, "failed to save the desired state; it will be saved again");
        }
    }
}

/// Returns whether the member `node` has read its file, and knows of no change.
pub(crate) async fn is_empty_on(mesh: &Mesh, node: &NodeId) -> bool {
    let offer = send(mesh, node, ReplicaMessage::Pull).await;
    offer.is_ok_and(|offer| offer.state.writer.is_none())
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
