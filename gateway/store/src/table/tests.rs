//! Tests for a table's decisions, readers and memory accounting, on a manual clock.

use starling_ids::{Incarnation, NodeId};

use super::*;
use crate::consensus::{Decision, Goal, Proposer, Voter};
use crate::log::Selection;

const TTL: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);
const TENANT: &str = "a";
const VOTE_BYTES: usize = RECORD_OVERHEAD_BYTES + ACCEPTOR_BYTES;

#[derive(derive_more::Deref)]
struct TestTable {
    #[deref]
    table: ResponseTable,
    now: Instant,
}

impl TestTable {
    fn new(capacity: usize) -> Self {
        Self {
            table: ResponseTable {
                running_limit: capacity,
                ..ResponseTable::new(capacity, TTL)
            },
            now: Instant::now(),
        }
    }

    /// Adds an ended response that takes exactly `size` bytes.
    fn store(&self, tenant: &str, size: usize) -> Result<ResponseId, LogError> {
        let id = ResponseId::random();
        let value = event(size - RECORD_OVERHEAD_BYTES - Entry::End.size());
        let batch = Batch {
            entries: vec![value, Entry::End],
            ..Batch::empty(id, tenant, TTL)
        };
        self.apply(batch, self.now).map(|_| id)
    }

    /// Adds a running response that takes exactly `size` bytes.
    fn start(&self, size: usize) -> ResponseId {
        let id = ResponseId::random();
        let value = event(size - RECORD_OVERHEAD_BYTES - begin().size() - Entry::Commit.size());
        self.append(id, &[begin(), value, Entry::Commit]).unwrap();
        id
    }

    fn prepare_write(&self, id: ResponseId, operation: WriteOperation) -> Result<Batch, LogError> {
        let tenant = TENANT.to_owned();
        self.prepare(id, &LogWrite { tenant, operation }, self.now)
    }

    fn prepare_append(&self, id: ResponseId, entries: &[Entry]) -> Result<Batch, LogError> {
        let append = WriteOperation::Append {
            after: self.position(id),
            entries: entries.to_vec(),
            final_size: 0,
        };
        self.prepare_write(id, append)
    }

    fn append(&self, id: ResponseId, entries: &[Entry]) -> Result<Position, LogError> {
        self.apply(self.prepare_append(id, entries)?, self.now)
    }

    fn add_acceptor(&self, id: ResponseId, token: u64) -> Result<u64, LogError> {
        self.enlist(id, &self.retention(TENANT), token, self.now)
    }

    /// Has the table accept `goal`, and returns the request that reports the decision.
    fn propose(&self, id: ResponseId, goal: Goal) -> VoteRequest {
        let voter = Voter {
            node: NodeId::new("n").unwrap(),
            address: ([127, 0, 0, 1], 1).into(),
            token: self.add_acceptor(id, 7).unwrap(),
            session: 0,
        };

        let mut proposer = Proposer::new(goal, Decision::first(voter.clone()), 1);
        for _phase in 0..2 {
            self.vote(id, proposer.request()).unwrap();
            let (acceptor, _) = self.acceptor(id, self.now).unwrap();
            proposer.on_reply(&voter, Some(acceptor));
        }
        proposer.request().clone()
    }

    fn decide(&self, id: ResponseId, goal: Goal) {
        self.vote(id, &self.propose(id, goal)).unwrap();
    }

    fn position(&self, id: ResponseId) -> Position {
        self.head(id).map(|head| head.position).unwrap_or_default()
    }

    fn used_bytes(&self) -> usize {
        self.remove_expired(self.now)
    }
}

fn begin() -> Entry {
    let writer = Writer {
        node: NodeId::new("n").unwrap(),
        incarnation: Incarnation(1),
    };
    Entry::Begin(writer, rand::random())
}

/// Returns an entry that takes exactly `size` bytes.
fn event(size: usize) -> Entry {
    Entry::Value(Section::Event, vec![0; size - Entry::Commit.size()].into())
}

fn first_page(tenant: &str) -> LogRead {
    LogRead {
        tenant: tenant.to_owned(),
        selection: Selection::All,
        after: Position::default(),
        follows: true,
    }
}

#[test]
fn a_response_is_visible_only_to_its_tenant_and_until_it_expires() {
    let table = TestTable::new(10_000);
    let id = table.store(TENANT, 2_000).unwrap();
    let read_error = |tenant, age| table.read(id, &first_page(tenant), table.now + age).err();

    assert_eq!(read_error(TENANT, TTL - SECOND), None);
    assert_eq!(read_error(TENANT, TTL), Some(LogError::NotFound));
    assert_eq!(read_error("other", SECOND), Some(LogError::NotFound));
}

