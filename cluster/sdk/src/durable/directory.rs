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
//!
//! A write creates its `.state` file and then renames the `.head` file that it has read. Names are
//! never reused, so the rename fails if another write came first.

use std::io;

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutPayload};

use super::versioned::{StoreError, StoreFuture, Version, VersionedStore, if_found, write_error};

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

    fn file(self, path: &Path, extension: &str) -> Path {
        path.clone().join(format!("{self}.{extension}"))
    }

    /// Returns whether a version can never become current once `current` is.
    fn is_superseded_by(self, current: Self) -> bool {
        self != current && (self.lineage != current.lineage || self.sequence <= current.sequence)
    }
}

#[derive(Debug)]
pub(super) struct Directory(LocalFileSystem);

impl Directory {
    pub(super) async fn create(dir: &std::path::Path) -> Result<Self, StoreError> {
        // States may hold prompts.
        let mut builder = tokio::fs::DirBuilder::new();
        let created = builder.recursive(true).mode(0o700).create(dir).await;
        created.map_err(|error| io::Error::other(format!("{}: {error}", dir.display())))?;

        Ok(Self(
            LocalFileSystem::new_with_prefix(dir)?.with_fsync(true),
        ))
    }

    async fn read(&self, file: &Path) -> Result<Option<Bytes>, StoreError> {
        if_found(async { self.0.get(file).await?.bytes().await }.await)
    }

    /// Finds the current version, and removes the files of writes that failed or were cut short.
    async fn find_head(&self, path: &Path, root: &[u8]) -> Result<Option<Stem>, StoreError> {
        let listing = self.0.list_with_delimiter(Some(path)).await?;
        let files = listing.objects.iter().filter_map(|object| {
            let (stem, extension) = object.location.filename()?.split_once('.')?;
            Some((Stem::parse(stem)?, extension, &object.location))
        });

        let heads = files.clone().filter(|(stem, extension, _)| {
            *extension == HEAD && stem.lineage.to_be_bytes() == root
        });
        let Some(head) = heads
            .map(|(stem, ..)| stem)
            .max_by_key(|stem| stem.sequence)
        else {
            return Ok(None);
        };

        for (.., file) in files.filter(|(stem, ..)| stem.is_superseded_by(head)) {
            self.discard(file).await;
        }
        Ok(Some(head))
    }

    /// Makes `next` the current version, if `previous` still is.
    async fn commit(
        &self,
        path: &Path,
        previous: Option<Stem>,
        next: Stem,
    ) -> Result<(), StoreError> {
        let head = next.file(path, HEAD);
        if let Some(previous) = previous {
            let renamed = self.0.rename(&previous.file(path, HEAD), &head).await;
            return if_found(renamed)?.ok_or(StoreError::Conflict);
        }

        self.0.put(&head, PutPayload::new()).await?;
        let lineage = next.lineage.to_be_bytes().to_vec();
        let root = path.clone().join(ROOT);
        let created = self
            .0
            .put_opts(&root, lineage.into(), PutMode::Create.into())
            .await;
        created.map(drop).map_err(write_error)
    }

    /// The next load removes a file that stays behind.
    async fn discard(&self, file: &Path) {
        self.0.delete(file).await.ok();
    }
}

impl VersionedStore for Directory {
    fn plain(&self) -> &dyn ObjectStore {
        &self.0
    }

    fn load<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, Option<(Version, Bytes)>> {
        Box::pin(async move {
            let Some(root) = self.read(&path.clone().join(ROOT)).await? else {
                return Ok(None);
            };
            for _ in 0..MAX_LOAD_ATTEMPTS {
                if let Some(head) = self.find_head(path, &root).await?
                    && let Some(bytes) = self.read(&head.file(path, STATE)).await?
                {
                    return Ok(Some((head.to_version(), bytes)));
                }
            }
            Err(StoreError::NoCurrentVersion(path.clone()))
        })
    }

    fn is_current<'a>(
        &'a self,
        path: &'a Path,
        version: Option<&'a Version>,
    ) -> StoreFuture<'a, bool> {
        Box::pin(async move {
            let file = match version {
                Some(version) => Stem::from_version(path, version)?.file(path, HEAD),
                None => path.clone().join(ROOT),
            };
            Ok(if_found(self.0.head(&file).await)?.is_some() == version.is_some())
        })
    }

    fn save<'a>(
        &'a self,
        path: &'a Path,
        previous: Option<&'a Version>,
        payload: PutPayload,
    ) -> StoreFuture<'a, Version> {
        Box::pin(async move {
            let previous = previous.map(|version| Stem::from_version(path, version));
            let previous = previous.transpose()?;
            let next = Stem {
                lineage: previous.map_or_else(rand::random, |stem| stem.lineage),
                sequence: previous.map_or(0, |stem| stem.sequence + 1),
                random: rand::random(),
            };

            self.0.put(&next.file(path, STATE), payload).await?;
            self.commit(path, previous, next).await?;

            if let Some(previous) = previous {
                self.discard(&previous.file(path, STATE)).await;
            }
            Ok(next.to_version())
        })
    }

    fn remove<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, ()> {
        Box::pin(async move {
            let store = self.0.clone().with_automatic_cleanup(true);
            let files: Vec<_> = store.list(Some(path)).try_collect().await?;
            for file in files {
                store.delete(&file.location).await?;
            }
            Ok(())
        })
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
            (lineage, 2, STATE, true),
            (!lineage, 9, HEAD, false),
        ] {
            let stem = Stem {
                lineage,
                sequence,
                random: 0,
            };
            let file = stem.file(&path, extension);
            store.0.put(&file, "lost".into()).await.unwrap();

            assert_eq!(store.load(&path).await.unwrap().unwrap().1, "new");
            assert_eq!(
                store.read(&file).await.unwrap().is_some(),
                is_kept,
                "{file}"
            );
        }
    }
}
