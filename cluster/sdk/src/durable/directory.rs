//! Compare-and-swap in a directory. A file system has no conditional overwrite, and a lock would
//! let a frozen process block a key, but only one process can rename a given file.
//!
//! Each object is a directory with these files:
//!
//! | File | Content |
//! |---|---|
//! | `root` | The lineage: a random number from the first write. Created once, exclusively. |
//! | `LINEAGE-SEQUENCE-RANDOM.state` | One version of the object |
//! | `LINEAGE-SEQUENCE-RANDOM.head` | Empty. Names the current version. |
//! | `LINEAGE-SEQUENCE-RANDOM.root` | Exists during the first write, which links it as `root`. |
//! | `entry.ENTRY` | Belongs to the [reminder index](super::index::BucketIndex). |
//!
//! A write creates its `.state` file and then renames the `.head` file that it has read. Names are
//! never reused, so the rename fails if another write came first. It removes the files that it no
//! longer needs only once that is on disk, so a version without leftovers is durable.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryFutureExt, stream};
use object_store::PutPayload;
use object_store::path::Path;

use super::files::{blocking, create_dirs, if_exists, list_names, sync_dir, write_new};
use super::versioned::{StoreError, StoreFuture, StoreStream, Version, VersionedStore};

const ROOT: &str = "root";
const STATE: &str = "state";
const HEAD: &str = "head";
/// A load starts again when a write replaces the version that it has listed.
const MAX_LOAD_ATTEMPTS: usize = 16;

/// The name of one version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("{lineage:x}-{sequence:x}-{random:x}")]
struct Stem {
    lineage: u64,
    sequence: u64,
    random: u64,
}

impl Stem {
    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text
            .split('-')
            .map(|part| u64::from_str_radix(part, 16).ok());
        Some(Self {
            lineage: numbers.next()??,
            sequence: numbers.next()??,
            random: numbers.next()??,
        })
    }

    fn from_version(path: &Path, version: &Version) -> Result<Self, StoreError> {
        let stem = version.e_tag.as_deref().and_then(Self::parse);
        stem.ok_or_else(|| StoreError::Format(path.clone()))
    }

    fn to_version(self) -> Version {
        Version {
            e_tag: Some(self.to_string()),
            version: None,
        }
    }

    /// Splits a file name into its stem and its extension.
    fn of_file(name: &str) -> Option<(Self, &str)> {
        let (stem, extension) = name.split_once('.')?;
        Some((Self::parse(stem)?, extension))
    }

    fn file(self, dir: &FilePath, extension: &str) -> PathBuf {
        dir.join(format!("{self}.{extension}"))
    }

    /// Returns whether a version can never become current once `current` is.
    fn is_superseded_by(self, current: Self) -> bool {
        self != current && (self.lineage != current.lineage || self.sequence <= current.sequence)
    }
}

/// The files of one object at one moment.
struct Listing {
    head: Stem,
    /// The files that neither the current version nor a write that can still succeed needs.
    leftovers: Vec<String>,
}

impl Listing {
    /// Returns `None` if the names lack a head, as they can during a rename.
    fn new(mut names: Vec<String>, root: &[u8]) -> Option<Self> {
        let files = names.iter().filter_map(|name| Stem::of_file(name));
        let heads = files
            .filter(|(stem, extension)| *extension == HEAD && stem.lineage.to_be_bytes() == root);
        let head = heads.map(|(stem, _)| stem).max_by_key(|s| s.sequence)?;

        // Format 2 staged each file as `NAME#NUMBER`.
        names.retain(|name| match Stem::of_file(name) {
            Some((stem, extension)) if stem == head => ![STATE, HEAD].contains(&extension),
            Some((stem, _)) => stem.is_superseded_by(head),
            None => name.starts_with("root#"),
        });
        Some(Self {
            head,
            leftovers: names,
        })
    }
}

/// The blocking operations on one object.
struct ObjectDir {
    store: Arc<FilePath>,
    path: Path,
    dir: PathBuf,
}

