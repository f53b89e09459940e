//! Tests the store on real files, with the time as an argument.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use starling_ids::RequestId;
use starling_protocol::decision::AttemptStatus;
use strum::VariantArray;
use tempfile::TempDir;

use crate::database::FILE_NAME;
use crate::recorder::{Attribution, MAX_UNIDENTIFIED_REQUESTS};
use crate::store::Store;
use crate::usage::{Dimension, TokenTotal, UsageQuery, UsageRow};
use crate::{Recorder, RecordsError, RequestFilter, RequestRecord, Retention, RunningRequest};

const DAY: Duration = Duration::from_secs(86_400);
const DEFAULT: Retention = Retention {
    time: DAY,
    bytes: 1 << 30,
};

fn at(seconds: i64) -> Timestamp {
    "2126-01-08T23:00:00Z".parse::<Timestamp>().unwrap() + SignedDuration::from_secs(seconds)
}

/// A request that arrived `number` seconds after [`at`]`(0)`.
fn record(number: u32) -> RequestRecord {
    let attempt = json!({
        "purpose": "failover", "started_ms": 3.0, "waits": [{"reason": "a worker", "ms": 4.0}],
        "router": "r", "worker": {"node": "w", "index": 1}, "hit_blocks": 4, "sent_ms": 12.0, "worker_wait_ms": 6.0,
        "route": {
            "predicted_ttft_ms": 20.0, "waits": [{"reason": "a batch slot", "ms": 5.0}],
            "cache_misses": [{"reason": "diverged", "start_token": 64, "end_token": 96, "worker": null}],
            "session": {
                "name": "s", "turn": 2, "pause_ms": 1.0, "waited_ms": 2.0, "total_waited_ms": 3.0,
                "prompt_tokens": 150, "cached_tokens": 64,
            },
        },
        "source": {
            "worker": {"node": "p", "index": 0}, "incarnation": 9, "compute": true, "blocks": 6, "host": 1, "disk": 2,
            "is_move": false, "read_ms": 3, "path": null,
        },
        "first_output_ms": 30.0, "reports_cached_tokens": true, "ended_ms": 90.0,
        "status": "completed", "reason": "why",
    });
    serde_json::from_value(json!({
        "request": RequestId(0xabc0_0000 + u128::from(number)),
        "client_request_id": format!("Proxy-{number}"), "response_id": format!("resp_{number}"),
        "trace_id": "0af7651916cd43dd8448eb211c80319c", "arrived_at": at(number.into()),
        "method": "POST", "route": "/v1/responses", "is_inference": true,
        "client": "10.0.0.1", "forwarded_for": "192.0.2.7", "tenant": "red", "key": "ann", "model": "m",
        "status": "completed", "http_status": 200, "error": null,
        "tokens": {"prompt": 100, "cached": 64, "output": 7}, "ttft_ms": 30.5, "duration_ms": 90.25,
        "waits": [{"reason": "the model to start", "ms": 2.0}],
        "attempts": [attempt],
        "omitted_attempts": 1,
    }))
    .unwrap()
}

fn refusal(number: u32) -> RequestRecord {
    RequestRecord {
        status: AttemptStatus::Failed,
        http_status: Some(429),
        error: serde_json::from_value(json!({"code": "overloaded", "reason": "full"})).unwrap(),
        ttft_ms: None,
        ..record(number)
    }
}

impl RunningRequest for RequestRecord {
    fn snapshot(&self) -> RequestRecord {
        self.clone()
    }
}

struct Gateway {
    recorder: Arc<Recorder>,
    store: Store,
}

impl Gateway {
    fn start(dir: &Path, retention: Retention) -> Self {
        let recorder = Arc::new(Recorder::default());
        let store = Store::new(recorder.clone(), dir.to_owned(), retention);
        Self { recorder, store }
    }

    fn finish(&self, record: RequestRecord, attribution: Attribution) {
        let key = self.recorder.begin(Weak::<RequestRecord>::new());
        self.recorder.finish(key, record, attribution);
    }

    /// Writes each record in a block of its own, as it ends.
    fn serve(&mut self, records: impl IntoIterator<Item = RequestRecord>) {
        for record in records {
            let now = record.arrived_at;
            self.finish(record, Attribution::Sender);
            self.store.flush(now).unwrap();
        }
    }

