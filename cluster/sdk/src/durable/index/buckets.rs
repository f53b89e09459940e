//! The index of a directory. A file system lists names in no order, so the entries lie in a
//! hierarchical timing wheel: `Due/KIND/START/START/START/ENTRY`, where each bucket is named by its
//! first second. A scan enters only the buckets that have begun.
//!
//! An entry is written as `entry.ENTRY` in the directory of its state, and then linked into its
//! bucket. A deletion thereby finds the entries that a crash has left behind, which hold the key.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryFutureExt, stream};
use object_store::PutPayload;
use object_store::path::Path;

use super::{ReminderIndex, sorted};
use crate::durable::files::{blocking, create_dirs, if_exists, list_names, sync_dir, write_new};
use crate::durable::record::IndexEntry;
use crate::durable::versioned::{StoreFuture, StoreStream};

/// Not a valid kind, so no actor has this path.
const PREFIX: &str = "Due";
/// The seconds in a bucket of each level: 194 days, 18 hours and 4 minutes.
const BUCKET_SECS: [u64; 3] = [1 << 24, 1 << 16, 1 << 8];
/// A bucket is kept this long after its end, because reminders for the present still arrive.
const GRACE_SECS: u64 = 60;
const LINK_PREFIX: &str = "entry.";
/// A scan can remove a past bucket while an overdue entry is written to it, once for each level.
const MAX_ATTEMPTS: usize = 8;

/// Holds the store's directory.
#[derive(Debug, Clone)]
pub(in crate::durable) struct BucketIndex(pub(in crate::durable) Arc<FilePath>);

impl BucketIndex {
    /// Moves the entries of format 2, which has the layout of [`sorted`], into their buckets. Each
    /// move is one rename, so this can be interrupted, repeated and run by several nodes at once.
    pub(in crate::durable) fn migrate(self) -> StoreFuture<'static, ()> {
        blocking(move || {
            let flat = self.0.join(sorted::PREFIX);
            for kind in list_names(&flat)? {
                if flat.join(&kind).is_dir() {
                    self.migrate_kind(&flat.join(&kind), &self.0.join(PREFIX).join(&kind))?;
                }
            }
            fs::remove_dir(flat).ok();
            Ok(())
        })
    }

    fn migrate_kind(&self, flat: &FilePath, wheel: &FilePath) -> io::Result<()> {
        let names = list_names(flat)?;
        tracing::info!(count = names.len(), "moving reminders to store format 3");

        let mut buckets = BTreeSet::new();
        for name in names {
            let source = flat.join(&name);
            if let Some(entry) = IndexEntry::parse(&name) {
                let bucket = wheel.join(PathBuf::from_iter(bucket_names(entry)));
                // If the source is missing, another node has moved it.
                self.in_dir(&bucket, || match fs::rename(&source, bucket.join(&name)) {
                    Err(_) if matches!(source.try_exists(), Ok(false)) => Ok(()),
                    moved => moved,
                })?;
                buckets.insert(bucket);
            } else if name.contains('#') {
                // A write that was cut short.
                if_exists(fs::remove_file(source))?;
            }
        }

        for bucket in buckets {
            if_exists(sync_dir(&bucket))?;
        }
        fs::remove_dir(flat).ok();
        Ok(())
    }

    /// Runs `write`, and creates `dir` if it fails for the lack of it.
    fn in_dir(&self, dir: &FilePath, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        for _ in 1..MAX_ATTEMPTS {
            if if_exists(write())?.is_some() {
                return Ok(());
            }
            if_exists(create_dirs(&self.0, dir))?;
        }
        write()
    }

    fn file(&self, path: &Path) -> PathBuf {
        self.0.join(path.as_ref())
    }

    fn link(&self, path: &Path, state: &Path) -> PathBuf {
        let name = path.filename().unwrap_or_default();
        self.file(state).join(format!("{LINK_PREFIX}{name}"))
    }
}

impl ReminderIndex for BucketIndex {
    fn path(&self, kind: &str, entry: IndexEntry) -> Path {
        let names = bucket_names(entry).into_iter().chain([entry.to_string()]);
        names.fold(Path::from_iter([PREFIX, kind]), Path::join)
    }

    fn put<'a>(
        &'a self,
        path: &'a Path,
        state: &'a Path,
        payload: PutPayload,
    ) -> StoreFuture<'a, ()> {
        let index = self.clone();
        let file = self.file(path);
        let state_dir = self.file(state);
        let link = self.link(path, state);
        blocking(move || {
            let bucket = file.parent().expect("an entry lies in a bucket");
            index.in_dir(&state_dir, || write_new(&link, &payload))?;
            index.in_dir(bucket, || match fs::hard_link(&link, &file) {
                // A deletion has removed it, so the record will conflict.
                Err(_) if matches!(link.try_exists(), Ok(false)) => Ok(()),
                linked => linked.and_then(|()| sync_dir(bucket)),
            })?;
            Ok(())
        })
    }

    fn get<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, Option<Bytes>> {
        let file = self.file(path);
        blocking(move || Ok(if_exists(fs::read(file))?.map(Bytes::from)))
    }

    fn remove<'a>(&'a self, path: &'a Path, state: &'a Path) -> StoreFuture<'a, ()> {
        let files = [self.file(path), self.link(path, state)];
        blocking(move || {
            for file in files {
                if_exists(fs::remove_file(file))?;
            }
            Ok(())
        })
    }

    fn entries_of<'a>(&'a self, state: &'a Path) -> StoreFuture<'a, Vec<IndexEntry>> {
        let dir = self.file(state);
        blocking(move || {
            let parse = |name: &String| IndexEntry::parse(name.strip_prefix(LINK_PREFIX)?);
            Ok(list_names(&dir)?.iter().filter_map(parse).collect())
        })
    }

    fn due(&self, kind: &str, until_secs: u64) -> StoreStream<'static, IndexEntry> {
        let wheel = self.file(&Path::from_iter([PREFIX, kind]));
        let scan = blocking(move || {
            let mut due = Vec::new();
            collect_due(&wheel, &BUCKET_SECS, until_secs, &mut due)?;
            Ok(stream::iter(due).map(Ok))
        });
        scan.try_flatten_stream().boxed()
    }
}

