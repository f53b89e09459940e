//! Tests for a table with a file: crashes, power losses, erasure, failing disks and the format.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rusqlite::Connection;
use starling_ids::{Incarnation, NodeId};
use tempfile::{TempDir, tempdir};
use tokio::time::{sleep, timeout};

use super::*;
use crate::consensus::{Decision, Goal, Proposer, Voter};
use crate::table::database::{Durability, FILE_NAME};

/// The frozen sample must not expire.
const TTL: Duration = Duration::from_secs(100 * 365 * 86_400);

fn open(dir: &TempDir) -> ResponseTable {
    ResponseTable::open(dir.path(), 1 << 30, TTL).unwrap()
}

fn id(number: usize) -> ResponseId {
    ResponseId::parse(&format!("resp_{number:048x}")).unwrap()
}

fn value(section: Section, text: &str) -> Entry {
    Entry::Value(section, Bytes::copy_from_slice(text.as_bytes()))
}

fn finished(input: &[&str], output: &str) -> Vec<Entry> {
    let input = input.iter().map(|text| value(Section::InputItem, text));
    let rest = [Section::OutputItem, Section::Document].map(|section| value(section, output));
    input.chain(rest).chain([Entry::End]).collect()
}

fn started(input: &str) -> Vec<Entry> {
    let writer = Writer {
        node: NodeId::new("n").unwrap(),
        incarnation: Incarnation(1),
    };
    vec![
        Entry::Chunk(Section::InputItem, "chunk".into()),
        value(Section::InputItem, input),
        Entry::Begin(writer, 2),
        value(Section::Request, "request"),
        value(Section::Progress, "progress"),
    ]
}

fn append(table: &ResponseTable, number: usize, entries: Vec<Entry>) -> Result<Position, LogError> {
    let head = table.head(id(number));
    let batch = Batch {
        after: head.map(|head| head.position).unwrap_or_default(),
        entries,
        ..Batch::empty(id(number), "a", table.ttl)
    };
    table.apply(batch, Instant::now())
}

/// Has the table's acceptor accept `goal`, and returns the request that reports the decision.
fn propose(table: &ResponseTable, number: usize, goal: Goal) -> VoteRequest {
    let now = Instant::now();
    let token = table.enlist(id(number), &table.retention("a"), 7, now);
    let voter = Voter {
        node: NodeId::new("n").unwrap(),
        address: ([127, 0, 0, 1], 1).into(),
        token: token.unwrap(),
        session: 8,
    };

    let mut proposer = Proposer::new(goal, Decision::first(voter.clone()), 1);
    for _phase in 0..2 {
        table.vote(id(number), proposer.request()).unwrap();
        proposer.on_reply(&voter, table.acceptor(id(number), now).map(|it| it.0));
    }
    proposer.request().clone()
}

fn decide(table: &ResponseTable, number: usize, goal: Goal) {
    let learn = propose(table, number, goal);
    table.vote(id(number), &learn).unwrap();
}

/// A chain, a running and a compacted background response, a deleted one, and a pending vote.
fn fill(table: &ResponseTable) {
    append(table, 0, finished(&["one"], "two")).unwrap();
    append(table, 1, finished(&["one", "two", "three"], "four")).unwrap();
    append(table, 2, started("running")).unwrap();

    append(table, 3, started("ended")).unwrap();
    let summary = vec![Entry::Summary, value(Section::Event, "events")];
    let end = append(table, 3, summary).unwrap();
    decide(table, 3, Goal::End(end));

    append(table, 4, finished(&["one"], "deleted")).unwrap();
    decide(table, 4, Goal::Delete);
    propose(table, 5, Goal::Delete);
}

type Contents = Vec<(ResponseId, String, Vec<Entry>, Option<Acceptor>, bool)>;

