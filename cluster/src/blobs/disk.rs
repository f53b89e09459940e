//! The disk tier: blobs that are directories of files, such as LoRA adapters.
//!
//! A disk can be arbitrarily slow, so all file I/O runs on blocking threads, and never under a lock
//! that an async task takes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use starling_ids::NodeId;
use starling_platform::thread::spawn_blocking;
use tempfile::TempDir;

use super::Blobs;
use super::disk_layout::{DiskHasher, DiskLayout, run_blocking};
use super::fetch::{self, Destination, Download, broken};
use crate::error::{RpcErrorKind, StreamError};
use crate::record::NodeView;
use crate::supervision::TaskOwner;
use crate::transport::connector::Connector;

/// How long an unused blob stays on disk. Longer than its user may wait between getting the
/// directory and reading it.
pub const DISK_RETENTION: Duration = Duration::from_secs(900);
/// Leaves time for a few slow peers in a row.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1_800);
const MAX_DETACHED_LOOKUPS: usize = 64;

/// Resolves to the directory of a verified blob.
type Lookup = Shared<BoxFuture<'static, Option<PathBuf>>>;

/// What this process knows of one directory.
struct LocalCopy {
    used_at: Instant,
    /// A successful lookup stays, so that each copy is verified once per process.
    lookup: Option<Lookup>,
}

/// The directories under the root, by name.
#[derive(Default)]
struct Copies(BTreeMap<String, LocalCopy>);

impl Copies {
    /// A directory that this process sees for the first time counts as just used.
    fn entry(&mut self, name: &str, now: Instant) -> &mut LocalCopy {
        self.0.entry(name.to_owned()).or_insert(LocalCopy {
            used_at: now,
            lookup: None,
        })
    }

    fn touch(&mut self, name: &str, now: Instant) -> &mut LocalCopy {
        let copy = self.entry(name, now);
        copy.used_at = now;
        copy
    }

    fn is_expired(&mut self, name: &str, now: Instant) -> bool {
        now >= self.entry(name, now).used_at + DISK_RETENTION
    }

    /// Returns whether the copy is to be deleted. Its next user then starts a new lookup.
    fn forget_if_expired(&mut self, name: &str, now: Instant) -> bool {
        self.is_expired(name, now) && self.0.remove(name).is_some()
    }
}

/// A node's blobs on disk, each in a directory that is named by its digest. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("DiskBlobs({})", layout.root.display())]
pub struct DiskBlobs {
    connector: Arc<Connector>,
    layout: Arc<DiskLayout>,
    /// Async tasks take this lock, so it is never held during I/O.
    copies: Arc<Mutex<Copies>>,
    /// Held from the choice of a copy to delete until it is gone. Only blocking threads take it.
    deletion: Arc<Mutex<()>>,
    tasks: Arc<TaskOwner>,
}

