//! What has changed in a table since its writer last took the changes.
//!
//! Paxos needs votes to outlast a power loss, but an `fsync` for each vote on a new response would
//! delay every request. So a record starts *unsettled*: its votes are only written, and it is dropped
//! after a power loss, which makes its voter gone. A periodic sync settles it, and from then on each
//! of its votes is synced before it counts.

use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;

use tokio::sync::Notify;

use crate::id::ResponseId;
use crate::log::shared_items::Journal;
use crate::table::database::{Changes, Durability};

/// Names records instead of holding their changes, so the table's capacity bounds it.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) journal: Journal,
    pub(super) next_key: u64,
    /// Wakes the writer. `None` if the table has no file.
    pub(super) wake: Option<Arc<Notify>>,
    /// The number of the transaction with the latest removal.
    pub(super) last_removal: u64,
    dirty: BTreeSet<ResponseId>,
    changes: Changes,
    num_taken: u64,
}

impl Backlog {
    /// Notes a change of a record, and returns the number of the transaction that will hold it.
    pub(super) fn change(&mut self, id: ResponseId) -> u64 {
        self.dirty.insert(id);
        self.require(Durability::Written)
    }

    /// Notes a change of the votes of the record with `key`.
    pub(super) fn change_votes(&mut self, id: ResponseId, key: u64) -> u64 {
        if key < self.changes.settled_below {
            self.require(Durability::Synced);
        }
        self.change(id)
    }

    /// Notes that a record's stored entries are void.
    pub(super) fn clear(&mut self, key: u64) {
        self.changes.cleared.push(key);
    }

    pub(super) fn remove(&mut self, key: u64) {
        self.changes.removed.push(key);
        self.last_removal = self.require(Durability::Written);
    }

    /// Makes the next transaction settle all records, and returns its number.
    pub(super) fn settle(&mut self) -> u64 {
        self.changes.settled_below = self.next_key;
        self.require(Durability::Synced)
    }

    /// Raises the durability of the next transaction, and returns its number.
    pub(super) fn require(&mut self, durability: Durability) -> u64 {
        self.changes.durability = self.changes.durability.max(durability);
        match &self.wake {
            Some(wake) => wake.notify_one(),
            None => self.discard(),
        }
        self.num_taken + 1
    }

    /// Returns the next transaction's number, its changes, and the changed records, whose rows the
    /// caller must add. Returns `None` if there is nothing to write.
    pub(super) fn take(&mut self) -> Option<(u64, Changes, BTreeSet<ResponseId>)> {
        let needs_sync = self.changes.durability > Durability::Written;
        if self.dirty.is_empty() && self.changes.removed.is_empty() && !needs_sync {
            return None;
        }

        let mut changes = take(&mut self.changes);
        changes.parts = take(&mut self.journal.changes);
        self.changes.settled_below = changes.settled_below;
        self.num_taken += 1;
        Some((self.num_taken, changes, take(&mut self.dirty)))
    }

    fn discard(&mut self) {
        self.dirty.clear();
        self.journal.changes.clear();
        self.changes = Changes::default();
    }
}
