use starling_ids::NodeId;
use starling_kv::events::KvEvent;
use starling_kv::index::CacheSummary;
use starling_protocol::load::EngineLoad;

use super::*;
use crate::indexer::handle::{
    EVENT_TIMEOUT, IndexedWorker, MAX_UNREAD_REPORTS, ReportReader, STALL_THRESHOLD_MS,
};

const INCARNATION: Incarnation = Incarnation(1);

fn worker() -> WorkerId {
    WorkerId {
        node: NodeId::new("n").expect("name"),
        index: 0,
    }
}

fn stored(blocks: &[u128], ends_snapshot: bool) -> WorkerEvent {
    let mut summary = CacheSummary::default();
    summary.apply(&KvEvent::Stored {
        parent: None,
        blocks: blocks.iter().copied().map(BlockHash).collect(),
    });
    WorkerEvent::Cache(CacheUpdates {
        updates: summary.snapshot(),
        ends_snapshot,
    })
}

fn load_report(worker: WorkerId) -> LoadReport {
    LoadReport {
        worker,
        incarnation: INCARNATION,
        draining: false,
        load: EngineLoad::default(),
        rates: None,
        heartbeat_age_ms: 0,
        admitted: 0,
        transfer_rate: None,
        tiers: None,
        cache_groups: None,
        direct_rates: Vec::new(),
        unreachable_sources: Vec::new(),
    }
}

fn status(writer: &IndexWriter, incarnation: Incarnation) -> Option<IndexedWorker> {
    writer
        .handle
        .worker_statuses([(&worker(), incarnation)])
        .pop()
        .flatten()
}

fn hits(writer: &IndexWriter, chain: &[u128]) -> Option<u32> {
    let chain: Vec<_> = chain.iter().map(|hash| BlockHash(*hash)).collect();
    let overlaps = writer.handle.index.overlaps(&chain, usize::MAX);
    let longest = overlaps.iter().map(|overlap| overlap.total).max();
    status(writer, INCARNATION).map(|_| longest.unwrap_or(0))
}

fn connected_writer() -> (IndexWriter, SubscriptionToken) {
    let mut writer = IndexWriter::new(Arc::new(IndexHandle::new(usize::MAX)));
    let token = writer.add_worker(&worker(), INCARNATION, false);
    writer
        .mark_connected(&worker(), token)
        .expect("current token");
    (writer, token)
}

#[test]
fn late_events_from_removed_worker_are_ignored() {
    let (mut writer, token) = connected_writer();
    writer
        .apply(&worker(), token, stored(&[1, 2], true))
        .unwrap();
    assert_eq!(hits(&writer, &[1, 2, 3]), Some(2));

    writer.remove_worker(&worker());
    let late = stored(&[1], true);
    assert_eq!(
        writer.apply(&worker(), token, late.clone()),
        Err(ApplyError::StaleSubscription)
    );
    assert_eq!(writer.handle.num_entries(), 0);

    let second = writer.add_worker(&worker(), INCARNATION, false);
    writer.mark_connected(&worker(), second).unwrap();
    assert_eq!(
        writer.apply(&worker(), token, late),
        Err(ApplyError::StaleSubscription)
    );
    writer.apply(&worker(), second, stored(&[], true)).unwrap();
    assert_eq!(hits(&writer, &[1]), Some(0));
}

#[test]
fn snapshot_applies_only_after_last_part() {
    let (mut writer, token) = connected_writer();
    writer.apply(&worker(), token, stored(&[1], false)).unwrap();
    assert_eq!(hits(&writer, &[1, 2]), Some(0));

    writer.apply(&worker(), token, stored(&[2], true)).unwrap();
    assert_eq!(hits(&writer, &[1, 2]), Some(2));

    writer.apply(&worker(), token, stored(&[3], false)).unwrap();
    assert_eq!(hits(&writer, &[1, 2, 3]), Some(3));
}

