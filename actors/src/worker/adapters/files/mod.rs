//! A node's copies of registered LoRA adapters, each in a directory named by its content digest.

mod folder;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use itertools::Itertools;
use parking_lot::Mutex;
use starling_cluster::supervision::TaskOwner;
use starling_engine::interface::control::ControlError;
use starling_hub::{Hub, HubModel};
use starling_kv::offload::create_private_dir;
use starling_metrics::Metric;
use starling_platform::thread::spawn_blocking;
use starling_protocol::adapters::RegisteredAdapter;
use starling_protocol::desired_state::DesiredState;
use starling_protocol::status::WorkerStatus;
use starling_sdk::{CoreMesh, InstanceKind, ModelId, NodeId, RpcError};
use tempfile::TempDir;

use crate::desired_state::DesiredStore;
use crate::worker::adapters::AdapterFiles;

/// How long an unused copy stays. Longer than a request may wait between the fetch and the load.
const RETENTION: Duration = Duration::from_secs(900);
const MAX_DETACHED_DOWNLOADS: usize = 64;

type Download = Shared<BoxFuture<'static, Result<PathBuf, ControlError>>>;

/// What this process knows of one directory.
struct LocalCopy {
    used_at: Instant,
    /// A finished download stays, so that each copy is verified once per process.
    download: Option<Download>,
}

impl LocalCopy {
    fn new(used_at: Instant) -> Self {
        Self {
            used_at,
            download: None,
        }
    }
}

/// Fetches adapters from their source or a peer, and deletes the unused ones. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("AdapterCache")]
pub struct AdapterCache {
    mesh: CoreMesh,
    root: PathBuf,
    hub: Option<Hub>,
    /// Async tasks take this lock, so it is never held during I/O.
    copies: Arc<Mutex<BTreeMap<String, LocalCopy>>>,
    /// Held from the choice of a copy to delete until it is gone. Only blocking threads take it.
    deletion: Arc<Mutex<()>>,
    tasks: Arc<TaskOwner>,
}

impl AdapterCache {
    /// Keeps the copies under `root`, and serves them to other nodes.
    pub fn new(mesh: &CoreMesh, root: PathBuf, hub: Option<Hub>) -> Arc<Self> {
        transfer::serve(mesh, root.clone());
        Arc::new(Self {
            mesh: mesh.clone(),
            root,
            hub,
            copies: Arc::default(),
            deletion: Arc::default(),
            tasks: Arc::new(TaskOwner::isolated(MAX_DETACHED_DOWNLOADS)),
        })
    }

    /// Copies an adapter from an absolute directory, or from `ORG/NAME[@REVISION]` on the Hub.
    pub async fn import(
        &self,
        model: ModelId,
        source: &str,
    ) -> Result<RegisteredAdapter, RpcError> {
        let origin = self.mesh.node().clone();
        let invalid = |error| RpcError::invalid(format!("`source` on node {origin}: {error}"));
        let mut source = source.to_owned();
        let digest = self.copy_source(&mut source).await.map_err(invalid)?;
        Ok(RegisteredAdapter {
            model,
            source,
            digest,
            origin,
            base: None,
            tenants: Default::default(),
        })
    }

    /// Returns the copy's digest, and pins a Hub `source` to its commit.
    async fn copy_source(&self, source: &mut String) -> io::Result<String> {
        let mut dir = PathBuf::from(source.as_str());
        if let (Ok(repo), Some(hub)) = (source.parse::<HubModel>(), &self.hub) {
            let download = Box::pin(hub.download_files(&repo, &folder::FILES));
            dir = download.await.map_err(io::Error::other)?;
            let commit = dir.file_name().unwrap_or_default();
            *source = format!("{}@{}", repo.repo(), commit.display());
        } else if !dir.is_absolute() || !dir.is_dir() {
            return Err(io::Error::other(
                "must be a Hub ID, or an absolute directory that exists on the node",
            ));
        }

        let cache = self.clone();
        spawn_blocking(move || cache.insert(&folder::copy(&dir, cache.stage()?)?)).await?
    }

    async fn copy_peer(&self, node: &NodeId, digest: &str) -> io::Result<String> {
        let cache = self.clone();
        let staged = spawn_blocking(move || cache.stage()).await??;
        transfer::pull(&self.mesh, node, digest, staged.path()).await?;

        let cache = self.clone();
        spawn_blocking(move || cache.insert(&staged)).await?
    }

    /// Frees disk space, and creates a directory for incoming files.
    fn stage(&self) -> io::Result<TempDir> {
        let desired = self.mesh.extension::<DesiredStore>().get();
        self.evict(&desired, Instant::now(), |dir| fs::remove_dir_all(dir));
        create_private_dir(&self.root)?;
        TempDir::new_in(&self.root)
    }

    /// Stores the files under their own digest, in place of any damaged copy.
    fn insert(&self, staged: &TempDir) -> io::Result<String> {
        let digest = folder::digest(staged.path())?;
        folder::publish(staged.path(), &self.reserve(&digest))?;
        Ok(digest)
    }

