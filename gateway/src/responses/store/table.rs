//! The copies of response logs that one gateway holds, bounded in size and age.
//!
//! A full table evicts the oldest response of the tenant that holds the most bytes (longest queue
//! drop), so no tenant is pushed below an equal share.
//!
//! The table also owns the gateway's votes, so a decision and its effect on the log are one step.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling_metrics::Metric;
use tokio::sync::watch;

use super::consensus::{Acceptor, Outcome, VoteRequest};
use super::id::ResponseId;
use super::log::{Entry, Head, Log, LogState, Page, Position, Section, Writer};
use super::request::{LogError, LogRead, LogWrite, WriteOperation};
use super::shared_items::SharedItems;

/// The memory of a record and its index entries.
const RECORD_OVERHEAD_BYTES: usize = 768;
/// The memory of an acceptor and its list of voters.
const ACCEPTOR_BYTES: usize = 512;
/// Records without a copy are evicted last while they take at most this much of a tenant's bytes.
const VOTE_BUDGET_PERCENT: usize = 25;

/// Whose share a response counts toward, and for how long.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Retention {
    tenant: String,
    expires_in: Duration,
}

/// Entries to add to a copy of a log.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Batch {
    id: ResponseId,
    tenant: String,
    after: Position,
    entries: Vec<Entry>,
    /// A lower bound on the log's bytes after the whole write, which may take several messages.
    final_size: usize,
    /// Applies if the batch creates the copy.
    expires_in: Duration,
    /// A diverged copy that the batch replaces.
    replaces: Option<Head>,
}

/// A background response whose writer has stopped.
pub(crate) struct Orphan {
    pub(crate) id: ResponseId,
    pub(crate) tenant: String,
    pub(crate) position: Position,
    pub(crate) num_writers: usize,
}

struct Record {
    tenant: String,
    /// Empty on a gateway that only votes.
    log: Log,
    acceptor: Option<Box<Acceptor>>,
    size: usize,
    expires_at: Instant,
    written_at: Instant,
    /// Created by the first reader that waits.
    changed: Option<watch::Sender<()>>,
}

#[derive(Default)]
struct TenantUsage {
    /// The records with a copy, by expiry.
    copies: BTreeSet<(Instant, ResponseId)>,
    /// The other records, by expiry.
    votes: BTreeSet<(Instant, ResponseId)>,
    /// The sum of the records' sizes, which count a shared item in full.
    unshared_bytes: usize,
    items: SharedItems,
}

impl TenantUsage {
    fn bytes(&self) -> usize {
        self.unshared_bytes - self.items.saved_bytes()
    }

    fn release_items(&mut self, log: &Log) {
        for entry in log.entries(log.head().position) {
            self.items.release(entry);
        }
    }
}

#[derive(Default)]
struct Records {
    by_id: HashMap<ResponseId, Record>,
    tenants: HashMap<String, TenantUsage>,
    running: BTreeSet<ResponseId>,
}

/// One gateway's copies of responses.
#[derive(derive_more::Debug)]
pub struct ResponseTable {
    capacity: usize,
    ttl: Duration,
    #[debug(skip)]
    records: Mutex<Records>,
}

