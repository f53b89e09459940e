//! The copies of response logs that one gateway holds, bounded in size and age.
//!
//! A full table evicts the oldest finished response of the tenant that holds the most bytes (longest
//! queue drop), so no tenant is pushed below an equal share. It never evicts a running response.
//!
//! The table also owns the gateway's votes, so a decision and its effect on the log are one step.
//! Reads and changes take place in memory, and a `writer` thread mirrors them in a file. Nothing
//! may be acknowledged before [`ResponseTable::flush`].

mod backlog;
mod batch;
pub(crate) mod database;
mod records;
mod writer;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use batch::Batch;
use parking_lot::Mutex;
use records::{ACCEPTOR_BYTES, RECORD_OVERHEAD_BYTES, Record, Records};
use serde::{Deserialize, Serialize};
use starling_metrics::Metric;
use tokio::sync::{Notify, watch};
pub use writer::WriteError;
use writer::{BootRecord, WriterHandle};

use super::consensus::{Acceptor, Outcome, VoteRequest};
use super::id::ResponseId;
use super::log::{Entry, Head, LogState, Page, Position, Section, Writer};
use super::request::{LogError, LogRead, LogWrite, WriteOperation};
use database::{Database, DatabaseError};

/// A running log is many times its final size, so running responses may take this much in any table.
const MIN_RUNNING_BYTES: usize = 64 << 20;
/// Copies that move here from another gateway may exceed the capacity by this much before they evict.
const MOVE_OVERDRAFT_PERCENT: usize = 25;
const EVICTION_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Whose share a response counts toward, and for how long.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Retention {
    tenant: String,
    expires_in: Duration,
}

/// A background response whose writer has stopped.
pub struct Orphan {
    /// The response.
    pub id: ResponseId,
    /// The tenant that owns it.
    pub tenant: String,
    /// The end of its log.
    pub position: Position,
    /// How many writers have begun to generate it.
    pub num_writers: usize,
}

/// Describes a log's input to a gateway that may hold a part of it.
pub(crate) struct InputOutline {
    /// Some prefixes of the input, longest first.
    pub(crate) prefixes: Vec<Position>,
    pub(crate) num_bytes: usize,
    /// The bytes of the whole copy, if it shares nothing.
    pub(crate) final_size: usize,
}

/// One gateway's copies of responses.
#[derive(derive_more::Debug)]
pub struct ResponseTable {
    capacity: usize,
    /// The size up to which running responses grow once nothing is left to evict.
    running_limit: usize,
    ttl: Duration,
    session: u64,
    #[debug(skip)]
    records: Arc<Mutex<Records>>,
    /// `None` if the table has no file.
    #[debug(skip)]
    writer: Option<WriterHandle>,
    eviction_warned_at: Mutex<Option<Instant>>,
}

impl ResponseTable {
    /// Creates a table that holds up to `capacity` bytes, in memory only.
    pub fn new(capacity: usize, ttl: Duration) -> Self {
        Self {
            capacity,
            running_limit: capacity.max(MIN_RUNNING_BYTES),
            ttl,
            session: rand::random(),
            records: Arc::default(),
            writer: None,
            eviction_warned_at: Mutex::default(),
        }
    }

    /// Loads the table that is kept in `dir`, or creates it. Blocks. No other table may be using `dir`.
    ///
    /// Loading evicts nothing, even beyond `capacity`. If the disk is full, the table serves what it
    /// has, and [`Self::check_disk`] fails until space is freed.
    ///
    /// # Errors
    /// Fails if the file cannot be created or read, is damaged, or has a later format.
    pub fn open(dir: &Path, capacity: usize, ttl: Duration) -> Result<Self, DatabaseError> {
        let mut table = Self::new(capacity, ttl);
        let mut database = Database::open(dir)?;
        let wake = Arc::new(Notify::new());

        let mut records = table.records.lock();
        records.backlog.wake = Some(wake.clone());
        records.load(&database, table.session)?;
        if records.size() > table.move_limit() {
            tracing::warn!(
                stored_bytes = records.size(),
                "the stored responses exceed --response-store-size; new ones will evict the oldest"
            );
        }

        // This boot must be on record before the first vote, so it is the first transaction.
        records.backlog.settle();
        let (number, changes) = records.take_changes().expect("settling needs a write");
        drop(records);
        let boot = match database.write(&changes) {
            Ok(()) => BootRecord::Written,
            Err(error @ DatabaseError::Io(_)) => BootRecord::Refused(changes, error),
            Err(error) => return Err(error),
        };

        let records = table.records.clone();
        table.writer = Some(WriterHandle::spawn(database, records, wake, number, boot)?);
        Ok(table)
    }