fn contents(table: &ResponseTable) -> (Contents, usize) {
    let records = table.records.lock();
    let describe = |(id, record): (&ResponseId, &Record)| {
        let entries = record.log.entries(record.log.head().position).collect();
        let mut acceptor = record.acceptor.as_deref().cloned();
        if let Some(acceptor) = &mut acceptor {
            assert_eq!(std::mem::take(&mut acceptor.session), table.session);
        }
        let is_running = records.running.contains(id);
        (*id, record.tenant.clone(), entries, acceptor, is_running)
    };
    let mut all: Contents = records.by_id.iter().map(describe).collect();
    all.sort_by_key(|record| record.0);
    (all, records.size())
}

async fn flush_all(table: &ResponseTable) {
    for id in table.ids() {
        table.flush(id).await.unwrap();
    }
}

fn files_hold(dir: &TempDir, text: &str) -> bool {
    fs::read_dir(dir).unwrap().any(|file| {
        let bytes = fs::read(file.unwrap().path()).unwrap();
        String::from_utf8_lossy(&bytes).contains(text)
    })
}

fn connect(dir: &TempDir) -> Connection {
    Connection::open(dir.path().join(FILE_NAME)).unwrap()
}

async fn until(condition: impl Fn() -> bool) {
    let polling = async {
        while !condition() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(60), polling).await.unwrap();
}

#[tokio::test]
async fn what_is_flushed_outlasts_a_crash() {
    let dir = tempdir().unwrap();
    let table = open(&dir);
    fill(&table);
    flush_all(&table).await;
    append(&table, 2, vec![value(Section::Progress, "more")]).unwrap();
    table.flush(id(2)).await.unwrap();
    let before = contents(&table);
    let session = table.session;
    drop(table);

    let table = open(&dir);
    assert_eq!(contents(&table), before);
    assert_ne!(table.session, session);

    // A loaded table continues its logs and keys.
    append(&table, 2, vec![value(Section::Progress, "last")]).unwrap();
    append(&table, 6, finished(&["one", "two", "other"], "four")).unwrap();
    flush_all(&table).await;
    let before = contents(&table);
    drop(table);
    assert_eq!(contents(&open(&dir)), before);
}

#[tokio::test]
async fn a_power_loss_drops_only_the_records_whose_votes_were_not_synced() {
    let dir = tempdir().unwrap();
    let table = open(&dir);
    append(&table, 0, finished(&["shared"], "settled")).unwrap();
    table.sync().await.unwrap();
    let settled = contents(&table);
    drop(table);

    // Without a writer, no periodic sync can come between.
    let mut database = Database::open(dir.path()).unwrap();
    let table = ResponseTable::new(1 << 20, TTL);
    let take = || table.records.lock().take_changes().unwrap().1;
    table.records.lock().backlog.wake = Some(Arc::default());
    (table.records.lock().load(&database, table.session)).unwrap();
    table.records.lock().backlog.settle();
    take();

    append(&table, 1, finished(&["shared"], "fresh")).unwrap();
    propose(&table, 1, Goal::Delete);
    let fresh = take();
    assert_eq!(fresh.durability, Durability::Written);
    database.write(&fresh).unwrap();
    propose(&table, 0, Goal::Delete);
    assert_eq!(take().durability, Durability::Synced);
    drop(database);

    (connect(&dir).execute("UPDATE state SET boot_id = 'earlier'", [])).unwrap();
    assert_eq!(contents(&open(&dir)), settled);
}

