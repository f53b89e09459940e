//! Tests for appends, copies, expiry and fair eviction.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use starling_ids::NodeId;

use super::consensus::{Decision, Goal, Proposer, Step, Voter};
use super::log::Entry;
use super::request::WriteOperation;
use super::single_copy::{SingleCopy, TTL, new_log, start, values};
use super::*;

async fn store(logs: &Arc<SingleCopy>, tenant: &str, bytes: usize) -> Result<LogHandle, LogError> {
    let mut writer = new_log(logs, tenant).writer(Position::default());
    writer.push(Section::Document, vec![0; bytes].into());
    writer.end();
    writer.flush().await.map(|()| writer.log)
}

async fn is_stored(log: &LogHandle) -> bool {
    values(log, Selection::All).await.is_ok()
}

/// Copies until `to` is no longer behind.
fn copy(id: ResponseId, from: &SingleCopy, to: &SingleCopy) {
    while let Some(batch) = from.table.export(id, to.table.head(id), Instant::now()) {
        to.table.apply(batch, Instant::now()).unwrap();
    }
}

#[tokio::test]
async fn values_longer_than_a_message_are_read_whole() {
    let log = new_log(&SingleCopy::new(1 << 30), "a");
    let items = [1, 2_000_000, 3].map(|len| Bytes::from_iter((0..len).map(|n| (n % 251) as u8)));
    let mut writer = log.writer(Position::default());
    for item in &items {
        writer.push(Section::InputItem, item.clone());
    }
    writer.end();
    writer.flush().await.unwrap();

    assert!(values(&log, Selection::Conversation).await.unwrap() == items);
    for (position, item) in items.iter().enumerate() {
        assert!(values(&log, Selection::Item(position)).await.unwrap() == [item]);
    }
}

#[tokio::test]
async fn a_claim_fences_the_writer_and_discards_what_it_has_not_committed() {
    let log = new_log(&SingleCopy::new(1 << 20), "a");
    let mut old = start(&log, b"0").await.unwrap();
    old.push(Section::Event, "uncommitted".into());
    old.flush().await.unwrap();

    let mut new = log.claim().await.unwrap();
    assert_eq!(old.flush().await, Err(LogError::Conflict));
    new.push(Section::Event, "1".into());
    new.end();
    new.flush().await.unwrap();

    assert_eq!(values(&log, Selection::All).await.unwrap(), ["0", "1"]);
    assert!(matches!(log.claim().await, Err(LogError::Conflict)));
}

#[tokio::test]
async fn a_repeated_append_has_no_effect() {
    let log = new_log(&SingleCopy::new(1 << 20), "a");
    for _ in 0..2 {
        let mut writer = log.writer(Position::default());
        writer.push(Section::Event, "0".into());
        writer.commit();
        writer.flush().await.unwrap();
    }

    assert_eq!(values(&log, Selection::All).await.unwrap(), ["0"]);
}

#[tokio::test]
async fn copies_that_have_diverged_converge_and_a_deletion_wins() {
    let [left, right] = [(); 2].map(|()| SingleCopy::new(1 << 30));
    let on_left = new_log(&left, "a");
    let on_right = LogHandle {
        logs: right.clone(),
        ..on_left.clone()
    };
    let id = on_left.id;
    start(&on_left, &[1; 2_000_000]).await.unwrap();
    start(&on_right, b"other").await.unwrap();

    copy(id, &right, &left);
    copy(id, &left, &right);
    assert!(values(&on_right, Selection::All).await.unwrap() == [&[1; 2_000_000][..]]);

    on_right.delete().await.unwrap();
    copy(id, &left, &right);
    copy(id, &right, &left);
    assert!(!is_stored(&on_left).await && !is_stored(&on_right).await);
    assert!(left.table.remove_expired(Instant::now()) < 1_000);
}

#[tokio::test]
async fn a_proposed_end_outlasts_a_longer_copy_and_a_later_writer() {
    let [left, right] = [(); 2].map(|()| SingleCopy::new(1 << 30));
    let log = new_log(&left, "a");
    let table = &left.table;
    let now = Instant::now();
    let mut writer = start(&log, b"0").await.unwrap();
    writer.push(Section::Event, "last".into());
    writer.flush().await.unwrap();

    let voter = Voter {
        node: NodeId::new("n").unwrap(),
        address: ([127, 0, 0, 1], 1).into(),
        token: table.enlist(log.id, &table.retention("a"), 1, now).unwrap(),
        session: 0,
    };
    let goal = Goal::End(table.head(log.id).unwrap().position);
    let mut proposer = Proposer::new(goal, Decision::first(voter.clone()), 1);
    for step in [Step::Continue, Step::Chosen] {
        table.vote(log.id, proposer.request()).unwrap();
        let (acceptor, _) = table.acceptor(log.id, now).unwrap();
        assert_eq!(proposer.on_reply(&voter, Some(acceptor)), Some(step));
    }

    let rival = LogHandle {
        logs: right.clone(),
        ..log.clone()
    };
    start(&rival, &[1; 2_000_000]).await.unwrap();
    let longer = right.table.export(log.id, table.head(log.id), now).unwrap();
    assert_eq!(table.apply(longer, now), Err(LogError::Conflict));
    let mut later = log.claim().await.unwrap();

    table.vote(log.id, proposer.request()).unwrap();
    assert_eq!(values(&log, Selection::All).await.unwrap(), ["0", "last"]);
    assert_eq!(later.flush().await, Err(LogError::Conflict));
}