    /// Waits until the response's present copy and votes are in the file. They then outlast a crash.
    /// A power loss may take the latest entries, or a new response's record whole, but no other vote.
    ///
    /// # Errors
    /// `Unreachable` if the disk fails. The changes are written once it recovers.
    pub async fn flush(&self, id: ResponseId) -> Result<(), LogError> {
        let Some(writer) = &self.writer else {
            return Ok(());
        };
        let transaction = {
            let records = self.records.lock();
            let record = records.by_id.get(&id);
            record.map_or(records.backlog.last_removal, |record| record.transaction)
        };
        writer.wait_for(transaction).await
    }

    /// Waits until all changes so far would outlast a power loss.
    ///
    /// # Errors
    /// As for [`Self::flush`].
    pub async fn sync(&self) -> Result<(), LogError> {
        let Some(writer) = &self.writer else {
            return Ok(());
        };
        let transaction = self.records.lock().backlog.settle();
        writer.wait_for(transaction).await
    }

    /// Stops using the file, without a further write.
    pub fn close(&self) {
        if let Some(writer) = &self.writer {
            writer.stop();
        }
    }

    /// Returns why the table takes no writes, if it does not.
    pub fn check_disk(&self) -> Result<(), WriteError> {
        self.writer.as_ref().map_or(Ok(()), WriterHandle::check)
    }

    /// Returns whether the table takes writes. Reads work regardless.
    pub fn is_writable(&self) -> bool {
        self.check_disk().is_ok()
    }

    /// Returns whether a deleted response is still in the files, because a backup is reading them.
    pub(crate) fn is_erasure_postponed(&self) -> bool {
        (self.writer.as_ref()).is_some_and(WriterHandle::is_erasure_postponed)
    }

    /// Returns the time of the latest eviction, to within a minute.
    pub fn evicted_at(&self) -> Option<Instant> {
        *self.eviction_warned_at.lock()
    }

    /// Returns whether there is neither a copy nor an acceptor.
    pub fn is_empty(&self) -> bool {
        self.records.lock().by_id.is_empty()
    }

    /// Returns how much the table can take without an eviction.
    pub fn free_bytes(&self) -> usize {
        self.capacity.saturating_sub(self.records.lock().size())
    }

    /// Checks a write against this copy, and returns the batch that performs it on any equal copy.
    pub fn prepare(
        &self,
        id: ResponseId,
        write: &LogWrite,
        now: Instant,
    ) -> Result<Batch, LogError> {
        let records = self.records.lock();
        let record = records.find(id, &write.tenant, now);
        let expires_in = record.map_or(self.ttl, |record| record.expires_at - now);
        let mut batch = Batch::empty(id, &write.tenant, expires_in);

        match &write.operation {
            WriteOperation::Append {
                after,
                entries,
                final_size,
            } => {
                batch.after = *after;
                batch.entries.clone_from(entries);
                batch.final_size = *final_size;
            }
            WriteOperation::Claim(entry) => {
                batch.after = record?.log.head().position;
                batch.entries.push(entry.clone());
            }
            WriteOperation::Delete => {
                batch.replaces = Some(record?.log.head());
                batch.entries.push(Entry::Deleted);
            }
        }

        if !records.is_applied(&batch)? {
            self.check_share(&records, &batch, self.capacity)?;
        }
        Ok(batch)
    }

    /// Adds a batch, and returns the position of its end.
    pub fn apply(&self, batch: Batch, now: Instant) -> Result<Position, LogError> {
        self.apply_within(self.capacity, batch, now)
    }

    /// Like [`Self::apply`], for a copy that another gateway passes on.
    pub fn apply_moved(&self, batch: Batch, now: Instant) -> Result<Position, LogError> {
        self.apply_within(self.move_limit(), batch, now)
    }