fn bucket_names(entry: IndexEntry) -> [String; 3] {
    BUCKET_SECS.map(|secs| (entry.due_secs / secs * secs).to_string())
}

/// Adds the entries under `dir` that are due by `until_secs`, and removes past buckets that are
/// empty. `levels` has the lengths of the buckets below `dir`.
fn collect_due(
    dir: &FilePath,
    levels: &[u64],
    until_secs: u64,
    due: &mut Vec<IndexEntry>,
) -> io::Result<()> {
    for name in list_names(dir)? {
        if let Some((length, lower)) = levels.split_first() {
            let Some(start) = name.parse::<u64>().ok().filter(|secs| *secs <= until_secs) else {
                continue;
            };
            collect_due(&dir.join(&name), lower, until_secs, due)?;
            if start + length + GRACE_SECS < until_secs {
                fs::remove_dir(dir.join(&name)).ok();
            }
        } else if let Some(entry) = IndexEntry::parse(&name) {
            due.extend((entry.due_secs <= until_secs).then_some(entry));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;

    use super::*;

    const KIND: &str = "kind";
    /// The first second of a bucket at every level.
    const NOW: u64 = 100 << 24;

    fn entry(due_secs: u64) -> IndexEntry {
        IndexEntry::parse(&format!("{due_secs}-1-7")).unwrap()
    }

    async fn put(index: &BucketIndex, due_secs: u64) -> PathBuf {
        let path = index.path(KIND, entry(due_secs));
        index
            .put(&path, &Path::from("kind/hash"), "key".into())
            .await
            .unwrap();
        index.file(&path)
    }

    async fn due(index: &BucketIndex, until_secs: u64) -> Vec<u64> {
        let times = index.due(KIND, until_secs).map_ok(|entry| entry.due_secs);
        let mut times: Vec<_> = times.try_collect().await.unwrap();
        times.sort_unstable();
        times
    }

    #[tokio::test]
    async fn scan_finds_exactly_the_due_entries_at_the_edges_of_every_level() {
        let dir = tempfile::tempdir().unwrap();
        let index = BucketIndex(dir.path().into());
        let edges = [0, 1 << 8, 1 << 16, 1 << 24].map(|secs| [NOW + secs - 1, NOW + secs]);
        let times = edges.concat();
        for secs in &times {
            put(&index, *secs).await;
        }

        for (position, until_secs) in times.iter().enumerate() {
            assert_eq!(due(&index, *until_secs).await, times[..=position]);
        }
    }

    #[tokio::test]
    async fn scan_does_not_enter_a_bucket_before_it_begins() {
        for length in BUCKET_SECS {
            let dir = tempfile::tempdir().unwrap();
            let index = BucketIndex(dir.path().into());
            let file = put(&index, NOW + length).await;

            // Listing a file fails.
            let bucket = file.parent().unwrap();
            fs::remove_dir_all(bucket).unwrap();
            fs::write(bucket, "").unwrap();

            assert!(due(&index, NOW + length - 1).await.is_empty());
            assert!(index.due(KIND, NOW + length).next().await.unwrap().is_err());
        }
    }

    #[tokio::test]
    async fn scan_removes_past_buckets_that_are_empty() {
        let dir = tempfile::tempdir().unwrap();
        let index = BucketIndex(dir.path().into());
        let file = put(&index, NOW - 1).await;
        fs::remove_file(file).unwrap();

        assert!(due(&index, NOW + 2 * GRACE_SECS).await.is_empty());
        let wheel = dir.path().join(PREFIX).join(KIND);
        assert!(list_names(&wheel).unwrap().is_empty());

        put(&index, NOW - 2).await;
        for _ in 0..2 {
            assert_eq!(due(&index, NOW + 2 * GRACE_SECS).await, [NOW - 2]);
        }
    }

    #[tokio::test]
    async fn migration_continues_after_an_interruption_on_several_nodes_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let index = BucketIndex(dir.path().into());
        let flat = dir.path().join(sorted::PREFIX).join(KIND);
        fs::create_dir_all(&flat).unwrap();
        let times = Vec::from_iter((0..40).map(|step| NOW + 100 * step));
        for secs in &times {
            fs::write(flat.join(entry(*secs).to_string()), "key").unwrap();
        }
        fs::write(flat.join(format!("{}#1", entry(NOW))), "ke").unwrap();

        // A file in the place of a bucket stops the first attempt.
        let last = index.file(&index.path(KIND, entry(times[39])));
        let obstacle = last.parent().unwrap();
        fs::create_dir_all(obstacle.parent().unwrap()).unwrap();
        fs::write(obstacle, "").unwrap();
        index.clone().migrate().await.unwrap_err();
        fs::remove_file(obstacle).unwrap();

        tokio::try_join!(index.clone().migrate(), index.clone().migrate()).unwrap();
        assert_eq!(due(&index, times[39]).await, times);
        assert_eq!(fs::read(last).unwrap(), b"key");
        assert!(!flat.exists());
    }
}
