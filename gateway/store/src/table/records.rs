//! The records of a table, with each tenant's share of its memory.

use std::collections::{BTreeSet, HashMap};
use std::mem::take;
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::watch;

use super::backlog::Backlog;
use super::batch::Batch;
use crate::consensus::{Acceptor, Outcome};
use crate::id::ResponseId;
use crate::log::shared_items::SharedItems;
use crate::log::{Entry, Log, LogState, Position};
use crate::request::LogError;
use crate::table::database::{Changes, Database, DatabaseError, Durability, ResponseRow};

/// The memory of a record and its index entries.
pub(super) const RECORD_OVERHEAD_BYTES: usize = 768;
/// The memory of an acceptor and its list of voters.
pub(super) const ACCEPTOR_BYTES: usize = 512;
/// Records without a copy are evicted last while they take at most this much of a tenant's bytes.
const VOTE_BUDGET_PERCENT: usize = 25;

pub(super) struct Record {
    pub(super) tenant: String,
    /// Empty on a gateway that only votes.
    pub(super) log: Log,
    pub(super) acceptor: Option<Box<Acceptor>>,
    pub(super) expires_at: Instant,
    pub(super) written_at: Instant,
    /// Created by the first reader that waits.
    pub(super) changed: Option<watch::Sender<()>>,
    /// The number of the transaction with the latest change.
    pub(super) transaction: u64,
    /// Identifies the record in the file.
    key: u64,
    /// How many of the log's own entries the writer has taken.
    num_stored: usize,
}

type ByExpiry = BTreeSet<(Instant, ResponseId)>;

#[derive(Default)]
pub(super) struct TenantUsage {
    /// The background responses that have not ended, which are never evicted.
    pinned: ByExpiry,
    /// The other records with a copy.
    copies: ByExpiry,
    /// The records without a copy.
    votes: ByExpiry,
    /// The memory of the records, without the shared items.
    own_bytes: usize,
    items: SharedItems,
}

#[derive(Default)]
pub(super) struct Records {
    pub(super) by_id: HashMap<ResponseId, Record>,
    pub(super) tenants: HashMap<String, TenantUsage>,
    pub(super) running: BTreeSet<ResponseId>,
    pub(super) backlog: Backlog,
    /// The sum of the tenants' bytes.
    size: usize,
}

impl Record {
    pub(super) fn outcome(&self) -> Outcome {
        let decided = self
            .acceptor
            .as_ref()
            .and_then(|acceptor| acceptor.decided.as_ref());
        decided.map_or(Outcome::Undecided, |decided| decided.outcome)
    }

    /// Returns whether an open log may turn out to be the decided one, and so must not be replaced.
    fn is_proposed(&self) -> bool {
        let proposed = self
            .acceptor
            .as_deref()
            .and_then(Acceptor::proposed_outcome);
        self.log.head().is_open()
            && matches!(proposed, Some(Outcome::Ended(position)) if self.log.has_prefix(position))
    }

    /// Includes a background response that has yet to commit.
    pub(super) fn is_pinned(&self) -> bool {
        self.log.head().is_open()
            && self.log.num_writers() > 0
            && self.outcome() == Outcome::Undecided
    }

    /// Returns the memory without the log.
    pub(super) fn overhead(&self) -> usize {
        RECORD_OVERHEAD_BYTES + self.acceptor.as_ref().map_or(0, |_| ACCEPTOR_BYTES)
    }
}

impl TenantUsage {
    pub(super) fn bytes(&self) -> usize {
        self.own_bytes + self.items.bytes()
    }

    fn index_for(&mut self, record: &Record) -> &mut ByExpiry {
        if record.is_pinned() {
            &mut self.pinned
        } else if record.log.is_empty() {
            &mut self.votes
        } else {
            &mut self.copies
        }
    }

    /// Chooses one of the tenant's records to evict.
    fn victim(&self, spared: ResponseId) -> Option<ResponseId> {
        let [copy, vote] = [&self.copies, &self.votes]
            .map(|index| index.iter().map(|(_, id)| *id).find(|id| *id != spared));

        // Evicting a vote frees little, and leaves a response on other gateways one crash from loss.
        let vote_bytes = self.votes.len() * (RECORD_OVERHEAD_BYTES + ACCEPTOR_BYTES);
        if vote_bytes * 100 > self.bytes() * VOTE_BUDGET_PERCENT {
            vote.or(copy)
        } else {
            copy.or(vote)
        }
    }
}