    /// Returns the retention of a new response.
    pub fn retention(&self, tenant: &str) -> Retention {
        Retention {
            tenant: tenant.to_owned(),
            expires_in: self.ttl,
        }
    }

    /// Creates the response's acceptor with `token`, unless one exists. Returns the acceptor's token.
    pub fn enlist(
        &self,
        id: ResponseId,
        retention: &Retention,
        token: u64,
        now: Instant,
    ) -> Result<u64, LogError> {
        self.enlist_within(self.capacity, id, retention, token, now)
    }

    /// Like [`Self::enlist`], for a response that another gateway passes on.
    pub fn enlist_moved(
        &self,
        id: ResponseId,
        retention: &Retention,
        token: u64,
        now: Instant,
    ) -> Result<u64, LogError> {
        self.enlist_within(self.move_limit(), id, retention, token, now)
    }

    /// Passes `request` to the response's acceptor, if any, and ends or erases the log as decided.
    ///
    /// # Errors
    /// `Unreachable` if the vote could not be written, and so was not cast.
    pub fn vote(&self, id: ResponseId, request: &VoteRequest) -> Result<(), LogError> {
        let mut records = self.records.lock();
        let record = records.by_id.get(&id);
        if let Some(before) = record.and_then(|record| record.acceptor.as_deref()) {
            let mut acceptor = before.clone();
            acceptor.handle(request);
            if acceptor != *before {
                self.require_writable()?;
                records.set_acceptor(id, acceptor);
            }
        }

        let Some(record) = records.by_id.get(&id) else {
            return Ok(());
        };
        let head = record.log.head();
        match (record.outcome(), head.state) {
            (Outcome::Undecided, _) | (_, LogState::Deleted) => {}
            (Outcome::Deleted, _) => records.replace_log(id, vec![Entry::Deleted]),
            (Outcome::Ended(position), LogState::Ended) => {
                debug_assert_eq!(head.position, position.ended(), "a log ended twice");
            }
            (Outcome::Ended(position), LogState::Open) if record.log.has_prefix(position) => {
                let entries = record.log.entries(position).chain([Entry::End]).collect();
                records.replace_log(id, entries);
            }
            // The decided log must come from another gateway.
            (Outcome::Ended(_), LogState::Open) => {}
        }
        Ok(())
    }

    /// Returns the state of the response's acceptor.
    pub fn acceptor(&self, id: ResponseId, now: Instant) -> Option<(Acceptor, Retention)> {
        let records = self.records.lock();
        let record = records.by_id.get(&id)?;
        let retention = Retention {
            tenant: record.tenant.clone(),
            expires_in: record.expires_at.saturating_duration_since(now),
        };
        Some((record.acceptor.as_deref()?.clone(), retention))
    }

    /// Returns whether this copy has the entries up to `position`.
    pub fn has_prefix(&self, id: ResponseId, position: Position) -> bool {
        let records = self.records.lock();
        records
            .copy(id)
            .is_some_and(|record| record.log.has_prefix(position))
    }

    /// Returns whether there is a copy that is neither partial nor behind a known decision.
    pub fn is_readable(&self, id: ResponseId) -> bool {
        let records = self.records.lock();
        let is_closed = |record: &Record| !record.log.head().is_open();
        records.running.contains(&id) || records.copy(id).is_some_and(is_closed)
    }

    /// Returns the head of this copy, if there is one.
    pub fn head(&self, id: ResponseId) -> Option<Head> {
        Some(self.records.lock().copy(id)?.log.head())
    }

    /// Returns the next batch for a copy that is at `other`, or `None` unless this one is ahead.
    pub fn export(&self, id: ResponseId, other: Option<Head>, now: Instant) -> Option<Batch> {
        let records = self.records.lock();
        let record = records
            .copy(id)
            .filter(|record| Some(record.log.head()) > other)?;
        let prefix = other.filter(|other| record.log.has_prefix(other.position));
        let after = prefix.map(|head| head.position).unwrap_or_default();

        Some(Batch {
            id,
            tenant: record.tenant.clone(),
            after,
            entries: record.log.export(after),
            final_size: record.overhead() + record.log.full_size(),
            expires_in: record.expires_at.saturating_duration_since(now),
            replaces: other.filter(|_| prefix.is_none()),
        })
    }