    /// Returns the numbers of the matches.
    fn find_at(&mut self, now: Timestamp, change: impl FnOnce(&mut RequestFilter)) -> Vec<i64> {
        let mut filter = RequestFilter {
            limit: 1_000,
            ..RequestFilter::default()
        };
        change(&mut filter);
        let records = self.store.find(&filter, now).unwrap().records;
        let number = |record: &RequestRecord| record.arrived_at.duration_since(at(0)).as_secs();
        records.iter().map(number).collect()
    }

    fn find(&mut self, change: impl FnOnce(&mut RequestFilter)) -> Vec<i64> {
        self.find_at(at(10_000), change)
    }

    fn usage(&mut self, by: &[Dimension]) -> Vec<UsageRow> {
        let query = UsageQuery {
            since: "2126-01-01".parse().unwrap(),
            until: "2126-12-31".parse().unwrap(),
            by: by.to_vec(),
            tenant: None,
            key: None,
            model: None,
        };
        let database = self.store.flush_for_reading(at(10_000)).unwrap();
        database.usage(&query).unwrap()
    }

    fn total_requests(&mut self) -> u64 {
        self.usage(&[]).iter().map(|row| row.requests).sum()
    }

    /// Copies one page of at most `limit` rows, and returns its length.
    fn copy_from(&mut self, other: &mut Self, limit: usize) -> usize {
        let known = self.store.database().unwrap().usage_versions().unwrap();
        let changes = other.store.database().unwrap().usage_changes(&known, limit);
        let changes = changes.unwrap();
        self.store.merge_usage(&changes).unwrap();
        changes.len()
    }
}

fn known(count: u64) -> TokenTotal {
    TokenTotal {
        count: Some(count),
        unknown_requests: 0,
    }
}

#[test]
fn request_is_found_by_each_of_its_ids_after_a_restart() {
    let dir = TempDir::new().unwrap();
    let mut gateway = Gateway::start(dir.path(), DEFAULT);
    (0..2_000).for_each(|number| gateway.finish(record(number), Attribution::Sender));
    gateway.store.flush(at(2_000)).unwrap();
    drop(gateway);

    let mut gateway = Gateway::start(dir.path(), DEFAULT);
    let hex = record(7).request.to_string();
    for id in [
        hex.clone(),
        hex.to_uppercase(),
        format!("chatcmpl-{hex}"),
        format!("msg_{hex}"),
        "proxy-7".to_owned(),
        "resp_7".to_owned(),
        "cmpl-resp_7".to_owned(),
    ] {
        assert_eq!(gateway.find(|filter| filter.id = Some(id)), [7]);
    }
    for id in ["7", "other-Proxy-7", "", "é-é"] {
        assert!(gateway.find(|it| it.id = Some(id.to_owned())).is_empty());
    }
}

#[test]
fn filters_select_the_same_records_from_one_block_and_from_many() {
    let records = || {
        let mut records = [0, 1, 2, 3, 4, 5].map(record);
        records[0].tenant = "blue".to_owned();
        records[1].key = "bob".to_owned();
        records[2].model = Some("other".parse().unwrap());
        records[3].duration_ms = 5_000.0;
        records[4] = refusal(4);
        records[5].is_inference = false;
        records
    };
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    let [mut many, one] = dirs
        .each_ref()
        .map(|dir| Gateway::start(dir.path(), DEFAULT));
    many.serve(records());
    records()
        .into_iter()
        .for_each(|it| one.finish(it, Attribution::Sender));

    for mut gateway in [many, one] {
        assert_eq!(gateway.find(|_| {}), [4, 3, 2, 1, 0]);
        assert_eq!(gateway.find(|it| it.limit = 2), [4, 3]);
        assert_eq!(gateway.find(|it| it.tenant = Some("blue".into())), [0]);
        assert_eq!(gateway.find(|it| it.key = Some("bob".into())), [1]);
        assert_eq!(gateway.find(|it| it.model = Some("other".into())), [2]);
        assert_eq!(gateway.find(|it| it.min_duration_ms = 5_000.0), [3]);
        assert_eq!(gateway.find(|it| it.min_ttft_ms = 31.0), [4]);
        assert_eq!(gateway.find(|it| it.is_failed = true), [4]);
        assert_eq!(gateway.find(|it| it.id = Some("resp_5".into())), [5]);
        let period = |it: &mut RequestFilter| (it.since, it.until) = (Some(at(1)), Some(at(2)));
        assert_eq!(gateway.find(period), [2, 1]);
    }
}

