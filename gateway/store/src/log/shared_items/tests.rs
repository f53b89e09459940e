//! Tests that shared logs stay whole, grow linearly, and leave nothing behind.

use itertools::Itertools;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::*;

/// The shared items, and what a disk that follows their journal holds.
#[derive(Default)]
struct Tenant {
    items: SharedItems,
    journal: Journal,
    disk: HashMap<Key, Part>,
}

impl Tenant {
    /// Appends `entries`, and checks the prediction of their size.
    fn extend(&mut self, log: &mut Log, entries: &[Entry]) {
        let predicted = self.items.added_bytes(Some(log), entries);
        let before = self.items.bytes() + log.own_size();
        for entry in entries {
            self.items.push(log, entry.clone(), &mut self.journal);
        }
        assert_eq!(self.items.bytes() + log.own_size() - before, predicted);
        self.write_journal();
    }

    fn store(&mut self, entries: &[Entry]) -> Log {
        let mut log = Log::default();
        self.extend(&mut log, entries);
        log
    }

    fn release(&mut self, log: Log) {
        self.items.release(log, &mut self.journal);
        self.write_journal();
    }

    fn write_journal(&mut self) {
        for (key, part) in std::mem::take(&mut self.journal.changes) {
            match part {
                Some(part) => assert!(self.disk.insert(key, part).is_none()),
                None => assert!(self.disk.remove(&key).is_some()),
            }
        }
    }

    fn restart(&mut self, logs: &mut [Log]) {
        let old = std::mem::take(&mut self.items);
        for log in logs.iter_mut().rev() {
            let (input, entries) = old.stored(log, 0);
            *log = self.items.restore(input, entries, &self.disk).unwrap();
        }
        assert_eq!(self.items.bytes(), old.bytes());
    }
}

fn item(section: Section, text: impl ToString) -> Entry {
    Entry::Value(section, text.to_string().into())
}

fn entries_of(log: &Log) -> Vec<Entry> {
    log.entries(log.head().position).collect()
}

/// Few different items, so that logs have common prefixes and common items.
fn any_log() -> impl Strategy<Value = Vec<Entry>> {
    let input = (0..2u8, any::<bool>()).prop_map(|(text, is_chunk)| match is_chunk {
        true => Entry::Chunk(Section::InputItem, text.to_string().into()),
        false => item(Section::InputItem, text),
    });
    let output = (0..4u8).prop_map(|text| item(Section::OutputItem, text));
    let parts = (
        prop::collection::vec(input, 0..4),
        prop::collection::vec(output, 0..3),
    );
    parts.prop_map(|(input, output)| [input, output, vec![Entry::End]].concat())
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), cases: 128, ..Config::default() })]

    #[test]
    fn the_remaining_logs_stay_whole_and_nothing_else_is_kept(
        all in prop::collection::vec(any_log(), 1..8),
        victims in prop::collection::vec((any::<prop::sample::Index>(), any::<bool>()), 8),
    ) {
        let mut all = all;
        let mut tenant = Tenant::default();
        let mut logs = Vec::new();
        for entries in &all {
            let (first, second) = entries.split_at(entries.len() / 2);
            let mut log = tenant.store(first);
            tenant.extend(&mut log, second);
            logs.push(log);
        }

        for (victim, restarts) in victims.into_iter().take(all.len()) {
            if restarts {
                tenant.restart(&mut logs);
            }
            let index = victim.index(all.len());
            all.remove(index);
            tenant.release(logs.remove(index));

            prop_assert_eq!(&logs.iter().map(entries_of).collect_vec(), &all);
            let mut fresh = Tenant::default();
            for entries in &all {
                fresh.store(entries);
            }
            prop_assert_eq!(tenant.items.bytes(), fresh.items.bytes());
            prop_assert_eq!(tenant.disk.len(), fresh.disk.len());
        }
    }
}

#[test]
fn every_turn_of_a_conversation_costs_the_same() {
    let mut tenant = Tenant::default();
    let mut conversation = Vec::new();
    let mut costs = Vec::new();
    for turn in 100..200 {
        conversation.push(item(Section::InputItem, format!("q{turn}")));
        let output = item(Section::OutputItem, format!("a{turn}"));

        let before = (tenant.items.bytes(), tenant.disk.len());
        let log = tenant.store(&[&conversation[..], &[output, Entry::End]].concat());
        let bytes = tenant.items.bytes() + log.own_size() - before.0;
        let num_rows = tenant.disk.len() + tenant.items.stored(&log, 0).1.len() - before.1;
        costs.push((bytes, num_rows));
        conversation.push(item(Section::InputItem, format!("a{turn}")));
    }

    assert!(costs[1..].iter().all_equal(), "{costs:?}");
}

#[test]
fn an_item_is_stored_once_wherever_it_stands() {
    let mut tenant = Tenant::default();
    let long = item(Section::InputItem, "a".repeat(10_000));
    for first in 0..3 {
        tenant.store(&[item(Section::InputItem, first), long.clone()]);
    }

    assert!(tenant.items.bytes() < 12_000);
}

#[test]
fn a_log_with_a_missing_part_is_not_restored() {
    let mut tenant = Tenant::default();
    let log = tenant.store(&[
        item(Section::InputItem, "a"),
        item(Section::InputItem, "b"),
        item(Section::OutputItem, "c"),
    ]);

    for key in tenant.disk.keys() {
        let mut parts = tenant.disk.clone();
        parts.remove(key);
        let mut items = SharedItems::default();
        let (input, entries) = tenant.items.stored(&log, 0);
        assert!(items.restore(input, entries, &parts).is_none());
        assert_eq!(items.bytes(), 0);
    }
}

#[test]
fn dropping_a_long_conversation_does_not_overflow_the_stack() {
    let mut tenant = Tenant::default();
    let log = tenant.store(&vec![item(Section::InputItem, "a"); 50_000]);

    tenant.release(log);

    assert_eq!((tenant.items.bytes(), tenant.disk.len()), (0, 0));
}
