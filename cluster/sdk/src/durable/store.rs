//! The store that holds the states of durable actors.
//!
//! A state is the object `KIND/SHA256(KEY)`. Every object consists of a format byte, 16 random
//! bytes, the XXH3 checksum of its content, and the content. The random bytes give each write an
//! entity tag of its own.
//!
//! The object `Store-ID` identifies the store, and distinguishes an empty one from one that is not mounted. Its
//! format byte is that of the store as a whole: 2, or 3 for a directory with a [`BucketIndex`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future, stream};
use object_store::path::Path;
use object_store::{ObjectStore, PutPayload};
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use twox_hash::XxHash3_64;

use super::conditional_put::ConditionalPut;
use super::directory::Directory;
use super::index::{BucketIndex, ReminderIndex, SortedIndex};
use super::record::IndexEntry;
use super::versioned::{StoreError, StoreStream, Version, VersionedStore};
use crate::call::codec::decode;

const FORMAT: u8 = 2;
/// Keeps out the releases that would not find a directory's reminders.
const DIRECTORY_FORMAT: u8 = 3;
/// Not a valid kind, so no actor has this path.
const ID_PATH: &str = "Store-ID";
const PROBE_PREFIX: &str = "Probe-";
const CHECKSUM_OFFSET: usize = 17;
const HEADER_BYTES: usize = CHECKSUM_OFFSET + 8;
const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Where durable actors keep their state. Cheap to clone.
#[derive(Debug, Clone)]
pub struct StateStore {
    objects: Arc<dyn VersionedStore>,
    index: Arc<dyn ReminderIndex>,
    id: Bytes,
}

struct StoreId {
    id: Bytes,
    format: u8,
    version: Version,
}