impl ObjectDir {
    /// Calls `read` with the current listing until it finds what it needs. Returns `None` if the
    /// object does not exist.
    fn with_listing<T>(
        &self,
        read: impl Fn(Listing) -> io::Result<Option<T>>,
    ) -> Result<Option<T>, StoreError> {
        let Some(root) = if_exists(fs::read(self.dir.join(ROOT)))? else {
            return Ok(None);
        };
        for _ in 0..MAX_LOAD_ATTEMPTS {
            if let Some(listing) = Listing::new(list_names(&self.dir)?, &root)
                && let Some(found) = read(listing)?
            {
                return Ok(Some(found));
            }
        }
        Err(StoreError::NoCurrentVersion(self.path.clone()))
    }

    fn load(&self) -> Result<Option<(Version, Bytes)>, StoreError> {
        self.with_listing(|Listing { head, leftovers }| {
            let Some(content) = if_exists(fs::read(head.file(&self.dir, STATE)))? else {
                return Ok(None);
            };
            if !leftovers.is_empty() {
                sync_dir(&self.dir)?;
                // A store that has become read-only can still be read.
                self.remove_files(&leftovers).ok();
            }
            Ok(Some((head.to_version(), content.into())))
        })
    }

    fn purge(&self) -> Result<(), StoreError> {
        let purged = self.with_listing(|listing| {
            if !listing.leftovers.is_empty() {
                sync_dir(&self.dir)?;
                self.remove_files(&listing.leftovers)?;
            }
            // Also covers the removals of the last save.
            sync_dir(&self.dir).map(Some)
        });
        purged.map(drop)
    }

    fn remove_files(&self, names: &[String]) -> io::Result<()> {
        let remove = |name| if_exists(fs::remove_file(self.dir.join(name))).map(drop);
        names.iter().try_for_each(remove)
    }

    fn save(&self, previous: Option<Stem>, payload: &PutPayload) -> Result<Version, StoreError> {
        let next = Stem {
            lineage: previous.map_or_else(rand::random, |stem| stem.lineage),
            sequence: previous.map_or(0, |stem| stem.sequence + 1),
            random: rand::random(),
        };
        if previous.is_none() {
            create_dirs(&self.store, &self.dir)?;
        }
        write_new(&next.file(&self.dir, STATE), payload)?;

        let Some(obsolete) = self.commit(previous, next)? else {
            // The state must not outlive a deletion that came first.
            self.purge().ok();
            return Err(StoreError::Conflict);
        };
        sync_dir(&self.dir)?;

        // The next load removes a file that stays behind.
        fs::remove_file(obsolete).ok();
        Ok(next.to_version())
    }

    /// Makes `next` the current version, if `previous` still is. Returns the file that this makes
    /// obsolete, or `None` if another write came first.
    fn commit(&self, previous: Option<Stem>, next: Stem) -> io::Result<Option<PathBuf>> {
        let dir = &self.dir;
        if let Some(previous) = previous {
            sync_dir(dir)?;
            let renamed = fs::rename(previous.file(dir, HEAD), next.file(dir, HEAD));
            return Ok(if_exists(renamed)?.map(|()| previous.file(dir, STATE)));
        }

        let root = next.file(dir, ROOT);
        write_new(&next.file(dir, HEAD), &PutPayload::new())?;
        write_new(&root, &next.lineage.to_be_bytes().to_vec().into())?;
        sync_dir(dir)?;
        match fs::hard_link(&root, dir.join(ROOT)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(None),
            // A load removes the files of another lineage.
            linked => Ok(if_exists(linked)?.map(|()| root)),
        }
    }
}

#[derive(Debug)]
pub(super) struct Directory(pub(super) Arc<FilePath>);