#[test]
fn long_request_does_not_displace_those_that_arrived_after_it() {
    let dir = TempDir::new().unwrap();
    let mut gateway = Gateway::start(dir.path(), DEFAULT);
    gateway.serve([1, 2].map(record));
    gateway.finish(record(0), Attribution::Sender);

    assert_eq!(gateway.find(|filter| filter.limit = 1), [2]);
}

#[test]
fn running_request_is_found_until_its_record_replaces_it() {
    let dir = TempDir::new().unwrap();
    let mut gateway = Gateway::start(dir.path(), DEFAULT);
    let running = Arc::new(RequestRecord {
        status: AttemptStatus::Running,
        ..record(1)
    });
    gateway
        .recorder
        .begin(Arc::<RequestRecord>::downgrade(&running));
    let filter = RequestFilter {
        limit: 5,
        ..RequestFilter::default()
    };
    assert_eq!(
        gateway.store.find(&filter, at(1)).unwrap().records,
        [(*running).clone()]
    );

    gateway.finish(record(1), Attribution::Sender);
    assert_eq!(
        gateway.store.find(&filter, at(2)).unwrap().records,
        [record(1)]
    );
}

#[test]
fn records_expire_and_their_usage_stays() {
    let dir = TempDir::new().unwrap();
    let mut gateway = Gateway::start(dir.path(), DEFAULT);
    gateway.serve([0, 100].map(record));

    assert_eq!(gateway.find_at(at(86_400), |_| {}), [100, 0]);
    assert_eq!(gateway.find_at(at(86_401), |_| {}), [100]);
    assert_eq!(gateway.store.evicted_at, None);
    assert_eq!(gateway.total_requests(), 2);
}

#[test]
fn oldest_records_are_deleted_first_also_after_a_restart() {
    let dir = TempDir::new().unwrap();
    let small = Retention {
        bytes: 10_000,
        ..DEFAULT
    };
    Gateway::start(dir.path(), DEFAULT).serve((0..100).map(record));

    let mut gateway = Gateway::start(dir.path(), small);
    let kept = gateway.find(|_| {});
    assert!((10..30).contains(&kept.len()), "{kept:?}");
    assert!(kept.into_iter().rev().is_sorted_by(|a, b| a + 1 == *b));
    assert_eq!(gateway.find(|filter| filter.limit = 1), [99]);
    assert!(gateway.store.evicted_at.is_some());
    assert_eq!(gateway.total_requests(), 100);
}

#[test]
fn callers_without_a_key_get_few_records_and_no_usage() {
    let dir = TempDir::new().unwrap();
    let mut gateway = Gateway::start(dir.path(), DEFAULT);
    (0..500).for_each(|number| gateway.finish(record(number), Attribution::Unidentified));
    gateway.finish(refusal(500), Attribution::Sender);

    let kept = gateway.find(|_| {});
    assert_eq!(kept.len(), MAX_UNIDENTIFIED_REQUESTS as usize + 1);
    assert_eq!(kept[0], 500);
    assert_eq!(gateway.total_requests(), 1);
}

#[test]
fn what_ends_while_the_file_is_unusable_is_written_later() {
    let parent = TempDir::new().unwrap();
    let dir = parent.path().join("records");
    std::fs::write(&dir, "not a directory").unwrap();
    let mut gateway = Gateway::start(&dir, DEFAULT);
    for number in 0..2 {
        gateway.finish(record(number), Attribution::Sender);
        assert!(matches!(
            gateway.store.flush(at(5)),
            Err(RecordsError::Io(_))
        ));
    }

    std::fs::remove_file(&dir).unwrap();
    assert_eq!(gateway.find(|_| {}), [1, 0]);
    assert_eq!(gateway.total_requests(), 2);
}

#[test]
fn newer_and_damaged_files_are_refused_and_left_alone() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join(FILE_NAME);
    let flush = || Gateway::start(dir.path(), DEFAULT).store.flush(at(0));

    let connection = rusqlite::Connection::open(&file).unwrap();
    connection.pragma_update(None, "user_version", 2).unwrap();
    drop(connection);
    assert!(matches!(flush(), Err(RecordsError::Newer(2))));

    std::fs::write(&file, [7; 4_096]).unwrap();
    assert!(matches!(flush(), Err(RecordsError::Damaged(_))));
    assert_eq!(std::fs::read(&file).unwrap(), [7; 4_096]);
}