impl StateStore {
    /// Opens a directory, which is created if it is missing, or `s3://BUCKET/PREFIX`. S3 needs the
    /// `s3` feature, and reads `AWS_ENDPOINT`, `AWS_ACCESS_KEY_ID` and the other usual variables.
    ///
    /// # Errors
    /// Fails if the store cannot be written, ignores conditional writes, or has a newer format.
    pub async fn open(location: &str) -> Result<Self, StoreError> {
        match location.split_once("://") {
            None => Self::open_directory(location.as_ref()).await,
            #[cfg(feature = "s3")]
            Some(("s3", rest)) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let builder = object_store::aws::AmazonS3Builder::from_env();
                let bucket = builder.with_bucket_name(bucket).build()?;
                Self::new(Arc::new(object_store::prefix::PrefixStore::new(
                    bucket, prefix,
                )))
                .await
            }
            Some((scheme, _)) => Err(StoreError::UnsupportedScheme(scheme.to_owned())),
        }
    }

    /// Uses any store that supports `PutMode::Create` and `PutMode::Update`. Unless it lists
    /// objects in lexicographic order, every search for due reminders reads all their names.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub async fn new(store: Arc<dyn ObjectStore>) -> Result<Self, StoreError> {
        Self::checked(ConditionalPut(store.clone()), SortedIndex(store), FORMAT).await
    }

    /// Opens a directory, whatever its name looks like.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub async fn open_directory(dir: &std::path::Path) -> Result<Self, StoreError> {
        let objects = Directory::create(dir).await?;
        let index = BucketIndex(objects.0.clone());

        // The format changes first, so that no older release opens a half-moved index.
        let store = Self::checked(objects, index.clone(), DIRECTORY_FORMAT).await?;
        index.migrate().await?;
        Ok(store)
    }

    async fn checked(
        objects: impl VersionedStore + 'static,
        index: impl ReminderIndex + 'static,
        format: u8,
    ) -> Result<Self, StoreError> {
        let mut store = Self {
            objects: Arc::new(objects),
            index: Arc::new(index),
            id: Bytes::new(),
        };
        let probe = Path::from(probe_name());

        let checked = store.check_conditions(&probe).await;
        let removed = store.remove(&probe).await;
        checked.and(removed)?;

        store.id = store.read_or_create_id(format).await?;
        Ok(store)
    }

    /// Also raises the store's format to `format`.
    async fn read_or_create_id(&self, format: u8) -> Result<Bytes, StoreError> {
        let (previous, id) = match self.read_id().await? {
            Some(found) if found.format > format => {
                return Err(StoreError::NewerFormat(found.format));
            }
            Some(found) if found.format == format => return Ok(found.id),
            Some(found) => (Some(found.version), found.id),
            None => (None, Bytes::copy_from_slice(&rand::random::<[u8; 8]>())),
        };

        let path = Path::from(ID_PATH);
        let save = self
            .objects
            .save(&path, previous.as_ref(), seal(format, id));
        match with_timeout(save).await {
            Ok(_) | Err(StoreError::Conflict) => {}
            Err(error) => return Err(error),
        }
        Ok(self.read_id().await?.ok_or(StoreError::Replaced)?.id)
    }

    async fn read_id(&self) -> Result<Option<StoreId>, StoreError> {
        let path = Path::from(ID_PATH);
        let Some((version, object)) = with_timeout(self.objects.load(&path)).await? else {
            return Ok(None);
        };
        let format = object.first().map_or(FORMAT, |byte| FORMAT.max(*byte));
        Ok(Some(StoreId {
            id: unseal(format, &path, &object)?,
            format,
            version,
        }))
    }

    /// A missing state only counts as new in the store that was opened.
    async fn check_id(&self) -> Result<(), StoreError> {
        match self.read_id().await? {
            Some(found) if found.id == self.id => Ok(()),
            _ => Err(StoreError::Replaced),
        }
    }

    /// Returns 16 hexadecimal digits that are the same for all who open this store.
    pub fn id(&self) -> String {
        hex::encode(&self.id)
    }

    /// Tries a second creation and a stale update, which must both fail.
    async fn check_conditions(&self, probe: &Path) -> Result<(), StoreError> {
        let first = self.save(probe, None, Bytes::new()).await?;
        self.save(probe, Some(&first), Bytes::new()).await?;

        for stale in [None, Some(&first)] {
            match self.save(probe, stale, Bytes::new()).await {
                Ok(_) => return Err(StoreError::Unconditional),
                Err(StoreError::Conflict) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub(super) async fn load(&self, path: &Path) -> Result<Option<(Version, Bytes)>, StoreError> {
        let state = self.read(path).await?;
        if state.is_none() {
            self.check_id().await?;
        }
        Ok(state)
    }

    async fn read(&self, path: &Path) -> Result<Option<(Version, Bytes)>, StoreError> {
        let Some((version, object)) = with_timeout(self.objects.load(path)).await? else {
            return Ok(None);
        };
        Ok(Some((version, unseal(FORMAT, path, &object)?)))
    }

    pub(super) async fn is_current(
        &self,
        path: &Path,
        version: Option<&Version>,
    ) -> Result<bool, StoreError> {
        if version.is_none() {
            self.check_id().await?;
        }
        with_timeout(self.objects.is_current(path, version)).await
    }

    pub(super) async fn save(
        &self,
        path: &Path,
        previous: Option<&Version>,
        state: Bytes,
    ) -> Result<Version, StoreError> {
        with_timeout(self.objects.save(path, previous, seal(FORMAT, state))).await
    }

    pub(super) async fn purge(&self, path: &Path) -> Result<(), StoreError> {
        with_timeout(self.objects.purge(path)).await
    }

    /// Checks that the store is still there, and that `kind` can save a state of `size` bytes.
    pub(super) async fn probe(&self, kind: &str, size: usize) -> Result<(), StoreError> {
        self.check_id().await?;

        let probe = Path::from_iter([kind, &probe_name()]);
        let saved = self.save(&probe, None, vec![0; size].into()).await;
        let removed = self.remove(&probe).await;
        saved.and(removed)
    }

    /// Lists the states of `kind`.
    pub(super) fn list(&self, kind: &str) -> StoreStream<'static, Path> {
        let is_probe = |name: &str| name.starts_with(PROBE_PREFIX);
        self.list_paths(&Path::from_iter([kind]))
            .try_filter(move |path| future::ready(!path.filename().is_some_and(is_probe)))
            .boxed()
    }

    pub(super) fn list_paths(&self, prefix: &Path) -> StoreStream<'static, Path> {
        with_item_timeout(self.objects.list(prefix))
    }

    pub(super) async fn remove(&self, path: &Path) -> Result<(), StoreError> {
        with_timeout(self.objects.remove(path)).await
    }

    pub(super) async fn put_entry(
        &self,
        kind: &str,
        entry: IndexEntry,
        state: &Path,
        content: Bytes,
    ) -> Result<(), StoreError> {
        let path = self.index.path(kind, entry);
        with_timeout(self.index.put(&path, state, seal(FORMAT, content))).await
    }

    pub(super) async fn get_entry<T: DeserializeOwned>(
        &self,
        kind: &str,
        entry: IndexEntry,
    ) -> Result<Option<T>, StoreError> {
        let path = self.index.path(kind, entry);
        let Some(object) = with_timeout(self.index.get(&path)).await? else {
            return Ok(None);
        };
        let content = decode(&unseal(FORMAT, &path, &object)?);
        content.map(Some).map_err(|_| StoreError::Format(path))
    }

    pub(super) async fn remove_entry(
        &self,
        kind: &str,
        entry: IndexEntry,
        state: &Path,
    ) -> Result<(), StoreError> {
        with_timeout(self.index.remove(&self.index.path(kind, entry), state)).await
    }

    pub(super) async fn entries_of(&self, state: &Path) -> Result<Vec<IndexEntry>, StoreError> {
        with_timeout(self.index.entries_of(state)).await
    }

    /// Lists the index entries that are due by `until`.
    pub(super) fn due_entries(&self, kind: &str, until: Duration) -> StoreStream<'_, IndexEntry> {
        with_item_timeout(self.index.due(kind, until.as_secs()))
    }
}