impl Directory {
    pub(super) async fn create(dir: &FilePath) -> Result<Self, StoreError> {
        let dir = dir.to_owned();
        blocking(move || {
            // States may hold prompts.
            let created = fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&dir);
            created.map_err(|error| io::Error::other(format!("{}: {error}", dir.display())))?;
            Ok(Self(fs::canonicalize(dir)?.into()))
        })
        .await
    }

    fn object(&self, path: &Path) -> ObjectDir {
        ObjectDir {
            store: self.0.clone(),
            path: path.clone(),
            dir: self.0.join(path.as_ref()),
        }
    }
}

impl VersionedStore for Directory {
    fn list(&self, prefix: &Path) -> StoreStream<'static, Path> {
        let ObjectDir { path, dir, .. } = self.object(prefix);
        let paths = blocking(move || Ok(list_names(&dir)?)).map_ok(|names| {
            stream::iter(names).map(move |name| Ok(path.clone().join(name.as_str())))
        });
        paths.try_flatten_stream().boxed()
    }

    fn load<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, Option<(Version, Bytes)>> {
        let object = self.object(path);
        blocking(move || object.load())
    }

    fn is_current<'a>(
        &'a self,
        path: &'a Path,
        version: Option<&'a Version>,
    ) -> StoreFuture<'a, bool> {
        Box::pin(async move {
            let dir = self.0.join(path.as_ref());
            let file = match version {
                Some(version) => Stem::from_version(path, version)?.file(&dir, HEAD),
                None => dir.join(ROOT),
            };
            // Unlike `stat`, opening a file makes an NFS client ask its server.
            let exists = blocking(move || Ok(if_exists(fs::File::open(file))?.is_some()));
            Ok(exists.await? == version.is_some())
        })
    }

    fn save<'a>(
        &'a self,
        path: &'a Path,
        previous: Option<&'a Version>,
        payload: PutPayload,
    ) -> StoreFuture<'a, Version> {
        let object = self.object(path);
        let previous = previous.map(|version| Stem::from_version(path, version));
        blocking(move || object.save(previous.transpose()?, &payload))
    }

    fn purge<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, ()> {
        let object = self.object(path);
        blocking(move || object.purge())
    }

    fn remove<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, ()> {
        let dir = self.0.join(path.as_ref());
        blocking(move || Ok(if_exists(fs::remove_dir_all(dir)).map(drop)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn load_removes_the_files_of_lost_writes_but_not_of_one_in_progress() {
        let dir = tempfile::tempdir().unwrap();
        let store = Directory::create(dir.path()).await.unwrap();
        let path = Path::from("object");
        let first = store.save(&path, None, "old".into()).await.unwrap();
        let second = store.save(&path, Some(&first), "new".into()).await.unwrap();
        let lineage = Stem::from_version(&path, &second).unwrap().lineage;

        for (lineage, sequence, extension, is_kept) in [
            (lineage, 0, STATE, false),
            (lineage, 1, STATE, false),
            (lineage, 1, "state#1", false),
            (lineage, 2, STATE, true),
            (!lineage, 9, HEAD, false),
            (!lineage, 0, ROOT, false),
        ] {
            let stem = Stem {
                lineage,
                sequence,
                random: 0,
            };
            let file = stem.file(&dir.path().join("object"), extension);
            fs::write(&file, "lost").unwrap();

            assert_eq!(store.load(&path).await.unwrap().unwrap().1, "new");
            assert_eq!(file.exists(), is_kept, "{file:?}");
        }
    }

    #[tokio::test]
    async fn write_that_loses_a_race_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let store = Directory::create(dir.path()).await.unwrap();
        let path = Path::from("object");
        let first = store.save(&path, None, "old".into()).await.unwrap();
        store.save(&path, Some(&first), "new".into()).await.unwrap();

        for stale in [None, Some(&first)] {
            let saved = store.save(&path, stale, "lost".into()).await;
            assert!(matches!(saved, Err(StoreError::Conflict)));
            assert_eq!(list_names(&dir.path().join("object")).unwrap().len(), 3);
        }
    }
}