#[tokio::test]
async fn responses_expire_and_free_their_memory() {
    let logs = SingleCopy::new(1 << 20);
    let log = store(&logs, "a", 10_000).await.unwrap();

    assert!(logs.table.remove_expired(Instant::now()) > 10_000);
    assert_eq!(logs.table.remove_expired(Instant::now() + TTL), 0);
    assert!(!is_stored(&log).await);
}

#[tokio::test]
async fn the_largest_tenant_loses_its_oldest_responses() {
    // Room for ten responses.
    let logs = SingleCopy::new(110_000);
    let mut all = Vec::new();
    for number in 0..=50 {
        let tenant = if number % 50 == 0 { "quiet" } else { "noisy" };
        all.push(store(&logs, tenant, 10_000).await.unwrap());
    }

    for (number, log) in all.iter().enumerate() {
        assert_eq!(
            is_stored(log).await,
            number == 0 || number >= 42,
            "{number}"
        );
    }
}

#[tokio::test]
async fn votes_outlast_copies_but_cannot_crowd_them_out() {
    let logs = SingleCopy::new(110_000);
    let table = &logs.table;
    let retention = table.retention("a");
    let enlist = |id| table.enlist(id, &retention, 1, Instant::now()).unwrap();

    let oldest = ResponseId::random();
    enlist(oldest);
    for _ in 0..20 {
        store(&logs, "a", 10_000).await.unwrap();
    }
    assert!(table.acceptor(oldest, Instant::now()).is_some());

    let copy = store(&logs, "a", 10_000).await.unwrap();
    for _ in 0..200 {
        enlist(ResponseId::random());
    }
    assert!(is_stored(&copy).await);
    assert!(table.acceptor(oldest, Instant::now()).is_none());
    assert_eq!(table.remove_expired(Instant::now() + TTL), 0);
}

#[tokio::test]
async fn an_oversized_response_evicts_nothing() {
    let logs = SingleCopy::new(1_050_000);
    let first = store(&logs, "a", 100_000).await.unwrap();
    let second = store(&logs, "b", 500_000).await.unwrap();

    assert!(matches!(
        store(&logs, "b", 1_000_000).await,
        Err(LogError::Full)
    ));
    assert!(is_stored(&first).await && is_stored(&second).await);
}

#[tokio::test]
async fn running_responses_outgrow_a_small_store_and_stay() {
    let logs = SingleCopy::new(100_000);
    let running = [(); 3].map(|()| new_log(&logs, "a"));
    for log in &running {
        start(log, &[0; 45_000]).await.unwrap();
    }

    for tenant in ["a", "b"] {
        let stored = store(&logs, tenant, 20_000).await;
        assert!(matches!(stored, Err(LogError::Full)));
    }
    for log in &running {
        assert!(is_stored(log).await);
    }
}

#[tokio::test]
async fn a_reclaim_discards_uncommitted_values() {
    let log = new_log(&SingleCopy::new(1 << 20), "a");
    let mut writer = start(&log, b"0").await.unwrap();
    writer.push(Section::Event, "flushed".into());
    writer.flush().await.unwrap();
    writer.push(Section::Event, "pending".into());

    writer.reclaim().await.unwrap();
    writer.end();
    writer.flush().await.unwrap();

    assert_eq!(values(&log, Selection::All).await.unwrap(), ["0"]);
}

#[tokio::test]
async fn a_reader_notices_the_end_and_does_not_copy_short_values() {
    let log = new_log(&SingleCopy::new(1 << 20), "a");
    let mut writer = start(&log, b"0").await.unwrap();
    let mut reader = log.reader(Selection::All);
    reader.next_page(false).await.unwrap();
    assert!(!reader.is_ended());

    let event = Bytes::from("1");
    writer.push(Section::Event, event.clone());
    writer.end();
    writer.flush().await.unwrap();

    let page = reader.next_page(false).await.unwrap();
    assert!(reader.is_ended());
    assert_eq!(page[0].1.as_ptr(), event.as_ptr());
}

#[test]
fn only_the_write_that_creates_a_log_keeps_its_end() {
    let end_after = |after| LogWrite {
        tenant: "a".to_owned(),
        operation: WriteOperation::Append {
            after,
            entries: vec![Entry::Commit, Entry::End],
            final_size: 0,
        },
    };

    let mut first = end_after(Position::default());
    assert_eq!(first.creates_for(), Some("a"));
    assert!(!first.take_end());

    let mut later = end_after(Position::default().after(&Entry::Commit));
    assert_eq!(later.creates_for(), None);
    assert!(later.take_end());
    assert!(!later.take_end());
}

#[test]
fn response_and_item_ids_round_trip() {
    let text = format!("resp_07{}", "00".repeat(23));
    let id = ResponseId::parse(&text).unwrap();
    assert_eq!(id.to_string(), text);
    assert_eq!(id.seed(), 7);

    let item = id.item_id("msg", 12);
    assert_eq!(ResponseId::parse_item_id(&item), Some((id, 12)));
    assert_eq!(ResponseId::parse(&item), None);
}