fn checksum(content: &[u8]) -> [u8; 8] {
    XxHash3_64::oneshot(content).to_be_bytes()
}

fn seal(format: u8, content: Bytes) -> PutPayload {
    let mut header: [u8; HEADER_BYTES] = rand::random();
    header[0] = format;
    header[CHECKSUM_OFFSET..].copy_from_slice(&checksum(&content));
    PutPayload::from_iter([Bytes::copy_from_slice(&header), content])
}

fn unseal(format: u8, path: &Path, object: &Bytes) -> Result<Bytes, StoreError> {
    match object.split_at_checked(HEADER_BYTES) {
        Some((header, content))
            if header[0] == format && header[CHECKSUM_OFFSET..] == checksum(content) =>
        {
            Ok(object.slice(HEADER_BYTES..))
        }
        _ => Err(StoreError::Format(path.clone())),
    }
}

/// Hashes the key, which may be too long for a file name or differ from another only in case.
pub(super) fn state_path(kind: &str, key: &str) -> Path {
    Path::from_iter([kind, &hex::encode(Sha256::digest(key))])
}

fn probe_name() -> String {
    format!("{PROBE_PREFIX}{:x}", rand::random::<u128>())
}

/// Limits the wait for each item, so that the length of a listing is unlimited.
fn with_item_timeout<'a, T: Send + 'a>(items: StoreStream<'a, T>) -> StoreStream<'a, T> {
    let next = |mut items: StoreStream<'a, T>| async move {
        let item = with_timeout(async { items.next().await.transpose() }).await?;
        Ok(item.map(|item| (item, items)))
    };
    stream::try_unfold(items, next).boxed()
}

