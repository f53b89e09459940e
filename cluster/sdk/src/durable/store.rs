//! The store that holds the states of durable actors.
//!
//! A state is the object `KIND/SHA256(KEY)`. Every object consists of a format byte, 16 random
//! bytes, the XXH3 checksum of its content, and the content. The random bytes give each write an
//! entity tag of its own.
//!
//! The object `Store-ID` tells stores apart, and an empty store from one that is not mounted.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload};
use sha2::{Digest, Sha256};
use twox_hash::XxHash3_64;

use super::conditional_put::ConditionalPut;
use super::directory::Directory;
use super::versioned::{StoreError, Version, VersionedStore, if_found};

const FORMAT: u8 = 2;
/// Not a valid kind, so no actor has this path.
const ID_PATH: &str = "Store-ID";
const CHECKSUM_OFFSET: usize = 17;
const HEADER_BYTES: usize = CHECKSUM_OFFSET + 8;
const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Where durable actors keep their state. Cheap to clone.
#[derive(Debug, Clone)]
pub struct StateStore {
    objects: Arc<dyn VersionedStore>,
    id: Bytes,
}

impl StateStore {
    /// Opens a directory, which is created if it is missing, or `s3://BUCKET/PREFIX`. S3 needs the
    /// `s3` feature, and reads `AWS_ENDPOINT`, `AWS_ACCESS_KEY_ID` and the other usual variables.
    ///
    /// # Errors
    /// Fails if the store cannot be written, or ignores conditional writes.
    pub async fn open(location: &str) -> Result<Self, StoreError> {
        match location.split_once("://") {
            None => Self::checked(Directory::create(location.as_ref()).await?).await,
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

    /// Uses any store that supports `PutMode::Create` and `PutMode::Update`.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub async fn new(store: Arc<dyn ObjectStore>) -> Result<Self, StoreError> {
        Self::checked(ConditionalPut(store)).await
    }

    async fn checked(store: impl VersionedStore + 'static) -> Result<Self, StoreError> {
        let mut store = Self {
            objects: Arc::new(store),
            id: Bytes::new(),
        };
        let probe = Path::from(format!("Probe-{:x}", rand::random::<u128>()));

        let checked = store.check_conditions(&probe).await;
        let removed = with_timeout(store.objects.remove(&probe)).await;
        checked.and(removed)?;

        store.id = store.read_or_create_id().await?;
        Ok(store)
    }

    async fn read_or_create_id(&self) -> Result<Bytes, StoreError> {
        let path = Path::from(ID_PATH);
        if self.read(&path).await?.is_none() {
            let id = Bytes::copy_from_slice(&rand::random::<[u8; 8]>());
            match self.save(&path, None, id).await {
                Ok(_) | Err(StoreError::Conflict) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(self.read(&path).await?.ok_or(StoreError::Replaced)?.1)
    }

    /// A missing state only counts as new in the store that was opened.
    async fn check_id(&self) -> Result<(), StoreError> {
        match self.read(&Path::from(ID_PATH)).await? {
            Some((_, id)) if id == self.id => Ok(()),
            _ => Err(StoreError::Replaced),
        }
    }

    pub(super) fn id(&self) -> String {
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
        Ok(Some((version, unseal(path, &object)?)))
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
        with_timeout(self.objects.save(path, previous, seal(state))).await
    }

    /// Lists the objects directly under `prefix`. In a directory, a state is itself a directory.
    pub(super) async fn list(&self, prefix: &Path) -> Result<Vec<Path>, StoreError> {
        let listing = with_timeout(self.objects.plain().list_with_delimiter(Some(prefix))).await?;
        let objects = listing.objects.into_iter().map(|object| object.location);
        Ok(objects.chain(listing.common_prefixes).collect())
    }

    pub(super) async fn put_immutable(
        &self,
        path: &Path,
        content: Bytes,
    ) -> Result<(), StoreError> {
        with_timeout(self.objects.plain().put(path, seal(content))).await?;
        Ok(())
    }

    pub(super) async fn get_immutable(&self, path: &Path) -> Result<Option<Bytes>, StoreError> {
        let read = async { self.objects.plain().get(path).await?.bytes().await };
        let object = with_timeout(async { if_found(read.await) }).await?;
        object.map(|object| unseal(path, &object)).transpose()
    }

    pub(super) async fn remove_immutable(&self, path: &Path) -> Result<(), StoreError> {
        with_timeout(async { if_found(self.objects.plain().delete(path).await) }).await?;
        Ok(())
    }
}

fn checksum(content: &[u8]) -> [u8; 8] {
    XxHash3_64::oneshot(content).to_be_bytes()
}

fn seal(content: Bytes) -> PutPayload {
    let mut header: [u8; HEADER_BYTES] = rand::random();
    header[0] = FORMAT;
    header[CHECKSUM_OFFSET..].copy_from_slice(&checksum(&content));
    PutPayload::from_iter([Bytes::copy_from_slice(&header), content])
}

fn unseal(path: &Path, object: &Bytes) -> Result<Bytes, StoreError> {
    match object.split_at_checked(HEADER_BYTES) {
        Some((header, content))
            if header[0] == FORMAT && header[CHECKSUM_OFFSET..] == checksum(content) =>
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

async fn with_timeout<T, E: Into<StoreError>>(
    operation: impl Future<Output = Result<T, E>>,
) -> Result<T, StoreError> {
    let result = tokio::time::timeout(OPERATION_TIMEOUT, operation).await;
    result.map_err(|_| StoreError::Timeout)?.map_err(Into::into)
}

#[cfg(test)]
mod tests {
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
        fn plain(&self) -> &dyn ObjectStore {
            self.inner.plain()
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
            let opened = StateStore::checked(Unconditional { inner, on_create }).await;
            assert!(matches!(opened, Err(StoreError::Unconditional)));
        }
        assert!(StateStore::new(Arc::new(InMemory::new())).await.is_ok());
    }

    #[tokio::test]
    async fn opening_leaves_only_the_id() {
        let store = StateStore::new(Arc::new(InMemory::new())).await.unwrap();
        assert_eq!(
            store.list(&Path::default()).await.unwrap(),
            [Path::from(ID_PATH)]
        );
    }

    #[tokio::test]
    async fn unknown_url_scheme_is_refused() {
        let opened = StateStore::open("ftp://host/actors").await;
        assert!(matches!(opened, Err(StoreError::UnsupportedScheme(_))));
    }

    #[test]
    fn damaged_or_truncated_object_is_refused() {
        let path = state_path("kind", "key");
        let object = Bytes::from(seal("state".into()));
        assert_eq!(unseal(&path, &object).unwrap(), "state");

        for index in (CHECKSUM_OFFSET..object.len()).chain([0]) {
            let mut damaged = object.to_vec();
            damaged[index] ^= 1;
            assert!(unseal(&path, &damaged.into()).is_err());
            assert!(unseal(&path, &object.slice(..index)).is_err());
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