#[test]
fn responses_of_one_tenant_share_their_items() {
    const ITEM_BYTES: usize = 10_000;
    let table = TestTable::new(4 * ITEM_BYTES);
    let item = |section| Entry::Value(section, vec![7; ITEM_BYTES].into());
    let store = |tenant, section| {
        let id = ResponseId::random();
        let batch = Batch {
            entries: vec![item(section), Entry::End],
            ..Batch::empty(id, tenant, TTL)
        };
        table.apply(batch, table.now).map(|_| id).unwrap()
    };

    let first = store(TENANT, Section::OutputItem);
    let later = [(); 9].map(|()| store(TENANT, Section::InputItem));
    assert!(table.head(first).is_some());
    assert_eq!(table.used_bytes() / ITEM_BYTES, 1);

    store("other", Section::InputItem);
    assert_eq!(table.used_bytes() / ITEM_BYTES, 2);

    table.decide(first, Goal::Delete);
    let (page, _) = (table.read(later[0], &first_page(TENANT), table.now)).unwrap();
    assert_eq!(page.entries, [item(Section::InputItem)]);

    later.into_iter().for_each(|id| table.release(id));
    assert!(table.records.lock().tenants[TENANT].bytes() < ITEM_BYTES);
    assert_eq!(table.remove_expired(table.now + TTL), 0);
}

#[test]
fn a_follower_waits_only_at_the_end_of_an_open_log() {
    let table = TestTable::new(10_000);
    let id = table.start(2_000);
    let subscribe = |read: &LogRead| table.read(id, read, table.now).unwrap().1;

    let mut read = first_page(TENANT);
    assert!(read.is_first_page());
    assert!(subscribe(&read).is_none());

    read.after = table.position(id);
    assert!(!read.is_first_page());
    let changed = subscribe(&read).unwrap();

    table.append(id, &[]).unwrap();
    assert!(changed.has_changed().is_ok(), "a heartbeat woke the reader");

    table.append(id, &[Entry::End]).unwrap();
    assert!(changed.has_changed().is_err(), "the reader still waits");
    assert!(subscribe(&read).is_none());
}

#[test]
fn a_response_is_readable_from_its_first_commit_and_runs_until_its_end() {
    let table = TestTable::new(10_000);
    let id = ResponseId::random();

    for (entry, is_readable, is_running) in [
        (begin(), false, false),
        (Entry::Commit, true, true),
        (Entry::End, true, false),
    ] {
        table.append(id, &[entry]).unwrap();
        assert_eq!(table.is_readable(id), is_readable);
        assert_eq!(table.is_running(id), is_running);
    }
}

#[test]
fn a_running_response_is_orphaned_when_its_writer_stops_writing() {
    let mut table = TestTable::new(10_000);
    let id = table.start(2_000);
    table.now += SECOND;
    let position = table.append(id, &[begin()]).unwrap();

    let is_lost = |_, _: &Writer, idle| idle >= SECOND;
    assert!(table.orphans(table.now, is_lost).is_empty());

    let orphan = table.orphans(table.now + SECOND, is_lost).pop().unwrap();
    assert_eq!(orphan.id, id);
    assert_eq!(orphan.position, position);
    assert_eq!(orphan.num_writers, 2);
}

#[test]
fn a_decided_end_truncates_the_log() {
    let table = TestTable::new(10_000);
    let id = table.start(2_000);
    let decided = table.position(id);
    let later = table.append(id, &[event(500)]).unwrap();

    table.decide(id, Goal::End(decided));

    assert_eq!(table.position(id), decided.ended());
    assert!(table.has_prefix(id, decided));
    assert!(!table.has_prefix(id, later));
    assert_eq!(
        table.used_bytes(),
        2_000 + ACCEPTOR_BYTES + Entry::End.size()
    );
}

#[test]
fn a_copy_behind_the_decided_end_is_unreadable_until_it_catches_up() {
    let table = TestTable::new(10_000);
    let id = table.start(2_000);
    table.decide(id, Goal::End(table.position(id).after(&event(500))));

    for missing in [event(500), Entry::End] {
        assert!(!table.is_readable(id));
        table.append(id, &[missing]).unwrap();
    }
    assert!(table.is_readable(id));
}

#[test]
fn a_deletion_replaces_a_log_whose_end_is_proposed() {
    let table = TestTable::new(10_000);
    let id = table.start(2_000);
    table.propose(id, Goal::End(table.position(id)));

    let deletion = table.prepare_write(id, WriteOperation::Delete).unwrap();
    table.apply(deletion, table.now).unwrap();

    assert_eq!(table.used_bytes(), VOTE_BYTES + Entry::Deleted.size());
    let repeated = table.prepare_write(id, WriteOperation::Delete);
    assert_eq!(repeated.err(), Some(LogError::NotFound));
}

