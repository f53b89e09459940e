//! Replicates the [`DesiredState`] to every node, each of which keeps it on disk.
//!
//! A writer pushes its change to all members. Each node also publishes a digest of its state in
//! its status, and pulls the state of a member whose digest it has not seen.

mod file;

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use rand::seq::IteratorRandom;
use starling_cluster::discovery::{NodeState, Snapshot};
use starling_cluster::mesh::{Extension, Mesh};
use starling_cluster::transport::stream::RpcError;
use starling_ids::{ModelId, NodeId};
use starling_platform::thread::spawn_blocking;
use starling_protocol::desired_state::DesiredState;
use starling_protocol::endpoints;
use starling_protocol::model::hash_fields;
use starling_protocol::status::NodeStatus;
use starling_protocol::weights::WeightUpdate;
use starling_sdk::Endpoint;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::node_status::update_node_status;

const MAX_SEEN_DIGESTS: usize = 256;
const MAX_CONCURRENT_PUSHES: usize = 64;
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// This node's copy of the desired state. [`Mesh::extension`] returns it.
#[derive(Debug, Default)]
pub struct DesiredStore {
    state: watch::Sender<Arc<DesiredState>>,
    /// Digests of states that this one includes, newest first.
    seen: Mutex<VecDeque<u64>>,
    has_pulled: AtomicBool,
    /// Locked while the file is written.
    path: Arc<Mutex<Option<PathBuf>>>,
}

impl Extension for DesiredStore {}

impl DesiredStore {
    /// Loads the file at `path`, if it exists, and serves the state to other nodes.
    pub(crate) fn open(mesh: &Mesh, path: Option<PathBuf>) -> io::Result<Arc<Self>> {
        let store = mesh.extension::<Self>();
        if let Some(path) = path {
            store.apply(file::read(&path)?);
            *store.path.lock() = Some(path);
        }

        let reader = store.clone();
        pull_endpoint(mesh)
            .serve_unlisted(move |()| std::future::ready(Ok(DesiredState::clone(&reader.get()))));
        let writer = store.clone();
        push_endpoint(mesh).serve_unlisted(move |change| {
            let store = writer.clone();
            async move { store.merge(change).await }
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

    /// Returns whether this node has yet to ask its peers for their state for the first time.
    pub(crate) fn is_catching_up(&self, snapshot: &Snapshot) -> bool {
        !self.has_pulled.load(Ordering::Relaxed) && self.find_unseen(snapshot).is_some()
    }

    /// Applies `change` on every member that answers. The others pull it later.
    pub(crate) async fn write(&self, mesh: &Mesh, change: DesiredState) -> Result<(), RpcError> {
        let saved = self.merge(change.clone()).await;

        let snapshot = mesh.snapshot();
        let members = snapshot.nodes.iter().map(|view| view.record.node.clone());
        let peers: Vec<_> = members.filter(|node| node != mesh.node()).collect();
        let change = &change;
        let push = |node: NodeId| async move {
            let client = push_endpoint(mesh)
                .client()
                .on_node(&node)
                .deadline(CALL_TIMEOUT);
            if let Err(error) = client.unary(change).await {
                tracing::info!(%node, %error, "failed to push the desired state; the node will pull it");
            }
        };
        stream::iter(peers)
            .for_each_concurrent(MAX_CONCURRENT_PUSHES, push)
            .await;
        saved
    }

    pub(crate) async fn write_update(
        &self,
        mesh: &Mesh,
        model: &ModelId,
        update: WeightUpdate,
    ) -> Result<(), RpcError> {
        tracing::info!(%model, version = update.target.tag.version, error = update.error, "weight update is {}", update.stage);
        let mut change = DesiredState::default();
        change.weights.insert(model.clone(), update);
        self.write(mesh, change).await
    }

    /// Publishes the digest and pulls what this node lacks, until the node stops.
    pub(crate) async fn replicate(self: Arc<Self>, mesh: Mesh) {
        let mut directory = mesh.watch();
        let mut changes = self.watch();
        changes.mark_changed();

        loop {
            tokio::select! {
                biased;
                Ok(()) = changes.changed() => self.publish_digest(&mesh),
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

    /// Merges the state of one member that may be ahead, if there is one.
    pub(crate) async fn pull(&self, mesh: &Mesh) -> Result<(), RpcError> {
        let Some((node, digest)) = self.find_unseen(&mesh.snapshot()) else {
            return Ok(());
        };

        let client = pull_endpoint(mesh)
            .client()
            .on_node(&node)
            .deadline(CALL_TIMEOUT);
        let result = match client.unary(&()).await {
            Ok(state) => self.merge(state).await.map(|()| self.mark_seen(digest)),
            Err(error) => Err(error.into()),
        };

        self.has_pulled.store(true, Ordering::Relaxed);
        // Ends the catalog's wait, and starts the next pull.
        self.state.send_modify(|_| {});
        result
    }

    fn find_unseen(&self, snapshot: &Snapshot) -> Option<(NodeId, u64)> {
        let seen = self.seen.lock();
        let members = snapshot
            .nodes
            .iter()
            .filter(|view| view.state == NodeState::Alive);
        let digests = members.filter_map(|view| {
            let status = NodeStatus::decode(&view.record.status).ok()?;
            Some((&view.record.node, status.desired_state?))
        });
        let (node, digest) = digests
            .filter(|(_, digest)| !seen.contains(digest))
            .choose(&mut rand::rng())?;
        Some((node.clone(), digest))
    }

    fn mark_seen(&self, digest: u64) {
        let mut seen = self.seen.lock();
        seen.retain(|other| *other != digest);
        seen.push_front(digest);
        seen.truncate(MAX_SEEN_DIGESTS);
    }

    fn publish_digest(&self, mesh: &Mesh) {
        let state = self.get();
        if *state == DesiredState::default() {
            return;
        }

        let digest = hash_fields(rmp_serde::to_vec(&*state)) as u64;
        self.mark_seen(digest);
        update_node_status(mesh, |status| status.desired_state = Some(digest));
    }

    fn apply(&self, change: DesiredState) -> bool {
        self.state.send_if_modified(|state| {
            let mut merged = DesiredState::clone(state);
            merged.merge(change);

            let is_modified = merged != **state;
            if is_modified {
                *state = Arc::new(merged);
            }
            is_modified
        })
    }

    async fn merge(&self, change: DesiredState) -> Result<(), RpcError> {
        if !self.apply(change) {
            return Ok(());
        }

        let path = self.path.clone();
        let state = self.watch();
        let save = spawn_blocking(move || {
            // Reading under the lock keeps an older state from overwriting a newer one.
            let path = path.lock();
            let state = state.borrow().clone();
            path.as_ref()
                .map_or(Ok(()), |path| file::write(path, &state))
        });
        save.await
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| {
                tracing::error!(%error, "failed to save the desired state; check --data-dir");
                RpcError::internal(format!(
                    "the change is in effect, but was not saved: {error}"
                ))
            })
    }
}

fn pull_endpoint(mesh: &Mesh) -> Endpoint<(), DesiredState> {
    Endpoint::new(mesh, endpoints::desired_state("pull"))
}

fn push_endpoint(mesh: &Mesh) -> Endpoint<DesiredState, ()> {
    Endpoint::new(mesh, endpoints::desired_state("push"))
}