async fn with_timeout<T, E: Into<StoreError>>(
    operation: impl Future<Output = Result<T, E>>,
) -> Result<T, StoreError> {
    let result = tokio::time::timeout(OPERATION_TIMEOUT, operation).await;
    result.map_err(|_| StoreError::Timeout)?.map_err(Into::into)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::join_all;
    use object_store::memory::InMemory;
    use starling_golden::Fixtures;

    use super::*;
    use crate::durable::versioned::StoreFuture;

    /// Drops the condition of creations or of updates, as some S3 servers do.
    #[derive(Debug)]
    struct Unconditional {
        inner: ConditionalPut,
        on_create: bool,
    }

    impl VersionedStore for Unconditional {
        fn list(&self, prefix: &Path) -> StoreStream<'static, Path> {
            self.inner.list(prefix)
        }

        fn load<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, Option<(Version, Bytes)>> {
            self.inner.load(path)
        }

        fn is_current<'a>(
            &'a self,
            path: &'a Path,
            version: Option<&'a Version>,
        ) -> StoreFuture<'a, bool> {
            self.inner.is_current(path, version)
        }

        fn save<'a>(
            &'a self,
            path: &'a Path,
            previous: Option<&'a Version>,
            payload: PutPayload,
        ) -> StoreFuture<'a, Version> {
            Box::pin(async move {
                let latest = self.load(path).await?.map(|(version, _)| version);
                let is_ignored = previous.is_none() == self.on_create;
                let previous = if is_ignored {
                    latest.as_ref()
                } else {
                    previous
                };
                self.inner.save(path, previous, payload).await
            })
        }

        fn remove<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, ()> {
            self.inner.remove(path)
        }
    }

    #[tokio::test]
    async fn store_that_ignores_a_condition_is_refused() {
        for on_create in [false, true] {
            let inner = ConditionalPut(Arc::new(InMemory::new()));
            let index = SortedIndex(inner.0.clone());
            let objects = Unconditional { inner, on_create };
            let opened = StateStore::checked(objects, index, FORMAT).await;
            assert!(matches!(opened, Err(StoreError::Unconditional)));
        }
        assert!(StateStore::new(Arc::new(InMemory::new())).await.is_ok());
    }

    #[tokio::test]
    async fn opening_leaves_only_the_id() {
        let store = StateStore::new(Arc::new(InMemory::new())).await.unwrap();
        let paths = store.objects.list(&Path::default());
        let paths: Vec<_> = paths.try_collect().await.unwrap();
        assert_eq!(paths, [Path::from(ID_PATH)]);
    }

    #[tokio::test]
    async fn directory_of_format_2_is_raised_and_a_newer_one_is_left_alone() {
        for (format, expected) in [(2, 3), (3, 3), (4, 4)] {
            let dir = tempfile::tempdir().unwrap();
            let objects = Directory::create(dir.path()).await.unwrap();
            let path = Path::from(ID_PATH);
            let id = seal(format, "id".into());
            objects.save(&path, None, id).await.unwrap();

            match StateStore::open(dir.path().to_str().unwrap()).await {
                Ok(store) => assert_eq!((store.id.as_ref(), expected), (&b"id"[..], 3)),
                Err(error) => assert!(matches!((error, format), (StoreError::NewerFormat(4), 4))),
            }
            assert_eq!(objects.load(&path).await.unwrap().unwrap().1[0], expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn listing_times_out_only_if_it_stalls() {
        let after = |delay| tokio::time::sleep(delay).map(Ok);
        let slow = stream::iter([OPERATION_TIMEOUT / 2; 5]).then(after);
        let stalled = with_item_timeout(slow.chain(stream::pending()).boxed());

        let items: Vec<_> = stalled.collect().await;
        assert_eq!(items.len(), 6);
        assert!(matches!(items[5], Err(StoreError::Timeout)));
    }

    #[tokio::test]
    async fn unknown_url_scheme_is_refused() {
        let opened = StateStore::open("ftp://host/actors").await;
        assert!(matches!(opened, Err(StoreError::UnsupportedScheme(_))));
    }

    #[test]
    fn damaged_or_truncated_object_is_refused() {
        let path = state_path("kind", "key");
        let object = Bytes::from(seal(FORMAT, "state".into()));
        assert_eq!(unseal(FORMAT, &path, &object).unwrap(), "state");

        for index in (CHECKSUM_OFFSET..object.len()).chain([0]) {
            let mut damaged = object.to_vec();
            damaged[index] ^= 1;
            assert!(unseal(FORMAT, &path, &damaged.into()).is_err());
            assert!(unseal(FORMAT, &path, &object.slice(..index)).is_err());
        }
    }

    #[tokio::test]
    async fn golden_state() {
        let objects = Arc::new(InMemory::new());
        let store = StateStore::new(objects.clone()).await.unwrap();
        let path = state_path("kind", "key");
        store.save(&path, None, "state".into()).await.unwrap();

        let (_, object) = ConditionalPut(objects).load(&path).await.unwrap().unwrap();
        Fixtures::check("actor_state", |fixtures| {
            fixtures.exact("path", path.to_string());
            fixtures.exact(
                "without_random_bytes",
                [&object[..1], &object[17..]].concat(),
            );
        });
    }

    #[tokio::test]
    async fn store_that_has_vanished_does_not_read_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let location = dir.path().join("store");
        let open = || StateStore::open(location.to_str().unwrap());
        let (store, again) = tokio::try_join!(open(), open()).unwrap();
        assert_eq!(store.id(), again.id());

        let path = state_path("kind", "key");
        store.save(&path, None, Bytes::new()).await.unwrap();
        std::fs::rename(&location, dir.path().join("elsewhere")).unwrap();
        assert!(matches!(store.load(&path).await, Err(StoreError::Replaced)));

        assert_ne!(open().await.unwrap().id(), store.id());
        assert!(store.is_current(&path, None).await.is_err());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn concurrent_writers_to_a_directory_lose_no_update_and_leave_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let store = StateStore::open(dir.path().to_str().unwrap())
            .await
            .unwrap();
        let path = state_path("kind", "../key");

        let append = async |writer: u8| {
            for _ in 0..20 {
                loop {
                    let (version, state) = store.load(&path).await.unwrap().unzip();
                    let state = [&state.unwrap_or_default()[..], &[writer]].concat();
                    match store.save(&path, version.as_ref(), state.into()).await {
                        Err(StoreError::Conflict) => {}
                        saved => break drop(saved.unwrap()),
                    }
                }
            }
        };
        join_all((0..4).map(append)).await;

        let (version, state) = store.load(&path).await.unwrap().unwrap();
        assert_eq!(state.len(), 80);
        assert!(store.is_current(&path, Some(&version)).await.unwrap());
        assert!(!store.is_current(&path, None).await.unwrap());

        let count = |dir: &std::path::Path| std::fs::read_dir(dir).unwrap().count();
        assert_eq!(
            (count(dir.path()), count(&dir.path().join(path.as_ref()))),
            (2, 3)
        );
    }
}
