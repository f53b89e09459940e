//! Reads and writes the records of one kind, and their entries in the reminder index.

use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, future, stream};
use object_store::path::Path;
use starling_cluster::transport::stream::RpcError;
use starling_ids::LabelSelector;
use starling_metrics::Metric;
use tokio::time::Instant;

use super::health::StoreHealth;
use super::record::{EntryStatus, IndexEntry, Record};
use super::store::{StateStore, state_path};
use super::versioned::{StoreError, Version};
use crate::actor::definition::unix_time;
use crate::actor::reminders::REMINDER_HORIZON;
use crate::call::codec::{decode, encode_reply};
use crate::keyed::persistence::KeyFilter;
use crate::keyed::protocol::ActorInfo;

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
    pub(super) health: Arc<StoreHealth>,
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

    /// Replaces `stored` with `record`, unless another write came first. The future borrows nothing,
    /// so that it can outlive a handler.
    pub(super) fn write(
        &self,
        address: &Address,
        stored: &Stored,
        record: Record,
    ) -> impl Future<Output = Result<Stored, RpcError>> + Send + use<> {
        let added = record.entry.filter(|new| stored.record.entry != Some(*new));
        let added = added.map(|entry| (entry, encode_reply(address)));
        let obsolete = stored.record.entry.filter(|old| record.entry != Some(*old));
        let previous = stored.version.clone();
        let path = self.path(&address.0);
        let this = self.clone();

        async move {
            let encoded = encode_reply(&record)?;
            let size = encoded.len();
            if let Some((entry, address)) = added {
                let put = this.store.put_entry(&this.kind, entry, &path, address?);
                let put = this.timed("index", put).await;
                put.map_err(|error| this.write_error(&error, size))?;
            }

            let save = this.store.save(&path, previous.as_ref(), encoded);
            let saved = this.timed("save", save).await;
            let version = saved.map_err(|error| this.write_error(&error, size))?;

            // Before the entry goes, because its scan would finish an expiry that a crash cuts short.
            if record.state.is_none() {
                let purged = this.purge(&path, &record).await;
                purged.map_err(|error| this.write_error(&error, size))?;
            }
            if let Some(entry) = obsolete {
                this.discard(entry, &path).await;
            }
            Ok(Stored {
                version: Some(version),
                record,
            })
        }
    }

    /// Erases what interrupted writes have left of a deleted actor.
    async fn purge(&self, path: &Path, tombstone: &Record) -> Result<(), StoreError> {
        self.store.purge(path).await?;
        for entry in self.store.entries_of(path).await? {
            if entry.status(tombstone, unix_time()) == EntryStatus::Obsolete {
                self.store.remove_entry(&self.kind, entry, path).await?;
            }
        }
        Ok(())
    }

    /// Finds out whether the store can write, if an operation has failed since it last could.
    pub(super) async fn probe_if_in_doubt(&self) {
        if let Some(size) = self.health.probe_size() {
            let probed = self.store.probe(&self.kind, size).await;
            self.health.record_probe(size, probed);
        }
    }

    pub(super) fn scan_index<'a>(
        &'a self,
        owns: &'a KeyFilter<'a>,
    ) -> BoxStream<'a, Result<Address, RpcError>> {
        let until = unix_time() + REMINDER_HORIZON;
        let mut entries = self.store.due_entries(&self.kind, until);
        let check = move |entry| self.check_entry(entry, owns);

        // The first response holds the whole listing, unless very many entries are due.
        let scan = async move {
            let first = async { entries.next().await.transpose() };
            let first = self.timed("scan", first).await;
            stream::iter(first.transpose()).chain(entries)
        };
        let entries = stream::once(scan).flatten().map_err(read_error);
        let checks = entries.map_ok(check);
        let found = checks.try_buffer_unordered(MAX_CONCURRENT_READS);
        found.try_filter_map(future::ok).boxed()
    }

    /// Returns the address to activate for `entry`, and cleans up after interrupted writes.
    async fn check_entry(
        &self,
        entry: IndexEntry,
        owns: &KeyFilter<'_>,
    ) -> Result<Option<Address>, RpcError> {
        let address = self.store.get_entry::<Address>(&self.kind, entry).await;
        let Some(address) = address.map_err(read_error)? else {
            return Ok(None);
        };
        let (key, selector) = &address;
        if !owns(key, selector) {
            return Ok(None);
        }

        let stored = self.load(key).await?;
        match entry.status(&stored.record, unix_time()) {
            EntryStatus::Current => return Ok(Some(address)),
            EntryStatus::Obsolete => {
                let path = self.path(key);
                if stored.record.state.is_none() {
                    self.purge(&path, &stored.record)
                        .await
                        .map_err(read_error)?;
                }
                self.discard(entry, &path).await;
            }
            EntryStatus::Pending => {}
            EntryStatus::Abandoned => {
                let mut fence = stored.record.clone();
                fence.sequence += 1;
                self.write(&address, &stored, fence).await?;
            }
        }
        Ok(None)
    }

    /// A scan removes an entry that stays behind.
    async fn discard(&self, entry: IndexEntry, state: &Path) {
        self.store.remove_entry(&self.kind, entry, state).await.ok();
    }

    pub(super) fn describe_all(
        self,
        key: Option<String>,
    ) -> BoxStream<'static, Result<ActorInfo, RpcError>> {
        let paths = match key {
            Some(key) => stream::iter([Ok(self.path(&key))]).boxed(),
            None => self.store.list(&self.kind),
        };
        let reads = paths.map_ok(move |path| self.clone().describe(path));
        let actors = reads.try_buffer_unordered(MAX_CONCURRENT_READS);
        let actors = actors.try_filter_map(future::ok);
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

    /// Records the latency and the outcome of an operation.
    async fn timed<T>(
        &self,
        operation: &'static str,
        work: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let began = Instant::now();
        let output = work.await;
        if let Err(error) = &output {
            self.health.record_error(error);
        }

        let name = Metric::SdkActorStoreSeconds.name();
        metrics::histogram!(name, "kind" => self.kind.clone(), "operation" => operation)
            .record(began.elapsed());
        output
    }

    fn path(&self, key: &str) -> Path {
        state_path(&self.kind, key)
    }

    fn write_error(&self, error: &StoreError, size: usize) -> RpcError {
        self.health.record_write_error(error, size);
        RpcError::internal(format!("failed to save the state: {error}"))
    }
}

fn read_error(error: StoreError) -> RpcError {
    RpcError::unavailable(format!("failed to read the state: {error}"))
}
