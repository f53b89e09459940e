//! Tests for message sizes, selections, pages and compaction.

use starling_ids::{Incarnation, NodeId};

use super::*;
use crate::log::shared_items::{Journal, SharedItems};

fn shared_log(entries: impl IntoIterator<Item = Entry>) -> Log {
    let mut log = Log::default();
    let mut items = SharedItems::default();
    let mut journal = Journal::default();
    for entry in entries {
        items.push(&mut log, entry, &mut journal);
    }
    log
}

fn value(section: Section, text: &'static str) -> Entry {
    Entry::Value(section, text.into())
}

fn begin() -> Entry {
    let writer = Writer {
        node: NodeId::new("n").unwrap(),
        incarnation: Incarnation(1),
    };
    Entry::Begin(writer, 0)
}

fn ended_log(entries: &[Entry]) -> Log {
    shared_log(entries.iter().cloned().chain([Entry::End]))
}

#[test]
fn a_value_is_split_only_above_the_chunk_size() {
    for (len, num_entries) in [(256 << 10, 1), ((256 << 10) + 1, 2)] {
        let entries = Entry::split(Section::Event, vec![0; len].into());
        assert_eq!(entries.len(), num_entries);
    }
}

#[test]
fn a_page_ends_at_the_batch_size_and_the_next_continues_there() {
    let half_batch = vec![0; BATCH_BYTES / 2 - size_of::<Slot>()];
    let log = ended_log(&vec![Entry::Value(Section::Event, half_batch.into()); 3]);

    let first = log.read(Position::default(), Selection::All).unwrap();
    assert_eq!(first.entries.len(), 2);
    assert!(first.has_more);

    let second = log.read(first.next, Selection::All).unwrap();
    assert_eq!(second.entries.len(), 1);
    assert!(!second.has_more);
}

#[test]
fn a_read_returns_only_the_selected_values() {
    let entries = [Section::InputItem, Section::OutputItem, Section::Event]
        .map(|section| Entry::Value(section, Bytes::new()));
    let log = ended_log(&entries);

    for (selection, expected) in [
        (Selection::Only(Section::Event), 2..3),
        (Selection::Output, 2..3),
        (Selection::Conversation, 0..2),
        (Selection::Item(0), 0..1),
        (Selection::Item(1), 1..2),
    ] {
        let page = log.read(Position::default(), selection).unwrap();
        assert_eq!(page.entries, entries[expected], "{selection:?}");
    }
}

#[test]
fn an_ended_log_holds_no_unaccounted_memory() {
    let log = ended_log(&[Entry::Commit]);
    assert_eq!(log.slots.capacity(), log.slots.len());
}

#[test]
fn progress_commits_and_a_writer_keeps_the_input() {
    let input = value(Section::InputItem, "input");
    let progress = value(Section::Progress, "progress");
    let discarded = value(Section::Document, "discarded");
    let log = shared_log([
        input.clone(),
        begin(),
        discarded.clone(),
        begin(),
        progress.clone(),
        discarded,
    ]);

    let page = log.read(Position::default(), Selection::All).unwrap();
    assert_eq!(page.entries, [input, progress]);
}

#[test]
fn compaction_keeps_the_input_the_last_summary_and_their_positions() {
    let entries = [
        value(Section::InputItem, "first"),
        value(Section::InputItem, "second"),
        begin(),
        value(Section::Progress, "progress"),
        Entry::Summary,
        value(Section::Document, "discarded"),
        begin(),
        Entry::Summary,
        value(Section::Document, "final"),
    ];
    assert_eq!(shared_log(entries.clone()).compacted(), None);
    let log = ended_log(&entries);

    let compacted = shared_log(log.compacted().unwrap());

    assert_eq!(compacted.head(), log.head());
    assert_eq!(compacted.compacted(), None);
    let page = compacted.read(Position::default(), Selection::All).unwrap();
    assert_eq!(page.entries, [0, 1, 8].map(|index| entries[index].clone()));
    for len in 0..=entries.len() {
        let position = (entries[..len].iter()).fold(Position::default(), Position::after);
        let is_kept = !(3..7).contains(&len);
        assert_eq!(compacted.has_prefix(position), is_kept, "{len}");
        if is_kept {
            let end = (compacted.export(position).iter()).fold(position, Position::after);
            assert_eq!(end, log.head().position, "{len}");
        }
    }
}

#[test]
fn a_discarded_summary_replaces_nothing() {
    let progress = value(Section::Progress, "progress");
    let log = ended_log(&[begin(), progress, Entry::Summary, begin()]);
    assert_eq!(log.compacted(), None);
}