impl Records {
    /// Reads the file's records into an empty table, and removes those that have expired or may have
    /// lost votes.
    pub(super) fn load(&mut self, database: &Database, session: u64) -> Result<(), DatabaseError> {
        let first_unreliable = database.first_unreliable_key()?;
        let parts = database.read_parts()?;
        self.backlog.journal.next_key = parts.keys().max().map_or(0, |key| key + 1);

        let now = Instant::now();
        let wall_clock = wall_clock();
        let mut dropped = Vec::new();
        database.read_responses(|mut row| {
            let usage = self.tenants.entry(row.tenant.clone()).or_default();
            self.size -= usage.bytes();
            let num_stored = row.entries.len();
            let log = usage.items.restore(row.input, row.entries, &parts);
            let log = log.ok_or_else(|| DatabaseError::Damaged("an item is missing".to_owned()))?;
            self.size += usage.bytes();

            if let Some(acceptor) = &mut row.acceptor {
                acceptor.session = session;
            }
            if row.expires_at <= wall_clock || row.key >= first_unreliable {
                dropped.push(row.id);
            }
            self.backlog.next_key = self.backlog.next_key.max(row.key + 1);
            let record = Record {
                tenant: row.tenant,
                log,
                acceptor: row.acceptor,
                expires_at: now + row.expires_at.saturating_sub(wall_clock),
                written_at: now,
                changed: None,
                transaction: 0,
                key: row.key,
                num_stored,
            };
            self.insert(row.id, record);
            Ok(())
        })?;

        // Only now is it known which items no other response shares.
        dropped.into_iter().for_each(|id| self.remove(id));
        Ok(())
    }

    /// Returns the next transaction and its number, if there is something to write.
    pub(super) fn take_changes(&mut self) -> Option<(u64, Changes)> {
        let (number, mut changes, dirty) = self.backlog.take()?;
        let now = Instant::now();
        let wall_clock = wall_clock();

        for id in dirty {
            let Some(record) = self.by_id.get_mut(&id) else {
                continue;
            };
            let items = &self.tenants[&record.tenant].items;
            let (input, entries) = items.stored(&record.log, record.num_stored);
            record.num_stored += entries.len();
            changes.responses.push(ResponseRow {
                key: record.key,
                id,
                tenant: record.tenant.clone(),
                expires_at: wall_clock + record.expires_at.saturating_duration_since(now),
                acceptor: record.acceptor.clone(),
                input,
                entries,
            });
        }
        Some((number, changes))
    }

    pub(super) fn copy(&self, id: ResponseId) -> Option<&Record> {
        self.by_id.get(&id).filter(|record| !record.log.is_empty())
    }

    pub(super) fn find(
        &self,
        id: ResponseId,
        tenant: &str,
        now: Instant,
    ) -> Result<&Record, LogError> {
        let is_visible = |record: &&Record| {
            record.tenant == tenant
                && record.expires_at > now
                && record.log.head().state != LogState::Deleted
        };
        self.copy(id).filter(is_visible).ok_or(LogError::NotFound)
    }

