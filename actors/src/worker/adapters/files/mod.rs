//! Where a node gets the files of registered LoRA adapters, and which of them it keeps.
//!
//! The files are [blobs on disk](DiskBlobs), which stores, verifies and transfers them.

#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt;
use futures::future::BoxFuture;
use itertools::Itertools;
use starling_cluster::blobs::{DISK_DIGEST_LEN, DiskBlobs};
use starling_engine::interface::control::ControlError;
use starling_hub::{Hub, HubModel};
use starling_metrics::Metric;
use starling_platform::thread::spawn_blocking;
use starling_protocol::adapters::{DIGEST_LEN, RegisteredAdapter};
use starling_protocol::desired_state::DesiredState;
use starling_protocol::status::WorkerStatus;
use starling_sdk::{CoreMesh, InstanceKind, ModelId, NodeId, RpcError};

use crate::desired_state::DesiredStore;
use crate::worker::adapters::AdapterFiles;

const CONFIG_FILE: &str = "adapter_config.json";
/// No other file reaches an engine, because loading a pickle runs code.
const FILES: [&str; 2] = [CONFIG_FILE, "adapter_model.safetensors"];

// An adapter's versioned name ends in the digest of its blob.
const _: () = assert!(DIGEST_LEN == DISK_DIGEST_LEN);

/// Fetches adapters from their source or a peer, and deletes the unused ones. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("AdapterCache")]
pub struct AdapterCache {
    mesh: CoreMesh,
    blobs: DiskBlobs,
    hub: Option<Hub>,
}

impl AdapterCache {
    /// Keeps the copies under `root`, and serves them to other nodes.
    pub fn new(mesh: &CoreMesh, root: PathBuf, hub: Option<Hub>) -> Arc<Self> {
        Arc::new(Self {
            mesh: mesh.clone(),
            blobs: DiskBlobs::new(&mesh.blobs(), root, &FILES),
            hub,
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
            let download = Box::pin(hub.download_files(&repo, &FILES));
            dir = download.await.map_err(io::Error::other)?;
            let commit = dir.file_name().unwrap_or_default();
            *source = format!("{}@{}", repo.repo(), commit.display());
        } else if !dir.is_absolute() || !dir.is_dir() {
            return Err(io::Error::other(
                "must be a Hub ID, or an absolute directory that exists on the node",
            ));
        }

        self.free_disk_space().await?;
        self.blobs.put(move |to| copy_files(&dir, to)).await
    }

    async fn copy_peer(&self, digest: &str, origin: Option<NodeId>) -> io::Result<()> {
        let mut nodes = self.list_holders(digest);
        nodes.extend(self.mesh.extension::<DesiredStore>().get().writer.clone());
        nodes.extend(origin);
        let nodes: Vec<_> = nodes.into_iter().unique().collect();

        self.free_disk_space().await?;
        self.blobs.fetch(digest, &nodes).await
    }

    /// Replaces a missing or damaged copy, and returns whether that succeeded.
    async fn restore(self, digest: String, registered: Option<RegisteredAdapter>) -> bool {
        let origin = registered.as_ref().map(|adapter| adapter.origin.clone());
        match self.copy_peer(&digest, origin).await {
            Ok(()) => return true,
            Err(error) => tracing::warn!(%digest, %error, "failed to fetch a LoRA adapter"),
        }

        if let Some(mut adapter) = registered.filter(|adapter| adapter.digest == digest) {
            match self.copy_source(&mut adapter.source).await {
                Ok(found) if found == digest => return true,
                found => tracing::warn!(?adapter, ?found, "a LoRA adapter's source is unusable"),
            }
        }

        metrics::counter!(Metric::ReconcileFailures.name(), "kind" => "adapter").increment(1);
        false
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

    async fn free_disk_space(&self) -> io::Result<()> {
        let cache = self.clone();
        let desired = self.mesh.extension::<DesiredStore>().get();
        spawn_blocking(move || cache.evict(&desired, Instant::now())).await?;
        Ok(())
    }

    /// Deletes the unused copies. The writer keeps every registered adapter, and an origin its own.
    fn evict(&self, desired: &DesiredState, now: Instant) {
        let node = self.mesh.node();
        let is_writer = self.mesh.extension::<DesiredStore>().is_writer();
        self.blobs.evict(now, |digest| {
            let mut adapters = desired.adapters.values();
            adapters.any(|each| each.digest == digest && (is_writer || each.origin == *node))
                || self.list_holders(digest).contains(node)
        });
    }
}

impl AdapterFiles for AdapterCache {
    fn fetch(
        &self,
        digest: String,
        registered: Option<RegisteredAdapter>,
    ) -> BoxFuture<'_, Result<PathBuf, ControlError>> {
        let restore = || self.clone().restore(digest.clone(), registered);
        let reason = "neither a reachable node nor the source has them; register the adapter again";
        self.blobs
            .get(&digest, restore)
            .map(move |dir| dir.ok_or_else(|| ControlError::Unavailable(reason.to_owned())))
            .boxed()
    }
}

/// Copies the files of an adapter, and checks its configuration. Blocks.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for name in FILES {
        if !from.join(name).is_file() {
            return Err(io::Error::other(format!(
                "found no {name}; save the adapter with PEFT's save_pretrained(safe_serialization=True)"
            )));
        }
        fs::copy(from.join(name), to.join(name))?;
    }

    let config = io::BufReader::new(File::open(to.join(CONFIG_FILE))?);
    serde_json::from_reader::<_, serde_json::Map<String, serde_json::Value>>(config)
        .map(drop)
        .map_err(|_| io::Error::other(format!("{CONFIG_FILE} must hold a JSON object")))
}