impl ResponseTable {
    /// Creates a table that holds up to `capacity` bytes.
    pub fn new(capacity: usize, ttl: Duration) -> Self {
        Self {
            capacity,
            ttl,
            records: Mutex::default(),
        }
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
            self.check_share(&records, &batch)?;
        }
        Ok(batch)
    }

    /// Adds a batch, and returns the position of its end.
    pub fn apply(&self, mut batch: Batch, now: Instant) -> Result<Position, LogError> {
        let mut records = self.records.lock();
        if records.is_applied(&batch)? {
            return Ok(batch.end());
        }
        self.check_share(&records, &batch)?;

        if batch.replaces.is_some() {
            records.replace_log(batch.id, Vec::new());
        }
        let added = records.added_size(&batch);
        if !self.make_room(&mut records, &mut batch, added) && !records.may_overdraw(&batch) {
            return Err(LogError::Full);
        }
        Ok(records.append(batch, added, now))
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
        let mut records = self.records.lock();
        if let Some(acceptor) = records
            .by_id
            .get(&id)
            .and_then(|record| record.acceptor.as_ref())
        {
            return Ok(acceptor.token);
        }

        // A copy may exceed the capacity for its acceptor, without which it cannot be served.
        let mut batch = Batch::empty(id, &retention.tenant, retention.expires_in);
        let added = records.added_size(&batch) + ACCEPTOR_BYTES;
        if !self.make_room(&mut records, &mut batch, added) && records.copy(id).is_none() {
            return Err(LogError::Full);
        }
        records.charge(&batch, added, now).acceptor = Some(Box::new(Acceptor::new(token)));
        records.reindex(id);
        Ok(token)
    }

    /// Passes `request` to the response's acceptor, if any, and ends or erases the log as decided.
    pub fn vote(&self, id: ResponseId, request: &VoteRequest) {
        let mut records = self.records.lock();
        let Some(record) = records.by_id.get_mut(&id) else {
            return;
        };
        if let Some(acceptor) = &mut record.acceptor {
            acceptor.handle(request);
        }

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
            (Outcome::Ended(_), LogState::Open) => {
                records.running.remove(&id);
            }
        }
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
            final_size: record.size,
            expires_in: record.expires_at.saturating_duration_since(now),
            replaces: other.filter(|_| prefix.is_none()),
        })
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
    pub(crate) fn orphans(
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
    pub(crate) fn remove_expired(&self, now: Instant) -> usize {
        let mut records = self.records.lock();
        let usages = records.tenants.values();
        let indexes = usages.flat_map(|usage| [&usage.copies, &usage.votes]);
        let expired = indexes.flat_map(|index| {
            let oldest_first = index.iter();
            oldest_first.take_while(|(expires_at, _)| *expires_at <= now)
        });
        for id in expired.map(|(_, id)| *id).collect::<Vec<_>>() {
            records.remove(id);
        }
        records.size()
    }

    /// Evicts responses until `batch`, which has `size` bytes without sharing, fits. Returns whether
    /// it does.
    fn make_room(&self, records: &mut Records, batch: &mut Batch, size: usize) -> bool {
        if let Some(usage) = records.tenants.get(&batch.tenant) {
            (batch.entries.iter_mut()).for_each(|entry| usage.items.resolve(entry));
        }

        loop {
            // An eviction can remove an item that the batch would have shared.
            let usage = records.tenants.get(&batch.tenant);
            let added = size - usage.map_or(0, |usage| usage.items.savings_for(&mut batch.entries));
            if records.size() + added <= self.capacity {
                return true;
            }

            let Some(victim) = records.victim(batch, added) else {
                return false;
            };
            records.remove(victim);
            metrics::counter!(Metric::GatewayResponseStoreEvictions.name()).increment(1);
        }
    }

    /// Eviction stops once a tenant holds no more than the log, so checks that the log can fit
    /// before anything is evicted.
    fn check_share(&self, records: &Records, batch: &Batch) -> Result<(), LogError> {
        let held = records
            .by_id
            .get(&batch.id)
            .filter(|_| batch.replaces.is_none());
        let size = held.map_or(0, |record| record.size) + records.added_size(batch);
        let size = size.max(batch.final_size);

        let others = records
            .tenants
            .iter()
            .filter(|(name, _)| **name != batch.tenant);
        let protected: usize = others.map(|(_, other)| other.bytes().min(size)).sum();
        if protected + size > self.capacity && !records.may_overdraw(batch) {
            return Err(LogError::Full);
        }
        Ok(())
    }
}

impl Batch {
    fn empty(id: ResponseId, tenant: &str, expires_in: Duration) -> Self {
        Self {
            id,
            tenant: tenant.to_owned(),
            after: Position::default(),
            entries: Vec::new(),
            final_size: 0,
            expires_in,
            replaces: None,
        }
    }

    /// Returns whether the batch only replaces the log's writer.
    pub fn is_claim(&self) -> bool {
        matches!(self.entries[..], [Entry::Begin(..)])
    }

    /// Returns whether the batch deletes its response.
    pub fn is_deletion(&self) -> bool {
        self.entries == [Entry::Deleted]
    }

    /// Returns the position after the batch.
    pub fn end(&self) -> Position {
        self.entries.iter().fold(self.after, Position::after)
    }
}

impl Record {
    fn outcome(&self) -> Outcome {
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
}

impl Records {
    fn copy(&self, id: ResponseId) -> Option<&Record> {
        self.by_id.get(&id).filter(|record| !record.log.is_empty())
    }

    fn find(&self, id: ResponseId, tenant: &str, now: Instant) -> Result<&Record, LogError> {
        let is_visible = |record: &&Record| {
            record.tenant == tenant
                && record.expires_at > now
                && record.log.head().state != LogState::Deleted
        };
        self.copy(id).filter(is_visible).ok_or(LogError::NotFound)
    }