#[test]
fn only_a_copy_that_is_behind_gets_a_batch() {
    let table = TestTable::new(10_000);
    let id = table.start(2_000);
    let head = table.head(id);
    assert!(table.export(id, head, table.now).is_none());

    table.append(id, &[Entry::End]).unwrap();
    let batch = table.export(id, head, table.now).unwrap();
    assert_eq!(batch.entries, [Entry::End]);
}

#[test]
fn releasing_a_copy_keeps_its_acceptor() {
    let table = TestTable::new(10_000);
    let id = table.start(2_000);
    assert_eq!(table.add_acceptor(id, 7), Ok(7));

    table.release(id);

    assert_eq!(table.head(id), None);
    assert_eq!(table.ids(), [id]);
    assert_eq!(table.add_acceptor(id, 8), Ok(7));
    assert_eq!(table.used_bytes(), VOTE_BYTES);
}

#[test]
fn a_full_table_adds_an_acceptor_only_to_a_copy() {
    let table = TestTable::new(10_000);
    let id = table.start(10_000);

    assert_eq!(
        table.add_acceptor(ResponseId::random(), 7),
        Err(LogError::Full)
    );
    assert_eq!(table.add_acceptor(id, 7), Ok(7));
    assert_eq!(table.used_bytes(), 10_000 + ACCEPTOR_BYTES);
}

#[test]
fn a_full_table_lets_a_running_response_end_but_not_grow() {
    let table = TestTable::new(10_000);
    let id = table.start(10_000);

    let growth = table.append(id, &[event(500)]);
    assert_eq!(growth.err(), Some(LogError::Full));

    let document = Entry::Value(Section::Document, "{}".into());
    for entry in [begin(), document, Entry::End] {
        table.append(id, &[entry]).unwrap();
    }
}

#[test]
fn a_running_response_evicts_the_finished_ones_of_smaller_tenants() {
    let table = TestTable::new(10_000);
    let finished = ["b", "c", "d", "e"].map(|tenant| table.store(tenant, 2_000).unwrap());
    let id = table.start(2_000);
    assert_eq!(table.evicted_at(), None);

    table.append(id, &[event(6_000)]).unwrap();

    let kept = finished.iter().filter(|id| table.head(**id).is_some());
    assert_eq!(kept.count(), 1);
    assert_eq!(table.evicted_at(), Some(table.now));
}

#[test]
fn a_finished_response_never_evicts_a_running_one() {
    let table = TestTable::new(10_000);
    let running = table.start(6_000);
    let uncommitted = ResponseId::random();
    table.append(uncommitted, &[begin(), event(1_000)]).unwrap();
    let finished = table.store("b", 2_000).unwrap();

    table.store("c", 2_000).unwrap();
    assert_eq!(table.head(finished), None);
    assert_eq!(table.store("d", 3_000), Err(LogError::Full));

    assert!(table.is_running(running) && table.head(uncommitted).is_some());
}

#[test]
fn moved_copies_overdraw_the_table_and_later_writes_repay_gradually() {
    let table = TestTable::new(100_000);
    let source = TestTable::new(1 << 20);
    for _ in 0..60 {
        let batch = source.export(source.store(TENANT, 2_000).unwrap(), None, source.now);
        table.apply_moved(batch.unwrap(), table.now).unwrap();
    }
    assert_eq!((table.used_bytes(), table.free_bytes()), (120_000, 0));

    table.store(TENANT, 2_000).unwrap();
    assert_eq!(table.used_bytes(), 118_000);
}

#[test]
fn a_response_may_take_exactly_an_equal_share() {
    let table = TestTable::new(10_000);
    table.store("other", 5_000).unwrap();
    table.store(TENANT, 2_000).unwrap();

    assert_eq!(table.store(TENANT, 5_001), Err(LogError::Full));
    assert_eq!(table.used_bytes(), 7_000);

    table.store(TENANT, 5_000).unwrap();
    assert_eq!(table.used_bytes(), 10_000);
}

#[test]
fn the_largest_tenant_is_chosen_by_its_size_after_the_write() {
    for (size, evicts_own) in [(2_500, false), (3_500, true)] {
        let table = TestTable::new(10_000);
        let own = table.store(TENANT, 3_000).unwrap();
        let other = table.store("other", 6_000).unwrap();

        table.store(TENANT, size).unwrap();

        assert_eq!(table.head(own).is_none(), evicts_own);
        assert_eq!(table.head(other).is_some(), evicts_own);
    }
}

#[test]
fn votes_are_evicted_first_only_above_a_quarter_of_the_tenants_bytes() {
    for (copy_size, keeps_copy) in [(6 * VOTE_BYTES, false), (6 * VOTE_BYTES - 1, true)] {
        let table = TestTable::new(8 * VOTE_BYTES);
        let copy = table.store(TENANT, copy_size).unwrap();

        for _ in 0..3 {
            table.add_acceptor(ResponseId::random(), 7).unwrap();
        }

        assert_eq!(table.head(copy).is_some(), keeps_copy);
    }
}