impl DiskBlobs {
    /// Makes `root` the disk tier of the node that `blobs` belongs to, and serves it to other nodes.
    /// Every blob consists of `files`.
    pub fn new(blobs: &Blobs, root: PathBuf, files: &'static [&'static str]) -> Self {
        let layout = DiskLayout { root, files };
        *blobs.cache.disk.lock() = Some(layout.clone());
        Self {
            connector: blobs.connector.clone(),
            layout: Arc::new(layout),
            copies: Arc::default(),
            deletion: Arc::default(),
            tasks: Arc::new(TaskOwner::isolated(MAX_DETACHED_LOOKUPS)),
        }
    }

    /// Stores the files that `write` puts in the directory it is given, in place of any damaged
    /// copy, and returns their digest. `write` may block.
    pub async fn put(
        &self,
        write: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
    ) -> io::Result<String> {
        let disk = self.clone();
        run_blocking(move || {
            let staged = disk.layout.stage()?;
            write(staged.path())?;
            let digest = disk.layout.digest(staged.path())?;
            disk.layout.publish(staged.path(), &disk.reserve(&digest))?;
            Ok(digest)
        })
        .await
    }

    /// Returns the directory of a blob, whose contents have `digest`.
    ///
    /// If the local copy is missing or damaged, `restore` must [fetch](Self::fetch) or
    /// [put](Self::put) the blob, and return whether it did. Concurrent calls share one lookup, which
    /// continues if they are dropped.
    pub fn get<F>(
        &self,
        digest: &str,
        restore: impl FnOnce() -> F,
    ) -> BoxFuture<'static, Option<PathBuf>>
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let mut copies = self.copies.lock();
        let lookup = &mut copies.touch(digest, Instant::now()).lookup;
        lookup.take_if(|lookup| lookup.peek().is_some_and(Option::is_none));

        let lookup = lookup.get_or_insert_with(|| {
            let lookup = self.clone().look_up(digest.to_owned(), restore().boxed());
            let lookup = lookup.boxed().shared();
            self.tasks.spawner().spawn(lookup.clone().map(drop));
            lookup
        });
        lookup.clone().boxed()
    }

    async fn look_up(self, digest: String, restore: BoxFuture<'static, bool>) -> Option<PathBuf> {
        let dir = self.layout.root.join(&digest);
        let wanted = digest.clone();
        let found = run_blocking(move || self.layout.digest(&self.reserve(&wanted))).await;

        let is_intact = found.is_ok_and(|found| found == digest);
        (is_intact || restore.await).then_some(dir)
    }

    /// Copies a blob from one of `nodes`, which are asked in order.
    pub async fn fetch(&self, digest: &str, nodes: &[NodeId]) -> io::Result<()> {
        let destination = ToDisk {
            layout: &self.layout,
            address: hex::decode(digest).map_err(io::Error::other)?,
            digest,
            nodes,
        };
        let last_error = Mutex::new("no peer responded".to_owned());
        let fetching = Box::pin(fetch::fetch(&self.connector, &destination, &last_error));
        let Ok(Some(staged)) = tokio::time::timeout(FETCH_TIMEOUT, fetching).await else {
            return Err(io::Error::other(last_error.lock().clone()));
        };

        let disk = self.clone();
        let digest = digest.to_owned();
        run_blocking(move || disk.layout.publish(staged.path(), &disk.reserve(&digest))).await
    }

    /// Returns the directory of a copy, once no deletion is running or due. Blocks.
    fn reserve(&self, digest: &str) -> PathBuf {
        let _deletion = self.deletion.lock();
        self.copies.lock().touch(digest, Instant::now());
        self.layout.root.join(digest)
    }

    /// Deletes abandoned staging directories, and the blobs that have been unused for
    /// [`DISK_RETENTION`] unless `is_pinned` holds for their digest. Blocks.
    pub fn evict(&self, now: Instant, is_pinned: impl Fn(&str) -> bool) {
        self.evict_with(now, is_pinned, |dir| fs::remove_dir_all(dir));
    }

    fn evict_with(
        &self,
        now: Instant,
        is_pinned: impl Fn(&str) -> bool,
        delete: impl Fn(&Path) -> io::Result<()>,
    ) {
        let entries = fs::read_dir(&self.layout.root).into_iter().flatten();
        for entry in entries.flatten() {
            let digest = entry.file_name().display().to_string();
            if !self.copies.lock().is_expired(&digest, now) {
                continue;
            }
            if is_pinned(&digest) {
                self.copies.lock().touch(&digest, now);
                continue;
            }

            // No lock was held while `is_pinned` ran, so the copy may have been used meanwhile.
            let _deletion = self.deletion.lock();
            let is_unused = self.copies.lock().forget_if_expired(&digest, now);
            if is_unused && let Err(error) = delete(&entry.path()) {
                tracing::warn!(%digest, %error, "failed to delete an unused blob");
            }
        }
    }
}

/// A staging directory that an async task owns. A blocking thread deletes it.
struct Staged(Option<TempDir>);

impl Staged {
    fn path(&self) -> &Path {
        self.0.as_ref().expect("taken only on drop").path()
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if tokio::runtime::Handle::try_current().is_ok() {
            let dir = self.0.take();
            drop(spawn_blocking(move || drop(dir)));
        }
    }
}

/// A fetch into the disk tier.
struct ToDisk<'a> {
    layout: &'a DiskLayout,
    address: Vec<u8>,
    digest: &'a str,
    nodes: &'a [NodeId],
}

impl ToDisk<'_> {
    /// Hashes while it writes. A second pass would look like a stalled peer, and cause hedging.
    async fn write_files(&self, mut download: Download<'_>) -> Result<Staged, StreamError> {
        let files = self.layout.files;
        if download.lengths.len() != files.len() {
            return Err(broken("blob has the wrong number of files"));
        }
        let layout = DiskLayout::clone(self.layout);
        let staged = run_blocking(move || layout.stage()).await.map_err(broken)?;
        let staged = Staged(Some(staged));

        let mut hasher = DiskHasher::default();
        for (index, name) in files.iter().enumerate() {
            let mut remaining = download.lengths[index];
            hasher.start_file(remaining);

            let path = staged.path().join(name);
            let created = run_blocking(move || File::create(path)).await;
            let mut file = created.map_err(broken)?;
            while let Some(chunk) = download.next_chunk(&mut remaining).await? {
                let written = run_blocking(move || {
                    hasher.update(&chunk);
                    file.write_all(&chunk)?;
                    Ok((hasher, file))
                });
                (hasher, file) = written.await.map_err(broken)?;
            }
        }

        download.finish(hasher.finish() == self.digest).await?;
        Ok(staged)
    }
}