    /// Describes the input of this copy, if there is one.
    pub(crate) fn outline_input(&self, id: ResponseId) -> Option<InputOutline> {
        let records = self.records.lock();
        let record = records.copy(id)?;
        Some(InputOutline {
            prefixes: record.log.input_prefixes(),
            num_bytes: record.log.input_size(),
            final_size: record.overhead() + record.log.full_size(),
        })
    }

    /// Begins a copy with the first of `prefixes` that the tenant's other responses hold, which takes
    /// no space. Has no effect unless this gateway votes on the response and has no copy.
    pub(crate) fn adopt_input(&self, id: ResponseId, prefixes: &[Position]) {
        if self.is_writable() {
            self.records.lock().adopt_input(id, prefixes);
        }
    }

    /// Returns the next page of a read. If the read follows the log and has reached its end, also
    /// returns a receiver that changes when there is more.
    pub fn read(
        &self,
        id: ResponseId,
        read: &LogRead,
        now: Instant,
    ) -> Result<(Page, Option<watch::Receiver<()>>), LogError> {
        let mut records = self.records.lock();
        let log = &records.find(id, &read.tenant, now)?.log;
        if !log.has_prefix(read.after) {
            return Err(LogError::Conflict);
        }
        let page = log
            .read(read.after, read.selection)
            .ok_or(LogError::NotFound)?;

        let must_wait = read.follows && page.entries.is_empty() && !page.is_ended;
        let record = records.by_id.get_mut(&id).filter(|_| must_wait);
        let changed = record.map(|record| record.changed.get_or_insert_default().subscribe());
        Ok((page, changed))
    }

    /// Lists the responses of which there is a copy or an acceptor.
    pub fn ids(&self) -> Vec<ResponseId> {
        self.records.lock().by_id.keys().copied().collect()
    }

    /// Drops this copy, and keeps the votes.
    pub fn release(&self, id: ResponseId) {
        self.records.lock().replace_log(id, Vec::new());
    }

    /// Returns whether the response is a background one that has started and not ended.
    pub fn is_running(&self, id: ResponseId) -> bool {
        self.records.lock().running.contains(&id)
    }

    /// Lists the running responses for which `is_lost` holds, given the ID, the writer and the time since
    /// its last write.
    pub fn orphans(
        &self,
        now: Instant,
        is_lost: impl Fn(ResponseId, &Writer, Duration) -> bool,
    ) -> Vec<Orphan> {
        let records = self.records.lock();
        let orphan = |id: &ResponseId| {
            let record = records.by_id.get(id)?;
            is_lost(*id, record.log.running_writer()?, now - record.written_at).then(|| Orphan {
                id: *id,
                tenant: record.tenant.clone(),
                position: record.log.head().position,
                num_writers: record.log.num_writers(),
            })
        };
        records.running.iter().filter_map(orphan).collect()
    }

    /// Frees the expired responses and returns the bytes still in use.
    pub fn remove_expired(&self, now: Instant) -> usize {
        let mut records = self.records.lock();
        for id in records.expired(now) {
            records.remove(id);
        }
        records.size()
    }

    fn move_limit(&self) -> usize {
        self.capacity + self.capacity * MOVE_OVERDRAFT_PERCENT / 100
    }

    fn require_writable(&self) -> Result<(), LogError> {
        self.check_disk().map_err(|_| LogError::Unreachable)
    }

    fn apply_within(&self, limit: usize, batch: Batch, now: Instant) -> Result<Position, LogError> {
        let mut records = self.records.lock();
        if records.is_applied(&batch)? {
            return Ok(batch.end());
        }
        self.require_writable()?;
        self.check_share(&records, &batch, limit)?;

        if batch.replaces.is_some() {
            records.replace_log(batch.id, Vec::new());
        }
        if !self.evict_to_fit(&mut records, &batch, 0, limit, now)
            && !self.may_overdraw(&records, &batch)
        {
            return Err(LogError::Full);
        }

        let id = batch.id;
        records.append(batch, now);
        Ok(records.by_id[&id].log.head().position)
    }