#[test]
fn worker_that_reconnects_keeps_its_blocks_until_its_snapshot_is_complete() {
    let (mut writer, token) = connected_writer();
    writer
        .apply(&worker(), token, stored(&[1, 2], true))
        .unwrap();

    let token = writer.disconnect(&worker(), token).unwrap();
    writer.mark_connected(&worker(), token).unwrap();
    writer.apply(&worker(), token, stored(&[1], false)).unwrap();
    assert_eq!(hits(&writer, &[1, 2]), Some(2));

    writer.apply(&worker(), token, stored(&[3], true)).unwrap();
    assert_eq!(
        (hits(&writer, &[1, 2]), hits(&writer, &[1, 3])),
        (Some(1), Some(2))
    );
}

#[test]
fn disconnected_draining_or_stalled_worker_is_unhealthy() {
    let (mut writer, token) = connected_writer();
    let is_healthy =
        |writer: &IndexWriter| status(writer, INCARNATION).expect("tracked").is_healthy;
    assert!(
        is_healthy(&writer),
        "a new worker is healthy before its first event"
    );

    writer
        .apply(&worker(), token, stored(&[], true))
        .expect("current token");
    assert!(is_healthy(&writer));

    let token = writer.disconnect(&worker(), token).expect("current token");
    assert!(!is_healthy(&writer));

    writer
        .mark_connected(&worker(), token)
        .expect("current token");
    let report = LoadReport {
        draining: true,
        ..load_report(worker())
    };
    writer
        .apply_load_report(&worker(), token, report.clone())
        .expect("current token");
    assert!(!is_healthy(&writer), "draining");

    writer
        .apply_load_report(
            &worker(),
            token,
            LoadReport {
                draining: false,
                heartbeat_age_ms: STALL_THRESHOLD_MS,
                ..report
            },
        )
        .expect("current token");
    assert!(!is_healthy(&writer), "a stalled worker is unhealthy");
}

#[test]
fn worker_becomes_unhealthy_after_event_timeout() {
    let (mut writer, token) = connected_writer();
    writer
        .apply(&worker(), token, stored(&[], true))
        .expect("current token");
    let statuses = writer.handle.statuses.borrow();
    let published = &statuses[&worker()];
    let last_event_at = published.last_event_at.expect("an event arrived");
    assert!(published.is_healthy(last_event_at + EVENT_TIMEOUT - Duration::from_millis(1)));
    assert!(!published.is_healthy(last_event_at + EVENT_TIMEOUT));
}

#[test]
fn reader_that_is_new_or_far_behind_misses_no_workers_report() {
    let mut writer = IndexWriter::new(Arc::new(IndexHandle::new(usize::MAX)));
    let index = writer.handle.clone();
    let [quiet, busy] = [0, 1].map(|index| {
        let id = WorkerId { index, ..worker() };
        let token = writer.add_worker(&id, INCARNATION, false);
        (id, token)
    });
    let mut report = |(id, token): &(WorkerId, SubscriptionToken)| {
        writer
            .apply_load_report(id, *token, load_report(id.clone()))
            .expect("current token");
    };

    report(&quiet);
    let mut reader = ReportReader::new(&index);
    assert_eq!(reader.take_unread(&index).len(), 1);
    assert_eq!(reader.take_unread(&index).len(), 0);

    report(&busy);
    report(&busy);
    assert_eq!(reader.take_unread(&index).len(), 1);

    report(&quiet);
    (0..MAX_UNREAD_REPORTS).for_each(|_| report(&busy));
    assert_eq!(reader.take_unread(&index).len(), 2);
}

#[test]
fn other_incarnation_has_no_status() {
    let (writer, _) = connected_writer();
    assert_eq!(status(&writer, Incarnation(2)), None);
}