    /// Returns whether the copy already has `batch`, or an error if the batch does not follow it.
    fn is_applied(&self, batch: &Batch) -> Result<bool, LogError> {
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

    /// A running response may exceed the capacity by one batch in order to end, so that its client
    /// learns the outcome.
    fn may_overdraw(&self, batch: &Batch) -> bool {
        let is_ending = matches!(
            batch.entries.last(),
            Some(Entry::Value(Section::Document, _) | Entry::End)
        );
        (batch.is_claim() || is_ending) && self.running.contains(&batch.id)
    }

    fn added_size(&self, batch: &Batch) -> usize {
        let creates = !self.by_id.contains_key(&batch.id);
        let entries: usize = batch.entries.iter().map(Entry::size).sum();
        entries + if creates { RECORD_OVERHEAD_BYTES } else { 0 }
    }

    fn size(&self) -> usize {
        self.tenants.values().map(|usage| usage.bytes()).sum()
    }

    /// Chooses a response to evict for `batch`. A running one is evicted only for another tenant.
    fn victim(&self, batch: &Batch, added: usize) -> Option<ResponseId> {
        let size = |name: &String| if *name == batch.tenant { added } else { 0 };
        let tenants = self.tenants.iter();
        let (name, largest) = tenants.max_by_key(|(name, usage)| usage.bytes() + size(name))?;

        let [mut copies, mut votes] = [&largest.copies, &largest.votes]
            .map(|index| index.iter().map(|(_, id)| *id).filter(|id| *id != batch.id));
        let idle = copies.clone().find(|id| !self.running.contains(id));
        let running = copies.next().filter(|_| *name != batch.tenant);

        // Evicting a vote frees little, and leaves a response on other gateways one crash from loss.
        let vote_bytes = largest.votes.len() * (RECORD_OVERHEAD_BYTES + ACCEPTOR_BYTES);
        if vote_bytes * 100 > largest.bytes() * VOTE_BUDGET_PERCENT {
            votes.next().or(idle).or(running)
        } else {
            idle.or(votes.next()).or(running)
        }
    }

    /// Lists a new or changed record under its tenant's copies or votes.
    fn reindex(&mut self, id: ResponseId) {
        if let Some(record) = self.by_id.get(&id)
            && let Some(usage) = self.tenants.get_mut(&record.tenant)
        {
            let key = (record.expires_at, id);
            if record.log.is_empty() {
                usage.copies.remove(&key);
                usage.votes.insert(key);
            } else {
                usage.votes.remove(&key);
                usage.copies.insert(key);
            }
        }
    }

    /// Adds to the size of the batch's record, which is created if there is none.
    fn charge(&mut self, batch: &Batch, added: usize, now: Instant) -> &mut Record {
        let record = self.by_id.entry(batch.id).or_insert_with(|| Record {
            tenant: batch.tenant.clone(),
            log: Log::default(),
            acceptor: None,
            size: 0,
            expires_at: now + batch.expires_in,
            written_at: now,
            changed: None,
        });
        let usage = self.tenants.entry(record.tenant.clone()).or_default();
        usage.unshared_bytes += added;
        record.size += added;
        record
    }

    fn append(&mut self, mut batch: Batch, added: usize, now: Instant) -> Position {
        let tenant = (self.by_id.get(&batch.id)).map_or(&batch.tenant, |record| &record.tenant);
        let items = &mut self.tenants.entry(tenant.clone()).or_default().items;
        let entries = batch.entries.into_iter();
        batch.entries = entries.map(|entry| items.acquire(entry)).collect();

        let record = self.charge(&batch, added, now);
        record.written_at = now;

        // Dropping the sender wakes the readers.
        record.changed.take_if(|_| !batch.entries.is_empty());
        for entry in batch.entries {
            record.log.push(entry);
        }

        let position = record.log.head().position;
        if record.log.running_writer().is_some() && record.outcome() == Outcome::Undecided {
            self.running.insert(batch.id);
        } else {
            self.running.remove(&batch.id);
        }
        self.reindex(batch.id);
        position
    }

    /// Replaces the log with one that is empty or closed.
    fn replace_log(&mut self, id: ResponseId, entries: Vec<Entry>) {
        self.running.remove(&id);
        let Some(record) = self.by_id.get_mut(&id) else {
            return;
        };

        let overhead =
            RECORD_OVERHEAD_BYTES + record.acceptor.as_ref().map_or(0, |_| ACCEPTOR_BYTES);
        let size = overhead + entries.iter().map(Entry::size).sum::<usize>();
        let usage = self.tenants.entry(record.tenant.clone()).or_default();
        usage.unshared_bytes = usage.unshared_bytes - record.size + size;
        record.size = size;

        record.changed = None;
        usage.release_items(&std::mem::take(&mut record.log));
        for entry in entries {
            record.log.push(usage.items.acquire(entry));
        }
        self.reindex(id);
    }

    fn remove(&mut self, id: ResponseId) {
        self.running.remove(&id);
        if let Some(record) = self.by_id.remove(&id)
            && let Some(usage) = self.tenants.get_mut(&record.tenant)
        {
            usage.unshared_bytes -= record.size;
            usage.release_items(&record.log);
            usage.copies.remove(&(record.expires_at, id));
            usage.votes.remove(&(record.expires_at, id));
            if usage.copies.is_empty() && usage.votes.is_empty() {
                self.tenants.remove(&record.tenant);
            }
        }
    }
}

#[cfg(test)]
mod tests;