#[tokio::test]
async fn a_deletion_leaves_no_trace_in_the_files() {
    let dir = tempdir().unwrap();
    let table = open(&dir);
    let mut random = StdRng::seed_from_u64(1);
    let mut is_secret = Vec::new();
    // Mixed sizes make SQLite move rows between pages, and use overflow pages.
    for number in 0..300 {
        is_secret.push(random.random_bool(0.7));
        let word = if is_secret[number] {
            "secret"
        } else {
            "public"
        };
        let text = format!("{word}{number}").repeat(1 << random.random_range(0..10));
        append(
            &table,
            number,
            finished(&["secret but shared", &text], &text),
        )
        .unwrap();
    }
    table.sync().await.unwrap();

    for number in (0..300).filter(|number| is_secret[*number]) {
        decide(&table, number, Goal::Delete);
    }
    flush_all(&table).await;

    assert!(files_hold(&dir, "secret but shared") && files_hold(&dir, "public"));
    assert!((1..10).all(|digit| !files_hold(&dir, &format!("secret{digit}"))));
}

#[tokio::test]
async fn expired_responses_are_erased_also_after_a_downtime() {
    let dir = tempdir().unwrap();
    let table = open(&dir);
    append(&table, 0, finished(&["while down"], "x")).unwrap();
    append(&table, 1, finished(&["while up"], "x")).unwrap();
    flush_all(&table).await;
    drop(table);
    let expire = "UPDATE responses SET expires_at_ms = 1 WHERE key = 0";
    connect(&dir).execute(expire, []).unwrap();

    let table = open(&dir);
    assert_eq!(table.ids(), [id(1)]);
    until(|| !files_hold(&dir, "while down")).await;

    let minute = Duration::from_secs(60);
    assert!(table.remove_expired(Instant::now() + TTL - 60 * minute) > 0);
    assert!(files_hold(&dir, "while up"));
    assert_eq!(table.remove_expired(Instant::now() + TTL + minute), 0);
    until(|| !files_hold(&dir, "while up")).await;
}

#[tokio::test]
async fn a_failing_disk_acknowledges_nothing_new_and_recovers() {
    let dir = tempdir().unwrap();
    let table = open(&dir);
    append(&table, 0, finished(&["old"], "x")).unwrap();
    let deletion = propose(&table, 0, Goal::Delete);
    table.sync().await.unwrap();

    let other = connect(&dir);
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    append(&table, 1, finished(&["new"], "x")).ok();
    assert_eq!(table.sync().await, Err(LogError::Unreachable));
    assert!(matches!(table.check_disk(), Err(WriteError::Failed(_))));
    assert_eq!(append(&table, 2, started("x")), Err(LogError::Unreachable));
    assert_eq!(table.vote(id(0), &deletion), Err(LogError::Unreachable));
    assert_eq!(table.flush(id(0)).await, Ok(()));
    assert!(table.is_readable(id(0)));

    other.execute_batch("COMMIT").unwrap();
    until(|| table.is_writable()).await;
    append(&table, 2, started("x")).unwrap();
    flush_all(&table).await;
    let before = contents(&table);
    drop(table);
    assert_eq!(contents(&open(&dir)), before);
}

#[tokio::test]
async fn a_backup_of_a_live_table_is_whole_and_becomes_private() {
    let dir = tempdir().unwrap();
    let table = open(&dir);
    fill(&table);
    flush_all(&table).await;

    let restored = tempdir().unwrap();
    let backup = restored.path().join(FILE_NAME);
    (connect(&dir).execute("VACUUM INTO ?", [backup.to_str()])).unwrap();
    fs::set_permissions(&restored, fs::Permissions::from_mode(0o755)).unwrap();

    assert_eq!(contents(&open(&restored)), contents(&table));
    for dir in [&dir, &restored] {
        let files = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
        for path in files.chain([dir.path().to_owned()]) {
            let mode = fs::metadata(&path).unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "{}", path.display());
        }
    }
}

#[tokio::test]
async fn a_smaller_table_loads_everything_and_evicts_the_oldest_only_for_new_responses() {
    let dir = tempdir().unwrap();
    let table = open(&dir);
    for number in 0..20 {
        append(&table, number, finished(&[], &format!("{number:5000}"))).unwrap();
    }
    flush_all(&table).await;
    drop(table);

    let table = ResponseTable::open(dir.path(), 40_000, TTL).unwrap();
    assert_eq!((table.ids().len(), table.evicted_at()), (20, None));

    for number in 20..40 {
        append(&table, number, finished(&[], &format!("{number:5000}"))).unwrap();
    }
    assert!(table.records.lock().size() <= 40_000);
    assert!(!table.is_readable(id(0)));
    assert!(table.is_readable(id(39)) && table.evicted_at().is_some());
}