    /// Returns the directory of a copy, once no deletion is running or due.
    fn reserve(&self, digest: &str) -> PathBuf {
        let _deletion = self.deletion.lock();
        touch(&mut self.copies.lock(), digest);
        self.root.join(digest)
    }

    async fn download(
        self,
        digest: String,
        registered: Option<RegisteredAdapter>,
    ) -> Result<PathBuf, ControlError> {
        let dir = self.root.join(&digest);
        let cache = self.clone();
        let wanted = digest.clone();
        let verified = spawn_blocking(move || folder::digest(&cache.reserve(&wanted))).await;
        if matches!(verified, Ok(Ok(found)) if found == digest) {
            return Ok(dir);
        }

        let mut nodes = self.list_holders(&digest);
        nodes.extend(self.mesh.extension::<DesiredStore>().get().writer.clone());
        nodes.extend(registered.as_ref().map(|adapter| adapter.origin.clone()));
        for node in nodes
            .into_iter()
            .filter(|node| node != self.mesh.node())
            .unique()
        {
            match self.copy_peer(&node, &digest).await {
                Ok(found) if found == digest => return Ok(dir),
                found => tracing::warn!(%digest, %node, ?found, "failed to fetch a LoRA adapter"),
            }
        }

        if let Some(mut adapter) = registered.filter(|adapter| adapter.digest == digest) {
            match self.copy_source(&mut adapter.source).await {
                Ok(found) if found == digest => return Ok(dir),
                found => tracing::warn!(?adapter, ?found, "a LoRA adapter's source is unusable"),
            }
        }

        metrics::counter!(Metric::ReconcileFailures.name(), "kind" => "adapter").increment(1);
        let reason = "neither a reachable node nor the source has them; register the adapter again";
        Err(ControlError::Unavailable(reason.to_owned()))
    }

    /// Returns the nodes whose workers have loaded the adapter.
    fn list_holders(&self, digest: &str) -> Vec<NodeId> {
        let has_loaded =
            |status: WorkerStatus| status.adapters.keys().any(|name| name.ends_with(digest));
        let snapshot = self.mesh.snapshot();
        snapshot
            .instances(InstanceKind::Worker)
            .filter(|(_, worker)| WorkerStatus::decode(&worker.status).is_ok_and(has_loaded))
            .map(|(view, _)| view.record.node.clone())
            .collect()
    }

    /// Deletes the unused copies and staging directories. The writer keeps every registered adapter,
    /// and an origin its own.
    fn evict(
        &self,
        desired: &DesiredState,
        now: Instant,
        delete: impl Fn(&Path) -> io::Result<()>,
    ) {
        let node = self.mesh.node();
        let is_writer = self.mesh.extension::<DesiredStore>().is_writer();
        for entry in fs::read_dir(&self.root).into_iter().flatten().flatten() {
            let digest = entry.file_name().display().to_string();
            let is_kept = || {
                let mut adapters = desired.adapters.values();
                adapters.any(|each| each.digest == digest && (is_writer || each.origin == *node))
                    || self.list_holders(&digest).contains(node)
            };

            let _deletion = self.deletion.lock();
            if self.forget_if_unused(&digest, now, is_kept)
                && let Err(error) = delete(&entry.path())
            {
                tracing::warn!(%digest, %error, "failed to delete an unused LoRA adapter");
            }
        }
    }

    /// Returns whether the copy is to be deleted. A later fetch then starts a new download.
    fn forget_if_unused(&self, digest: &str, now: Instant, is_kept: impl Fn() -> bool) -> bool {
        let mut copies = self.copies.lock();
        let copy = copies
            .entry(digest.to_owned())
            .or_insert(LocalCopy::new(now));
        if now < copy.used_at + RETENTION {
            return false;
        }
        if is_kept() {
            copy.used_at = now;
            return false;
        }

        copies.remove(digest);
        true
    }
}

impl AdapterFiles for AdapterCache {
    fn fetch(
        &self,
        digest: String,
        registered: Option<RegisteredAdapter>,
    ) -> BoxFuture<'_, Result<PathBuf, ControlError>> {
        let mut copies = self.copies.lock();
        let download = &mut touch(&mut copies, &digest).download;
        download.take_if(|download| download.peek().is_some_and(Result::is_err));

        let download = download.get_or_insert_with(|| {
            let download = self.clone().download(digest, registered).boxed().shared();
            self.tasks.spawner().spawn(download.clone().map(drop));
            download
        });
        download.clone().boxed()
    }
}

/// Marks a copy as used now.
fn touch<'a>(copies: &'a mut BTreeMap<String, LocalCopy>, digest: &str) -> &'a mut LocalCopy {
    let now = Instant::now();
    let copy = copies
        .entry(digest.to_owned())
        .or_insert(LocalCopy::new(now));
    copy.used_at = now;
    copy
}