    fn enlist_within(
        &self,
        limit: usize,
        id: ResponseId,
        retention: &Retention,
        token: u64,
        now: Instant,
    ) -> Result<u64, LogError> {
        let mut records = self.records.lock();
        let record = records.by_id.get(&id);
        if let Some(acceptor) = record.and_then(|record| record.acceptor.as_ref()) {
            return Ok(acceptor.token);
        }
        self.require_writable()?;

        // A copy may exceed the capacity for its acceptor, without which it cannot be served.
        let batch = Batch::empty(id, &retention.tenant, retention.expires_in);
        if !self.evict_to_fit(&mut records, &batch, ACCEPTOR_BYTES, limit, now)
            && records.copy(id).is_none()
        {
            return Err(LogError::Full);
        }
        records.create(&batch, now);
        records.set_acceptor(id, Acceptor::new(token, self.session));
        Ok(token)
    }

    /// Evicts responses until `batch` and `extra` bytes fit within `limit`, and returns whether they
    /// do. In an overdrawn table they also fit once twice their size is freed, which spreads the
    /// evictions over many writes.
    fn evict_to_fit(
        &self,
        records: &mut Records,
        batch: &Batch,
        extra: usize,
        limit: usize,
        now: Instant,
    ) -> bool {
        let mut added = records.added_size(batch) + extra;
        let target = limit.max(records.size().saturating_sub(added));

        while records.size() + added > target {
            let Some(victim) = records.victim(batch, added) else {
                return false;
            };
            let is_own = records.by_id[&victim].tenant == batch.tenant;
            self.evict(records, victim, now);

            // The eviction may have removed an item that the batch would have shared.
            if is_own && records.size() + added <= target {
                added = records.added_size(batch) + extra;
            }
        }
        true
    }

    fn evict(&self, records: &mut Records, id: ResponseId, now: Instant) {
        let early = records.by_id[&id].expires_at.saturating_duration_since(now);
        records.remove(id);
        metrics::counter!(Metric::GatewayResponseStoreEvictions.name()).increment(1);

        let mut warned_at = self.eviction_warned_at.lock();
        if warned_at.is_none_or(|at| now - at >= EVICTION_WARNING_INTERVAL) {
            *warned_at = Some(now);
            tracing::warn!(
                early_secs = early.as_secs(),
                "evicting stored responses before they expire; raise --response-store-size"
            );
        }
    }

    /// A running response may grow beyond the capacity, and always end, so that its client learns
    /// the outcome.
    fn may_overdraw(&self, records: &Records, batch: &Batch) -> bool {
        let is_last = matches!(
            batch.entries.last(),
            Some(Entry::Value(Section::Document, _) | Entry::End)
        );
        let is_ending = is_last
            || batch.entries.contains(&Entry::Summary)
            || (records.copy(batch.id)).is_some_and(|record| record.log.is_ending());

        ((batch.is_claim() || is_ending) && records.running.contains(&batch.id))
            || (records.is_for_pinned(batch)
                && records.size() + records.added_size(batch) <= self.running_limit)
    }

    /// Eviction stops once a tenant holds no more than the log, so checks that the log can fit
    /// before anything is evicted. A running response has no share to keep to.
    fn check_share(&self, records: &Records, batch: &Batch, limit: usize) -> Result<(), LogError> {
        let held = records.by_id.get(&batch.id);
        let held = held.filter(|_| batch.replaces.is_none());
        let size = held.map_or(RECORD_OVERHEAD_BYTES, |record| {
            record.overhead() + record.log.full_size()
        });
        let size = batch.final_size.max(size + batch.size());
        if records.size() + size <= limit || held.is_some_and(Record::is_pinned) {
            return Ok(());
        }

        let others = (records.tenants.iter()).filter(|(name, _)| **name != batch.tenant);
        let protected: usize = others.map(|(_, other)| other.bytes().min(size)).sum();
        if protected + size > limit && !records.running.contains(&batch.id) {
            return Err(LogError::Full);
        }
        Ok(())
    }
}

#[cfg(test)]
mod disk_tests;
#[cfg(test)]
mod tests;
