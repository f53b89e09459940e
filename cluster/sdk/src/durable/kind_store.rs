//! Reads and writes the records of one kind, and its reminder index under `Reminders/KIND`.

use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{StreamExt, TryFutureExt, TryStreamExt, future, stream};
use object_store::path::Path;
use starling_cluster::transport::stream::RpcError;
use starling_ids::LabelSelector;
use starling_metrics::Metric;
use tokio::time::Instant;

use super::record::{EntryStatus, IndexEntry, Record};
use super::store::{StateStore, state_path};
use super::versioned::{StoreError, Version};
use crate::actor::definition::unix_time;
use crate::codec::{decode, encode_reply};
use crate::keyed::persistence::KeyFilter;
use crate::keyed::protocol::ActorInfo;

/// Not a valid kind, so no actor has this path.
const INDEX_PREFIX: &str = "Reminders";
const MAX_CONCURRENT_READS: usize = 16;

/// A key and the selector that places it.
pub(super) type Address = (String, LabelSelector);

/// A record as it was last read or written.
#[derive(Default)]
pub(super) struct Stored {
    /// `None` until the first write.
    version: Option<Version>,
    pub(super) record: Record,
}

#[derive(Clone)]
pub(super) struct KindStore {
    pub(super) store: StateStore,
    pub(super) kind: Arc<str>,
}

impl KindStore {
    pub(super) async fn load(&self, key: &str) -> Result<Stored, RpcError> {
        self.read(&self.path(key)).await.map_err(read_error)
    }

    async fn read(&self, path: &Path) -> Result<Stored, StoreError> {
        let Some((version, bytes)) = self.timed("load", self.store.load(path)).await? else {
            return Ok(Stored::default());
        };

        let damaged = || StoreError::Format(path.clone());
        let record: Record = decode(&bytes).map_err(|_| damaged())?;
        if let Some(state) = &record.state
            && self.path(&state.key) != *path
        {
            return Err(damaged());
        }
        Ok(Stored {
            version: Some(version),
            record,
        })
    }

    pub(super) async fn is_current(&self, key: &str, stored: &Stored) -> Result<bool, RpcError> {
        let path = self.path(key);
        let check = self.store.is_current(&path, stored.version.as_ref());
        self.timed("check", check).await.map_err(read_error)
    }

    /// Replaces `stored` with `record`, unless another write came first.
    pub(super) async fn write(
        &self,
        address: &Address,
        stored: &mut Stored,
        record: Record,
    ) -> Result<(), RpcError> {
        let added = record.entry.filter(|new| stored.record.entry != Some(*new));
        let obsolete = stored.record.entry.filter(|old| record.entry != Some(*old));
        if let Some(entry) = added {
            let path = self.entry_path(entry);
            let put = self.store.put_immutable(&path, encode_reply(address)?);
            self.timed("index", put).await.map_err(write_error)?;
        }

        let path = self.path(&address.0);
        let save = self
            .store
            .save(&path, stored.version.as_ref(), encode_reply(&record)?);
        stored.version = Some(self.timed("save", save).await.map_err(write_error)?);
        stored.record = record;

        if let Some(entry) = obsolete {
            self.discard(entry).await;
        }
        Ok(())
    }

    pub(super) fn scan_index<'a>(
        &'a self,
        owns: &'a KeyFilter<'a>,
    ) -> BoxStream<'a, Result<Address, RpcError>> {
        let scan = async move {
            let index = self.index_path();
            let paths = self
                .timed("scan", self.store.list(&index))
                .await
                .map_err(read_error)?;

            let now = unix_time();
            let entries = paths
                .iter()
                .filter_map(|path| IndexEntry::parse(path.filename()?));
            let near: Vec<_> = entries.filter(|entry| entry.is_near(now)).collect();
            let checks = stream::iter(near).map(move |entry| self.check_entry(entry, owns));
            Ok(checks.buffer_unordered(MAX_CONCURRENT_READS))
        };
        scan.try_flatten_stream().try_filter_map(future::ok).boxed()
    }

    /// Returns the address to activate for `entry`, and cleans up after interrupted writes.
    async fn check_entry(
        &self,
        entry: IndexEntry,
        owns: &KeyFilter<'_>,
    ) -> Result<Option<Address>, RpcError> {
        let path = self.entry_path(entry);
        let Some(bytes) = self.store.get_immutable(&path).await.map_err(read_error)? else {
            return Ok(None);
        };
        let address: Address = decode(&bytes).map_err(|_| read_error(StoreError::Format(path)))?;
        let (key, selector) = &address;
        if !owns(key, selector) {
            return Ok(None);
        }

        let mut stored = self.load(key).await?;
        match entry.status(&stored.record, unix_time()) {
            EntryStatus::Current => return Ok(Some(address)),
            EntryStatus::Obsolete => self.discard(entry).await,
            EntryStatus::Pending => {}
            EntryStatus::Abandoned => {
                let mut fence = stored.record.clone();
                fence.sequence += 1;
                self.write(&address, &mut stored, fence).await?;
            }
        }
        Ok(None)
    }

    /// A scan removes an entry that stays behind.
    async fn discard(&self, entry: IndexEntry) {
        let path = self.entry_path(entry);
        self.store.remove_immutable(&path).await.ok();
    }

    pub(super) fn describe_all(
        self,
        key: Option<String>,
    ) -> BoxStream<'static, Result<ActorInfo, RpcError>> {
        let list = async move {
            let paths = match key {
                Some(key) => vec![self.path(&key)],
                None => self.store.list(&Path::from(&*self.kind)).await?,
            };
            let reads = stream::iter(paths).map(move |path| self.clone().describe(path));
            Ok(reads.buffer_unordered(MAX_CONCURRENT_READS))
        };
        let actors = list.try_flatten_stream().try_filter_map(future::ok);
        actors.map_err(read_error).boxed()
    }

    async fn describe(self, path: Path) -> Result<Option<ActorInfo>, StoreError> {
        let record = self.read(&path).await?.record;
        Ok(record.state.map(|state| ActorInfo {
            key: state.key,
            state_bytes: Some(state.encoded.len()),
            next_reminder: record.reminders.first().map(|next| next.due.as_secs()),
            ..ActorInfo::default()
        }))
    }

    async fn timed<T>(&self, operation: &'static str, work: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let output = work.await;

        let name = Metric::SdkActorStoreSeconds.name();
        metrics::histogram!(name, "kind" => self.kind.clone(), "operation" => operation)
            .record(began.elapsed());
        output
    }

    fn path(&self, key: &str) -> Path {
        state_path(&self.kind, key)
    }

    fn index_path(&self) -> Path {
        Path::from_iter([INDEX_PREFIX, &*self.kind])
    }

    fn entry_path(&self, entry: IndexEntry) -> Path {
        self.index_path().join(entry.to_string())
    }
}

fn read_error(error: StoreError) -> RpcError {
    RpcError::unavailable(format!("failed to read the state: {error}"))
}

fn write_error(error: StoreError) -> RpcError {
    RpcError::internal(format!("failed to save the state: {error}"))
}
