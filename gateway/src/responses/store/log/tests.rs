//! Tests for message sizes, selections and pages.

use super::*;

fn ended_log(entries: &[Entry]) -> Log {
    let mut log = Log::default();
    for entry in entries {
        log.push(entry.clone());
    }
    log.push(Entry::End);
    log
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
    let entries = [Section::Event, Section::InputItem, Section::OutputItem]
        .map(|section| Entry::Value(section, Bytes::new()));
    let log = ended_log(&entries);

    for (selection, expected) in [
        (Selection::Only(Section::Event), 0..1),
        (Selection::Conversation, 1..3),
        (Selection::Item(0), 1..2),
        (Selection::Item(1), 2..3),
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