#[test]
fn unknown_counts_are_never_zero_and_refusals_use_no_tokens() {
    let dir = TempDir::new().unwrap();
    let mut gateway = Gateway::start(dir.path(), DEFAULT);
    let mut unreported = record(2);
    unreported.key = "bob".to_owned();
    unreported.tokens.cached = None;
    gateway.serve([record(0), refusal(1), unreported]);

    let [ann, bob] = gateway.usage(&[Dimension::Key]).try_into().unwrap();
    assert_eq!((ann.requests, ann.failed), (2, 1));
    assert_eq!(
        (ann.prompt_tokens, ann.cached_tokens),
        (known(100), known(64))
    );
    assert_eq!(
        (bob.cached_tokens.count, bob.output_tokens),
        (None, known(7))
    );

    let [total] = gateway.usage(&[]).try_into().unwrap();
    assert_eq!(total.cached_tokens.count, Some(64));
    assert_eq!(total.cached_tokens.unknown_requests, 1);
}

#[test]
fn days_end_at_midnight_in_utc() {
    let dir = TempDir::new().unwrap();
    let mut gateway = Gateway::start(dir.path(), DEFAULT);
    gateway.serve([0, 3_599, 3_600].map(record));

    let rows = gateway.usage(&[Dimension::Day]);
    let days = Vec::from_iter(rows.iter().map(|row| json!([row.day, row.requests])));
    assert_eq!(days, [json!(["2126-01-08", 2]), json!(["2126-01-09", 1])]);
}

#[test]
fn copies_of_usage_converge_through_any_gateway_and_count_nothing_twice() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let [mut a, mut b, mut c] = dirs
        .each_ref()
        .map(|dir| Gateway::start(dir.path(), DEFAULT));
    let of_key = |number: u32| RequestRecord {
        key: (number % 5).to_string(),
        ..record(number)
    };
    a.serve((0..10).map(of_key));
    b.serve((10..13).map(of_key));

    // Rows change between the pages of a copy.
    b.copy_from(&mut a, 2);
    a.serve((13..15).map(of_key));
    c.copy_from(&mut b, 100);
    while b.copy_from(&mut a, 2) > 0 {}
    while c.copy_from(&mut b, 2) > 0 {}
    while a.copy_from(&mut c, 2) > 0 {}

    assert_eq!(c.copy_from(&mut a, 100), 0);
    assert_eq!(
        [&mut a, &mut b, &mut c].map(Gateway::total_requests),
        [15; 3]
    );
    assert_eq!(a.usage(Dimension::VARIANTS), c.usage(Dimension::VARIANTS));
}

#[test]
fn restored_backup_regains_the_later_usage_and_adds_its_own() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let [mut a, mut b, mut backup] = dirs
        .each_ref()
        .map(|dir| Gateway::start(dir.path(), DEFAULT));
    a.serve([record(0)]);
    backup.copy_from(&mut a, 100);
    a.serve([record(1), record(2)]);
    b.copy_from(&mut a, 100);

    let mut restored = Gateway::start(dirs[2].path(), DEFAULT);
    restored.serve([record(3)]);
    restored.copy_from(&mut b, 100);

    assert_eq!(restored.total_requests(), 4);
}

#[test]
fn frozen_sample_opens_whole() {
    let sample = starling_golden::stored_sample("records", 1);
    let mut gateway = Gateway::start(sample.path(), DEFAULT);
    let filter = RequestFilter {
        tenant: Some("red".to_owned()),
        key: Some("ann".to_owned()),
        model: Some("m".to_owned()),
        limit: 5,
        ..RequestFilter::default()
    };

    let found = gateway.store.find(&filter, at(5)).unwrap();
    assert_eq!(found.records, [refusal(1), record(0)]);
    for id in [record(0).request.to_string(), "proxy-0".to_owned()] {
        assert_eq!(gateway.find(|filter| filter.id = Some(id)), [0]);
    }
    assert_eq!(gateway.find(|filter| filter.is_failed = true), [1]);

    let expected = UsageRow {
        day: "2126-01-08".parse().ok(),
        tenant: filter.tenant,
        key: filter.key,
        model: filter.model,
        requests: 2,
        failed: 1,
        prompt_tokens: known(100),
        cached_tokens: known(64),
        output_tokens: known(7),
    };
    assert_eq!(gateway.usage(Dimension::VARIANTS), [expected]);
}