#[test]
fn approximate_index_tracks_routed_prompts() {
    let mut writer = IndexWriter::new(Arc::new(IndexHandle::new(usize::MAX)));
    let token = writer.add_worker(&worker(), INCARNATION, true);
    writer
        .mark_connected(&worker(), token)
        .expect("current token");
    writer
        .apply(&worker(), token, stored(&[], true))
        .expect("current token");

    let sizes = TierSizes {
        device: 6,
        offloaded: 0,
    };
    let chain = |from: u128, len: u128| (from..from + len).map(BlockHash).collect::<Vec<_>>();
    writer.record_routed_prompt(&worker(), INCARNATION, &chain(1, 4), sizes);
    assert_eq!(
        (hits(&writer, &[1, 2, 3, 4]), hits(&writer, &[1, 9])),
        (Some(4), Some(1))
    );

    // The pool holds six blocks, so the first prompt's suffix is evicted.
    writer.record_routed_prompt(&worker(), INCARNATION, &chain(20, 4), sizes);
    assert_eq!(
        (hits(&writer, &[1, 2, 3, 4]), writer.handle.num_entries()),
        (Some(2), 6)
    );

    writer.record_routed_prompt(&worker(), Incarnation(2), &chain(40, 4), sizes);
    assert_eq!(
        writer.handle.num_entries(),
        6,
        "other incarnations are ignored"
    );

    writer.mark_connected(&worker(), token).unwrap();
    writer
        .apply(&worker(), token, stored(&[], true))
        .expect("current token");
    assert_eq!(
        writer.handle.num_entries(),
        0,
        "a snapshot resets the estimate"
    );
}

#[test]
fn messages_queued_by_a_replaced_subscription_are_ignored() {
    let (mut writer, old) = connected_writer();
    writer.apply(&worker(), old, stored(&[1], false)).unwrap();

    let new = writer.disconnect(&worker(), old).unwrap();
    assert_eq!(
        writer.apply(&worker(), old, stored(&[2], true)),
        Err(ApplyError::StaleSubscription)
    );
    assert_eq!(
        writer.mark_connected(&worker(), old),
        Err(ApplyError::StaleSubscription)
    );
    assert_eq!(
        writer.disconnect(&worker(), old),
        Err(ApplyError::StaleSubscription)
    );

    writer.mark_connected(&worker(), new).unwrap();
    writer.apply(&worker(), new, stored(&[3], true)).unwrap();
    assert_eq!(
        [1, 2, 3].map(|block| hits(&writer, &[block])),
        [0, 0, 1].map(Some)
    );
}

#[test]
fn approximate_index_predicts_hits_in_the_offload_tier() {
    let handle = Arc::new(IndexHandle::new(usize::MAX));
    let mut writer = IndexWriter::new(handle.clone());
    writer.add_worker(&worker(), INCARNATION, true);
    let sizes = TierSizes {
        device: 6,
        offloaded: 12,
    };
    let prompts = [1, 20].map(|from| Vec::from_iter((from..from + 4).map(BlockHash)));
    for prompt in &prompts {
        writer.record_routed_prompt(&worker(), INCARNATION, prompt, sizes);
    }

    let overlap = handle.overlaps(&prompts[0], 1_000)[0];
    assert_eq!((overlap.device, overlap.host), (2, 2));
}

#[test]
fn estimate_expires_only_on_a_worker_with_kv_events() {
    for (is_approximate, num_kept) in [(true, 1), (false, 0)] {
        let mut writer = IndexWriter::new(Arc::new(IndexHandle::new(usize::MAX)));
        writer.add_worker(&worker(), INCARNATION, is_approximate);
        writer.record_routed_prompt(
            &worker(),
            INCARNATION,
            &[BlockHash(1)],
            TierSizes::default(),
        );
        let expires_at = writer.workers[&worker()].estimated_at + PARTIAL_ESTIMATE_TTL;

        writer.expire_estimate(&worker(), expires_at - Duration::from_millis(1));
        assert_eq!(writer.handle.num_entries(), 1);
        writer.expire_estimate(&worker(), expires_at);
        writer.maintain_index();
        assert_eq!(writer.handle.num_entries(), num_kept);
    }
}
