//! What is saved for a key, and the rules of the index through which hosts find reminders.
//!
//! A record with reminders names an index entry that is due no later than they are. The entry is
//! written before the record, and removed only once no record can name it, so no crash or second
//! activation leaves a reminder without one.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use rmpv::Value;
use serde::{Deserialize, Serialize};

use crate::actor::reminders::{REMINDER_HORIZON, Reminders};

/// How overdue an entry must be for the write of its record to count as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);
/// The last time with ten digits. A later one could sort before the entries that are due.
const MAX_DUE_SECS: u64 = 9_999_999_999;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Record {
    /// Counts the writes.
    pub(super) sequence: u64,
    /// `None` in a tombstone, which keeps an older activation from creating the state again.
    pub(super) state: Option<State>,
    pub(super) reminders: Reminders,
    pub(super) entry: Option<IndexEntry>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) key: String,
    pub(super) schema_version: u32,
    pub(super) encoded: Bytes,
}

/// The name of an object that holds a key and its selector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("{due_secs}-{sequence}-{random}")]
pub(super) struct IndexEntry {
    pub(super) due_secs: u64,
    /// Sequence number of the first record that refers to this entry.
    sequence: u64,
    random: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum EntryStatus {
    Current,
    /// No record can name the entry any more.
    Obsolete,
    /// The record that names the entry may still be written.
    Pending,
    /// Pending for too long. Any write of the record makes the entry obsolete.
    Abandoned,
}

impl IndexEntry {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let mut numbers = name.split('-').map(|part| part.parse::<u64>().ok());
        Some(Self {
            due_secs: numbers.next()??,
            sequence: numbers.next()??,
            random: numbers.next()??,
        })
    }

    pub(super) fn status(self, record: &Record, now: Duration) -> EntryStatus {
        if record.entry == Some(self) {
            EntryStatus::Current
        } else if record.sequence >= self.sequence {
            EntryStatus::Obsolete
        } else if now.saturating_sub(ABANDONED_AFTER).as_secs() < self.due_secs {
            EntryStatus::Pending
        } else {
            EntryStatus::Abandoned
        }
    }
}

fn is_near(due_secs: u64, now: Duration) -> bool {
    due_secs <= (now + REMINDER_HORIZON).as_secs()
}

impl Record {
    /// Returns the record to write next.
    ///
    /// A new index entry costs two syncs, while an early one only wakes the actor early. So frequent
    /// reminders share an entry, and so does a distant one that each call puts off a little.
    pub(super) fn successor(
        &self,
        state: Option<State>,
        reminders: Reminders,
        now: Duration,
        random: u64,
    ) -> Self {
        let sequence = self.sequence + 1;
        let entry = reminders.first().map(|reminder| {
            let due_secs = reminder.due.as_secs().min(MAX_DUE_SECS);
            let is_reusable = |entry: &IndexEntry| match entry.due_secs.cmp(&due_secs) {
                Ordering::Less if is_near(entry.due_secs, now) => is_near(due_secs, now),
                Ordering::Less => due_secs - entry.due_secs <= REMINDER_HORIZON.as_secs(),
                Ordering::Equal => true,
                Ordering::Greater => false,
            };
            self.entry.filter(is_reusable).unwrap_or(IndexEntry {
                due_secs,
                sequence,
                random,
            })
        });
        Self {
            sequence,
            state,
            reminders,
            entry,
        }
    }
}

/// Returns the path of a field that `saved` has and `reencoded` lacks.
pub(super) fn dropped_field(saved: &[u8], reencoded: &[u8]) -> Option<String> {
    if saved == reencoded {
        return None;
    }
    let [saved, kept] = [saved, reencoded].map(|bytes| {
        let mut paths = BTreeSet::new();
        let value = starling_codec::decode(bytes).unwrap_or(Value::Nil);
        collect_fields(&value, "state", &mut paths);
        paths
    });
    saved.difference(&kept).next().cloned()
}

/// Leaves out positions in arrays, because a set has no fixed order.
fn collect_fields(value: &Value, path: &str, paths: &mut BTreeSet<String>) {
    for item in value.as_array().into_iter().flatten() {
        collect_fields(item, path, paths);
    }
    for (name, field) in value.as_map().into_iter().flatten() {
        let path = format!("{path}.{}", name.as_str().unwrap_or("*"));
        collect_fields(field, &path, paths);
        paths.insert(path);
    }
}

#[cfg(test)]
mod tests {
    use starling_golden::{Fixtures, json};

    use super::*;
    use crate::actor::reminders::{Reminder, Timer};
    use crate::call::codec::encode;

    const NOW: Duration = Duration::from_secs(1_000);

    fn with_reminder(previous: &Record, delay_secs: u64) -> Record {
        let mut reminders = Reminders::default();
        reminders.insert(Reminder {
            timer: Timer::named("t"),
            due: NOW + Duration::from_secs(delay_secs),
            request: Bytes::new(),
            origin: None,
            failures: 0,
        });
        previous.successor(None, reminders, NOW, 7)
    }

    #[test]
    fn index_entry_is_obsolete_only_once_no_record_can_name_it() {
        let empty = Record::default();
        let written = with_reminder(&empty, 0);
        let entry = written.entry.unwrap();
        assert_eq!(IndexEntry::parse(&entry.to_string()), Some(entry));

        assert_eq!(entry.status(&empty, NOW), EntryStatus::Pending);
        assert_eq!(
            entry.status(&empty, NOW + ABANDONED_AFTER),
            EntryStatus::Abandoned
        );
        assert_eq!(entry.status(&written, NOW), EntryStatus::Current);
        assert_eq!(
            entry.status(&with_reminder(&empty, 1), NOW),
            EntryStatus::Obsolete
        );
    }

    #[test]
    fn index_entry_is_kept_unless_it_is_late_or_far_too_early() {
        for (old, new, is_kept) in [
            (5, 4, false),
            (5, 15, true),
            (5, 16, false),
            (99, 98, false),
            (99, 99, true),
            (99, 114, true),
            (99, 115, false),
        ] {
            let record = with_reminder(&Record::default(), old);
            assert_eq!(with_reminder(&record, new).entry == record.entry, is_kept);
        }
    }

    #[test]
    fn dropped_field_is_found_at_any_depth_and_in_any_order() {
        let newer = encode(&json!({"users": [{"id": 1}, {"email": "a"}]})).unwrap();
        let shuffled = encode(&json!({"users": [{"email": "a"}, {"id": 1}]})).unwrap();
        let older = encode(&json!({"users": [{"id": 1}, {}]})).unwrap();

        assert_eq!(dropped_field(&newer, &older).unwrap(), "state.users.email");
        assert_eq!(dropped_field(&newer, &shuffled), None);
        assert_eq!(dropped_field(&older, &newer), None);
    }

    #[test]
    fn golden_record() {
        let due = json!({"secs": 4, "nanos": 5});
        let record = json!({
            "sequence": 1, "state": {"key": "a", "schema_version": 2, "encoded": [3]},
            "reminders": [{"timer": "b", "due": due, "request": [6], "failures": 7}],
            "entry": {"due_secs": 8, "sequence": 9, "random": 10},
        });
        Fixtures::check("actor_record", |fixtures| {
            let record = fixtures.named::<Record>("record", record);
            fixtures.exact("index_entry", record.entry.unwrap().to_string());
        });
    }
}