impl Destination for ToDisk<'_> {
    type Blob = Staged;

    const STREAM_TIMEOUT: Duration = Duration::from_secs(600);
    const MAX_REFUSED_ROUNDS: u32 = 1;

    fn address(&self) -> &[u8] {
        &self.address
    }

    fn rank_peers<'a>(&self, peers: Vec<&'a NodeView>) -> Vec<&'a NodeView> {
        let find = |node: &NodeId| peers.iter().copied().find(|it| it.record.node == *node);
        let mut ranked: Vec<_> = self.nodes.iter().filter_map(find).collect();
        // Try nodes that the failure detector suspects last, because they may not respond.
        ranked.sort_by_key(|view| view.state);
        ranked
    }

    /// The caller may have another source for the blob, so only a busy peer is worth waiting for.
    fn is_refusal(error: &StreamError) -> bool {
        !matches!(error, StreamError::Rejected(rejection) if rejection.kind == RpcErrorKind::Overloaded)
    }

    fn receive<'a>(&'a self, download: Download<'a>) -> BoxFuture<'a, Result<Staged, StreamError>> {
        self.write_files(download).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blobs::MAX_CONCURRENT_UPLOADS;
    use crate::blobs::tests::{start, wait_for};
    use crate::mesh::Mesh;
    use crate::security::ClusterKey;

    const FILES: &[&str] = &["empty", "data"];

    fn open(mesh: &Mesh, dir: &Path) -> DiskBlobs {
        let root = dir.join(format!("{}-blobs", mesh.node()));
        DiskBlobs::new(&mesh.blobs(), root, FILES)
    }

    async fn put(disk: &DiskBlobs) -> String {
        let write = |dir: &Path| {
            fs::write(dir.join("empty"), "")?;
            fs::write(dir.join("data"), "content")
        };
        disk.put(write).await.unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn fetch_waits_for_a_busy_peer_but_not_for_one_without_the_blob() {
        let key = ClusterKey::generate();
        let dir = tempfile::tempdir().unwrap();
        let holder = start(&key, "disk-a", dir.path(), &[]).await;
        let reader = start(&key, "disk-b", dir.path(), &[holder.address()]).await;
        wait_for(&reader, "the holder", |snapshot| snapshot.nodes.len() == 2).await;
        let digest = put(&open(&holder, dir.path())).await;
        let disk = open(&reader, dir.path());
        let nodes = [holder.node().clone()];

        let missing = disk.fetch("0123456789abcdef", &nodes).await.unwrap_err();
        assert!(missing.to_string().contains("not found"), "{missing}");

        let permits = holder.blobs().cache.disk_upload_permits.clone();
        let busy = permits.acquire_many(MAX_CONCURRENT_UPLOADS as u32).await;
        let mut fetching = Box::pin(disk.fetch(&digest, &nodes));
        let waited = tokio::time::timeout(Duration::from_millis(300), &mut fetching).await;
        assert!(waited.is_err(), "{waited:?}");

        // The memory tier has its own limit.
        let card = holder.blobs().put(&b"card"[..]).unwrap();
        reader.blobs().get(card, FETCH_TIMEOUT).await.unwrap();

        drop(busy);
        fetching.await.unwrap();
        let copy = disk.get(&digest, || async { false }).await.unwrap();
        assert_eq!(fs::read(copy.join("data")).unwrap(), b"content");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn slow_deletion_blocks_no_request_and_takes_no_files_from_one() {
        let dir = tempfile::tempdir().unwrap();
        let mesh = start(&ClusterKey::generate(), "disk-c", dir.path(), &[]).await;
        let disk = open(&mesh, dir.path());
        let digest = put(&disk).await;
        let lookup = Mutex::new(None);

        let is_pinned = |_: &str| {
            assert!(!disk.copies.is_locked());
            false
        };
        let delete = |dir: &Path| {
            assert!(!disk.copies.is_locked());
            let store = disk.clone();
            let restore = || async move { !put(&store).await.is_empty() };
            *lookup.lock() = Some(disk.get(&digest, restore));
            // Gives a lookup that ignored the deletion the time to verify the files.
            std::thread::park_timeout(Duration::from_millis(100));
            fs::remove_dir_all(dir)
        };
        disk.evict_with(Instant::now() + DISK_RETENTION, is_pinned, delete);

        let copy = lookup.into_inner().unwrap().await.unwrap();
        assert_eq!(fs::read(copy.join("data")).unwrap(), b"content");
    }
}