    /// Returns whether the copy already has `batch`, or an error if the batch does not follow it.
    pub(super) fn is_applied(&self, batch: &Batch) -> Result<bool, LogError> {
        let Some(record) = self.copy(batch.id) else {
            let creates = batch.after == Position::default();
            return creates.then_some(false).ok_or(LogError::NotFound);
        };

        let head = record.log.head();
        let may_replace = batch.is_deletion() || !record.is_proposed();
        let replaces = batch.replaces == Some(head) && may_replace;
        if replaces || (head.is_open() && head.position == batch.after) {
            Ok(false)
        } else if !batch.entries.is_empty() && record.log.has_prefix(batch.end()) {
            Ok(true)
        } else {
            Err(LogError::Conflict)
        }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// Returns how much [`Self::append`] would add to the size.
    pub(super) fn added_size(&self, batch: &Batch) -> usize {
        let record = self.by_id.get(&batch.id);
        let unused = SharedItems::default();
        let usage = self
            .tenants
            .get(record.map_or(&batch.tenant, |record| &record.tenant));
        let items = usage.map_or(&unused, |usage| &usage.items);

        items.added_bytes(record.map(|record| &record.log), &batch.entries)
            + record.map_or(RECORD_OVERHEAD_BYTES, |_| 0)
    }

    /// Returns whether `batch` starts or continues a background response that has not ended.
    pub(super) fn is_for_pinned(&self, batch: &Batch) -> bool {
        let begins = |entry: &Entry| matches!(entry, Entry::Begin(..));
        self.by_id.get(&batch.id).is_some_and(Record::is_pinned)
            || (batch.entries.iter().any(begins) && batch.entries.last() != Some(&Entry::End))
    }

    /// Chooses a record of the largest tenant that has one to evict, for a batch that adds `added`
    /// bytes. Only a running response takes from tenants that are smaller than its own.
    pub(super) fn victim(&self, batch: &Batch, added: usize) -> Option<ResponseId> {
        let takes_from_smaller = self.is_for_pinned(batch);

        let candidates = self.tenants.iter().filter_map(|(name, usage)| {
            let is_own = batch.tenant == *name;
            let victim = usage.victim(batch.id);
            let bytes = usage.bytes() + if is_own { added } else { 0 };
            (victim.is_some() || (is_own && !takes_from_smaller)).then_some((bytes, victim))
        });
        candidates.max()?.1
    }

    pub(super) fn expired(&self, now: Instant) -> Vec<ResponseId> {
        let usages = self.tenants.values();
        let indexes = usages.flat_map(|usage| [&usage.pinned, &usage.copies, &usage.votes]);
        let expired = indexes.flat_map(|index| {
            let oldest_first = index.iter();
            oldest_first.take_while(|(expires_at, _)| *expires_at <= now)
        });
        expired.map(|(_, id)| *id).collect()
    }

    /// Creates an empty record for the batch's response, unless there is one.
    pub(super) fn create(&mut self, batch: &Batch, now: Instant) {
        if self.by_id.contains_key(&batch.id) {
            return;
        }
        let record = Record {
            tenant: batch.tenant.clone(),
            log: Log::default(),
            acceptor: None,
            expires_at: now + batch.expires_in,
            written_at: now,
            changed: None,
            transaction: self.backlog.change(batch.id),
            key: self.backlog.next_key,
            num_stored: 0,
        };
        self.backlog.next_key += 1;
        self.insert(batch.id, record);
    }

    pub(super) fn set_acceptor(&mut self, id: ResponseId, acceptor: Acceptor) {
        self.update(id, |record, _, backlog| {
            record.acceptor = Some(Box::new(acceptor));
            record.transaction = backlog.change_votes(id, record.key);
        });
    }

    pub(super) fn append(&mut self, batch: Batch, now: Instant) {
        self.create(&batch, now);
        self.update(batch.id, |record, items, backlog| {
            record.written_at = now;
            if !batch.entries.is_empty() {
                for entry in batch.entries {
                    items.push(&mut record.log, entry, &mut backlog.journal);
                }
                note_log_change(batch.id, record, backlog);
            }
        });
        self.compact(batch.id);
    }

    /// Starts the log of a record that has none with the first of `prefixes` that its tenant holds.
    pub(super) fn adopt_input(&mut self, id: ResponseId, prefixes: &[Position]) {
        self.update(id, |record, items, backlog| {
            if record.log.is_empty() && items.adopt_input(&mut record.log, prefixes) {
                note_log_change(id, record, backlog);
            }
        });
    }

    /// Replaces the log with one that is empty or closed.
    pub(super) fn replace_log(&mut self, id: ResponseId, entries: Vec<Entry>) {
        self.update(id, |record, items, backlog| {
            // The old log is released last, so that the items of both stay in the file.
            let old = take(&mut record.log);
            for entry in entries {
                items.push(&mut record.log, entry, &mut backlog.journal);
            }
            items.release(old, &mut backlog.journal);

            if take(&mut record.num_stored) > 0 {
                backlog.clear(record.key);
            }
            note_log_change(id, record, backlog);
        });
        self.compact(id);
    }

    pub(super) fn remove(&mut self, id: ResponseId) {
        self.running.remove(&id);
        if let Some(record) = self.by_id.remove(&id)
            && let Some(usage) = self.tenants.get_mut(&record.tenant)
        {
            self.size -= usage.bytes();
            usage.index_for(&record).remove(&(record.expires_at, id));
            usage.own_bytes -= record.overhead() + record.log.own_size();
            usage.items.release(record.log, &mut self.backlog.journal);
            self.size += usage.bytes();

            self.backlog.remove(record.key);
            if usage.own_bytes == 0 {
                self.tenants.remove(&record.tenant);
            }
        }
    }

    fn compact(&mut self, id: ResponseId) {
        if let Some(entries) = self.copy(id).and_then(|record| record.log.compacted()) {
            self.replace_log(id, entries);
        }
    }

    fn insert(&mut self, id: ResponseId, record: Record) {
        let size = record.overhead() + record.log.own_size();
        self.tenants
            .entry(record.tenant.clone())
            .or_default()
            .own_bytes += size;
        self.size += size;
        self.by_id.insert(id, record);
        self.update(id, |_, _, _| {});
    }

    /// Changes a record, and keeps the sizes and indexes in step.
    fn update(
        &mut self,
        id: ResponseId,
        change: impl FnOnce(&mut Record, &mut SharedItems, &mut Backlog),
    ) {
        let Some(record) = self.by_id.get_mut(&id) else {
            return;
        };
        let usage = (self.tenants.get_mut(&record.tenant)).expect("a record's tenant is listed");

        self.size -= usage.bytes();
        usage.own_bytes -= record.overhead() + record.log.own_size();
        usage.index_for(record).remove(&(record.expires_at, id));

        change(record, &mut usage.items, &mut self.backlog);

        usage.index_for(record).insert((record.expires_at, id));
        usage.own_bytes += record.overhead() + record.log.own_size();
        self.size += usage.bytes();
        if record.is_pinned() && record.log.running_writer().is_some() {
            self.running.insert(id);
        } else {
            self.running.remove(&id);
        }
    }
}

fn note_log_change(id: ResponseId, record: &mut Record, backlog: &mut Backlog) {
    // Dropping the sender wakes the readers.
    record.changed = None;
    record.transaction = backlog.change(id);
    if record.log.head().state == LogState::Deleted {
        backlog.require(Durability::Erased);
    }
}

/// Returns the time since the Unix epoch.
fn wall_clock() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}