#[tokio::test]
async fn a_table_opens_on_a_failing_disk_and_serves_what_it_has() {
    let dir = tempdir().unwrap();
    let table = open(&dir);
    append(&table, 0, finished(&["old"], "x")).unwrap();
    flush_all(&table).await;
    drop(table);

    let other = connect(&dir);
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    let table = open(&dir);
    assert!(matches!(table.check_disk(), Err(WriteError::Failed(_))));
    assert!(table.is_readable(id(0)));
    assert_eq!(table.flush(id(0)).await, Ok(()));
    assert_eq!(append(&table, 1, started("x")), Err(LogError::Unreachable));

    other.execute_batch("COMMIT").unwrap();
    until(|| table.is_writable()).await;
    append(&table, 1, started("x")).unwrap();
    flush_all(&table).await;
    let before = contents(&table);
    drop(table);
    assert_eq!(contents(&open(&dir)), before);
}

#[tokio::test]
async fn a_backup_postpones_an_erasure_but_no_write() {
    let dir = tempdir().unwrap();
    let table = open(&dir);
    append(&table, 0, finished(&["secret"], "x")).unwrap();
    table.sync().await.unwrap();

    let backup = connect(&dir);
    backup.execute_batch("BEGIN").unwrap();
    let count = backup.query_row("SELECT count(*) FROM responses", [], |row| {
        row.get::<_, i64>(0)
    });
    assert_eq!(count.unwrap(), 1);
    decide(&table, 0, Goal::Delete);
    append(&table, 1, finished(&["new"], "x")).unwrap();
    flush_all(&table).await;
    assert!(table.is_erasure_postponed());

    backup.execute_batch("COMMIT").unwrap();
    until(|| !table.is_erasure_postponed()).await;
    assert!(!files_hold(&dir, "secret"));
}

#[tokio::test]
async fn an_adopted_input_outlasts_its_source_and_a_crash() {
    let dir = tempdir().unwrap();
    let table = open(&dir);
    append(&table, 0, finished(&["one", "two"], "x")).unwrap();
    let prefixes = table.outline_input(id(0)).unwrap().prefixes;
    (table.enlist(id(1), &table.retention("a"), 7, Instant::now())).unwrap();

    table.adopt_input(id(1), &prefixes);
    append(&table, 1, finished(&["three"], "y")).unwrap();
    table.release(id(0));
    flush_all(&table).await;
    drop(table);

    let (records, _) = contents(&open(&dir));
    assert_eq!(records[1].2, finished(&["one", "two", "three"], "y"));
}

#[test]
fn format_1_opens_whole() {
    let expected = ResponseTable::new(1 << 20, TTL);
    fill(&expected);

    let dir = starling_golden::stored_sample("response-store", 1);
    assert_eq!(contents(&open(&dir)), contents(&expected));
}

#[test]
fn a_newer_or_damaged_file_is_refused_and_left_as_it_is() {
    let dir = starling_golden::stored_sample("response-store", 1);
    let file = dir.path().join(FILE_NAME);
    let refusal = || {
        let before = fs::read(&file).unwrap();
        let error = ResponseTable::open(dir.path(), 1 << 20, TTL).unwrap_err();
        assert!(fs::read(&file).unwrap() == before);
        error.to_string()
    };

    (connect(&dir).pragma_update(None, "user_version", 2)).unwrap();
    assert!(refusal().contains("upgrade this node"));

    fs::write(&file, [7; 8192]).unwrap();
    assert!(refusal().contains("damaged"));
}
