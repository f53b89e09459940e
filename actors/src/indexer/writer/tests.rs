use std::collections::HashSet;

use starling_ids::NodeId;
use starling_kv::events::KvEvent;
use starling_kv::hash::BucketDigests;
use starling_kv::hash::tag::shared_hash;
use starling_kv::index::{CacheId, Tier};
use starling_protocol::load::EngineLoad;

use super::*;
use crate::indexer::approx_index::APPROX_TTL;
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

fn part(seq: u64, blocks: &[u128]) -> SnapshotPart {
    let blocks = blocks.iter().map(|hash| (None, BlockHash(*hash))).collect();
    SnapshotPart {
        worker: worker(),
        incarnation: INCARNATION,
        seq,
        has_more: false,
        blocks,
        tier: Tier::Device,
        epoch: 1,
    }
}

fn stored(seq: u64, blocks: &[u128]) -> EventBatch {
    let blocks = blocks.iter().map(|hash| BlockHash(*hash)).collect();
    let events = vec![KvEvent::Stored {
        parent: None,
        blocks,
    }];
    EventBatch {
        worker: worker(),
        incarnation: INCARNATION,
        seq,
        events,
    }
}

fn removed(seq: u64, hash: u128) -> EventBatch {
    let events = vec![KvEvent::Removed {
        blocks: vec![BlockHash(hash)],
    }];
    EventBatch {
        worker: worker(),
        incarnation: INCARNATION,
        seq,
        events,
    }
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
    let matches = writer.handle.index.matches(&chain, usize::MAX);
    let depth = matches.iter().map(|found| found.depth as u32).max();
    status(writer, INCARNATION).map(|_| depth.unwrap_or(0))
}

fn connected_writer() -> (IndexWriter, SubscriptionToken) {
    let mut writer = IndexWriter::new(Arc::default());
    let token = writer
        .add_worker(&worker(), INCARNATION, false)
        .expect("index has capacity");
    writer
        .mark_connected(&worker(), token)
        .expect("current token");
    (writer, token)
}

#[test]
fn late_events_from_removed_worker_are_ignored() {
    let (mut writer, token) = connected_writer();
    writer
        .apply_snapshot(&worker(), token, part(0, &[1, 2]))
        .expect("current token");
    assert_eq!(hits(&writer, &[1, 2, 3]), Some(2));

    writer.remove_worker(&worker());
    assert_eq!(
        writer.apply_events(&worker(), token, stored(0, &[1])),
        Err(ApplyError::StaleSubscription)
    );
    assert_eq!(writer.handle.num_entries(), 0);

    let second = writer
        .add_worker(&worker(), INCARNATION, false)
        .expect("index has capacity");
    assert_eq!(
        writer.apply_snapshot(&worker(), token, part(0, &[1])),
        Err(ApplyError::StaleSubscription),
        "an old subscription"
    );
    writer
        .apply_snapshot(&worker(), second, part(0, &[]))
        .expect("current token");
    assert_eq!(hits(&writer, &[1]), Some(0));
}

#[test]
fn cleared_event_removes_all_blocks() {
    let (mut writer, token) = connected_writer();
    writer
        .apply_snapshot(&worker(), token, part(0, &[1, 2]))
        .expect("current token");
    let batch = EventBatch {
        events: vec![KvEvent::Cleared],
        ..stored(0, &[])
    };
    writer
        .apply_events(&worker(), token, batch)
        .expect("in order");
    assert_eq!(hits(&writer, &[1]), Some(0));
}

#[test]
fn gaps_are_detected_and_duplicates_ignored() {
    let (mut writer, token) = connected_writer();
    writer
        .apply_snapshot(&worker(), token, part(5, &[1]))
        .expect("current token");
    writer
        .apply_events(&worker(), token, stored(5, &[2]))
        .expect("in order");
    writer
        .apply_events(&worker(), token, removed(6, 2))
        .expect("in order");

    writer
        .apply_events(&worker(), token, stored(5, &[2]))
        .expect("duplicate");
    assert_eq!(
        hits(&writer, &[1, 2]),
        Some(1),
        "the duplicate must not restore block 2"
    );

    assert_eq!(
        writer.apply_events(&worker(), token, stored(8, &[3])),
        Err(ApplyError::Gap {
            expected: 7,
            actual: 8
        })
    );
}

#[test]
fn chain_stored_in_one_event_matches_fully() {
    let (mut writer, token) = connected_writer();
    writer
        .apply_snapshot(&worker(), token, part(0, &[]))
        .expect("current token");
    writer
        .apply_events(&worker(), token, stored(0, &[1, 2, 3]))
        .expect("in order");
    assert_eq!(hits(&writer, &[1, 2, 3]), Some(3));
}

#[test]
fn snapshot_applies_only_after_last_part() {
    let (mut writer, token) = connected_writer();
    assert_eq!(
        writer.apply_events(&worker(), token, stored(0, &[1])),
        Err(ApplyError::MissingSnapshot)
    );
    writer
        .apply_snapshot(
            &worker(),
            token,
            SnapshotPart {
                has_more: true,
                ..part(3, &[1])
            },
        )
        .expect("current token");
    assert_eq!(hits(&writer, &[1, 2]), Some(0));
    writer
        .apply_snapshot(&worker(), token, part(3, &[2]))
        .expect("current token");
    assert_eq!(hits(&writer, &[1, 2]), Some(2));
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
        .apply_snapshot(&worker(), token, part(0, &[]))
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
        .apply_snapshot(&worker(), token, part(0, &[]))
        .expect("current token");
    let statuses = writer.handle.statuses.borrow();
    let published = &statuses[&worker()];
    let last_event_at = published.last_event_at.expect("an event arrived");
    assert!(published.is_healthy(last_event_at + EVENT_TIMEOUT - Duration::from_millis(1)));
    assert!(!published.is_healthy(last_event_at + EVENT_TIMEOUT));
}

#[test]
fn reader_that_is_new_or_far_behind_misses_no_workers_report() {
    let mut writer = IndexWriter::new(Arc::default());
    let index = writer.handle.clone();
    let [quiet, busy] = [0, 1].map(|index| {
        let id = WorkerId { index, ..worker() };
        let token = writer.add_worker(&id, INCARNATION, false);
        (id, token.expect("index has capacity"))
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
fn offload_tiers_are_indexed_from_snapshots_and_events() {
    let mut writer = IndexWriter::new(Arc::default());
    let token = writer
        .add_worker(&worker(), INCARNATION, false)
        .expect("index has capacity");
    writer
        .mark_connected(&worker(), token)
        .expect("current token");

    let offloaded = SnapshotPart {
        tier: Tier::Disk,
        ..part(3, &[3, 4])
    };
    writer
        .apply_snapshot(
            &worker(),
            token,
            SnapshotPart {
                has_more: true,
                ..part(3, &[1, 2])
            },
        )
        .expect("current token");
    assert_eq!(writer.handle.num_entries(), 0, "the snapshot is incomplete");

    writer
        .apply_snapshot(&worker(), token, offloaded)
        .expect("current token");
    assert_eq!(writer.handle.num_entries(), 4);
    let disk = CacheId {
        rank: 0,
        tier: Tier::Disk,
    };
    assert_eq!(
        writer
            .handle
            .index
            .cached_blocks(&worker(), disk, None)
            .len(),
        2
    );

    let events = vec![
        KvEvent::OffloadRemoved {
            tier: Tier::Disk,
            blocks: vec![BlockHash(3)],
        },
        KvEvent::OffloadStored {
            tier: Tier::Host,
            parent: None,
            blocks: vec![BlockHash(9)],
        },
    ];
    let batch = EventBatch {
        events,
        ..stored(3, &[])
    };
    writer
        .apply_events(&worker(), token, batch)
        .expect("current token");
    assert_eq!(
        writer.handle.index.cached_blocks(&worker(), disk, None),
        [BlockHash(4)]
    );
    assert_eq!(writer.handle.num_entries(), 4);

    // A snapshot without offloaded blocks clears those tiers.
    writer
        .apply_snapshot(&worker(), token, part(9, &[1]))
        .expect("current token");
    assert_eq!(writer.handle.num_entries(), 1);
}

fn digests(seq: u64, cached: &HashSet<BlockHash>) -> CacheDigests {
    let mut digests = BucketDigests::default();
    cached.iter().for_each(|hash| digests.toggle(*hash));
    let digests = digests.buckets().to_vec();
    CacheDigests {
        worker: worker(),
        incarnation: INCARNATION,
        seq,
        tier: Tier::Device,
        digests,
    }
}

/// Builds a worker's response to a resync request, with one block per part.
fn buckets(seq: u64, cached: &HashSet<BlockHash>, request: ResyncRequest) -> Vec<BucketPart> {
    let requested = (0..64u8).filter(|bucket| request.buckets >> bucket & 1 == 1);
    let parts = requested.flat_map(|bucket| {
        let in_bucket = cached
            .iter()
            .copied()
            .filter(|hash| BucketDigests::bucket(*hash) == usize::from(bucket));
        let mut parts: Vec<Vec<BlockHash>> = in_bucket.map(|hash| vec![hash]).collect();
        parts.push(Vec::new());
        let last = parts.len() - 1;

        let part = move |(index, blocks)| {
            let tier = request.tier;
            let has_more = index < last;
            BucketPart {
                worker: worker(),
                incarnation: INCARNATION,
                seq,
                tier,
                bucket,
                has_more,
                blocks,
            }
        };
        parts.into_iter().enumerate().map(part)
    });

    parts.collect()
}

#[test]
fn digests_reveal_the_loss_of_the_last_batch() {
    let (mut writer, token) = connected_writer();
    writer
        .apply_snapshot(&worker(), token, part(5, &[1]))
        .expect("current token");
    let cached: HashSet<BlockHash> = [1, 2].map(BlockHash).into();
    assert_eq!(
        writer.compare_digests(&worker(), token, &digests(4, &cached)),
        Ok(None),
        "outdated digests are ignored"
    );
    assert_eq!(
        writer.compare_digests(&worker(), token, &digests(6, &cached)),
        Err(ApplyError::Gap {
            expected: 5,
            actual: 6
        })
    );
}

#[test]
fn tagged_blocks_are_recovered_by_snapshots_and_digests() {
    let (mut writer, token) = connected_writer();
    let chain = [1, 2, 3, 4].map(BlockHash);
    let tagged = chain.map(|hash| shared_hash(hash).0);
    let depth = |writer: &IndexWriter| {
        let overlaps = writer.handle.overlaps(&chain, u32::MAX);
        overlaps.first().map_or(0, |overlap| overlap.total)
    };

    let snapshot = part(0, &[9, tagged[0]]);
    for event in [
        WorkerEvent::Snapshot(snapshot.clone()),
        WorkerEvent::Events(stored(0, &tagged[1..2])),
    ] {
        assert_eq!(writer.apply(&worker(), token, event), Ok(None));
    }
    assert_eq!((depth(&writer), writer.handle.num_entries()), (2, 1));

    // The worker stores a third block without publishing an event.
    let cached = [9, tagged[0], tagged[1], tagged[2]].map(BlockHash).into();
    let compare = |writer: &mut IndexWriter| {
        let result = writer.compare_digests(&worker(), token, &digests(1, &cached));
        result.expect("current token")
    };
    let request = compare(&mut writer).expect("digests differ");
    for part in buckets(1, &cached, request) {
        assert_eq!(writer.apply_bucket(&worker(), token, part), Ok(()));
    }
    assert_eq!((depth(&writer), compare(&mut writer)), (3, None));

    assert_eq!(writer.apply_snapshot(&worker(), token, snapshot), Ok(()));
    assert_eq!(depth(&writer), 1);
}

#[test]
fn digest_mismatch_resyncs_only_the_affected_bucket() {
    let (mut writer, token) = connected_writer();
    let other_bucket_hash = 9u128 << 122;
    writer
        .apply_snapshot(&worker(), token, part(0, &[1, 2, other_bucket_hash]))
        .expect("current token");
    let mut cached: HashSet<BlockHash> = [1, 2, other_bucket_hash].map(BlockHash).into();
    assert_eq!(
        writer.compare_digests(&worker(), token, &digests(0, &cached)),
        Ok(None),
        "nothing differs"
    );

    // The worker evicts one block and stores another without publishing events.
    cached.remove(&BlockHash(2));
    cached.insert(BlockHash(3));
    let request = writer
        .compare_digests(&worker(), token, &digests(0, &cached))
        .expect("current token")
        .expect("digests differ");
    assert_eq!(
        request,
        ResyncRequest {
            tier: Tier::Device,
            buckets: 1
        }
    );

    for part in buckets(0, &cached, request) {
        writer
            .apply_bucket(&worker(), token, part)
            .expect("current token");
    }
    assert_eq!(writer.handle.num_entries(), 3);
    assert_eq!(
        (
            hits(&writer, &[1]),
            hits(&writer, &[1, 2]),
            hits(&writer, &[other_bucket_hash])
        ),
        (Some(1), Some(1), Some(1))
    );
    assert_eq!(
        writer.compare_digests(&worker(), token, &digests(0, &cached)),
        Ok(None)
    );

    // A resync response older than the latest event is ignored.
    let late = buckets(0, &HashSet::new(), request);
    writer
        .apply_events(&worker(), token, stored(0, &[4]))
        .expect("in order");
    for part in late {
        writer
            .apply_bucket(&worker(), token, part)
            .expect("current token");
    }
    assert_eq!(writer.handle.num_entries(), 4);
}

mod streams {
    use proptest::prelude::*;

    use super::*;

    /// A cache change and how its event is delivered.
    #[derive(Debug, Clone)]
    struct Step {
        is_store: bool,
        blocks: Vec<u128>,
        is_unreported: bool,
        delivery: Delivery,
    }

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Delivery {
        InOrder,
        Lost,
        Duplicated,
        /// Delivered after the next batch.
        Reordered,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let delivery = prop_oneof![
            6 => Just(Delivery::InOrder), 1 => Just(Delivery::Lost), 2 => Just(Delivery::Duplicated), 1 => Just(Delivery::Reordered)
        ];
        let block = (0u128..6, 1u128..40).prop_map(|(bucket, index)| bucket << 122 | index);
        let blocks = prop::collection::btree_set(block, 1..5)
            .prop_map(|blocks| blocks.into_iter().collect());
        let step = (any::<bool>(), blocks, prop::bool::weighted(0.1), delivery).prop_map(
            |(is_store, blocks, is_unreported, delivery)| Step {
                is_store,
                blocks,
                is_unreported,
                delivery,
            },
        );
        prop::collection::vec(step, 0..60)
    }

    /// Drives the writer as the indexer actor does.
    struct TestSubscriber {
        writer: IndexWriter,
        token: SubscriptionToken,
        cached: HashSet<BlockHash>,
        seq: u64,
        resyncs: u32,
    }

    impl TestSubscriber {
        fn apply_snapshot(&mut self) {
            self.writer
                .mark_connected(&worker(), self.token)
                .expect("current token");
            let blocks = self.cached.iter().map(|hash| (None, *hash)).collect();
            let snapshot = SnapshotPart {
                blocks,
                ..part(self.seq, &[])
            };
            self.writer
                .apply_snapshot(&worker(), self.token, snapshot)
                .expect("current token");
        }

        fn receive(&mut self, batch: EventBatch) {
            match self.writer.apply_events(&worker(), self.token, batch) {
                Ok(()) => {}
                Err(ApplyError::Gap { .. }) => {
                    self.resyncs += 1;
                    self.apply_snapshot();
                }
                Err(other) => panic!("{other:?}"),
            }
        }

        fn resync(&mut self) -> usize {
            let reported = digests(self.seq, &self.cached);
            let Some(request) = self
                .writer
                .compare_digests(&worker(), self.token, &reported)
                .expect("current token")
            else {
                return 0;
            };
            for part in buckets(self.seq, &self.cached, request) {
                self.writer
                    .apply_bucket(&worker(), self.token, part)
                    .expect("current token");
            }
            request.buckets.count_ones() as usize
        }

        fn is_consistent(&self) -> bool {
            let indexed =
                self.writer
                    .handle
                    .index
                    .cached_blocks(&worker(), CacheId::default(), None);
            indexed.into_iter().collect::<HashSet<_>>() == self.cached
        }
    }

    proptest! {
        /// Only buckets with unreported changes should need a resync.
        #[test]
        fn index_converges_despite_lost_duplicate_reordered_and_unreported_events(steps in steps()) {
            let (writer, token) = connected_writer();
            let mut reader = TestSubscriber { writer, token, cached: HashSet::new(), seq: 0, resyncs: 0 };
            reader.apply_snapshot();
            let (mut late, mut unreported, mut lost): (Vec<EventBatch>, HashSet<usize>, u32) = Default::default();
            for Step { is_store, blocks, is_unreported, delivery } in steps {
                let hashes: Vec<BlockHash> = blocks.iter().map(|hash| BlockHash(*hash)).collect();
                for hash in &hashes {
                    let changed = if is_store { reader.cached.insert(*hash) } else { reader.cached.remove(hash) };
                    if is_unreported && changed {
                        unreported.insert(BucketDigests::bucket(*hash));
                    }
                }
                if is_unreported {
                    continue;
                }
                // Store each block without a parent: a block must always have the same parent,
                // which random batches would violate.
                let event = |hash: &BlockHash| match is_store {
                    true => KvEvent::Stored { parent: None, blocks: vec![*hash] },
                    false => KvEvent::Removed { blocks: vec![*hash] },
                };
                let batch = EventBatch { events: hashes.iter().map(event).collect(), ..stored(reader.seq, &[]) };
                reader.seq += hashes.len() as u64;
                match delivery {
                    Delivery::InOrder => reader.receive(batch),
                    Delivery::Lost => { lost += 1; continue }
                    Delivery::Duplicated => { reader.receive(batch.clone()); reader.receive(batch) }
                    Delivery::Reordered => { lost += 1; late.push(batch); continue }
                }
                late.drain(..).for_each(|batch| reader.receive(batch));
            }
            // A final event exposes trailing losses as a sequence gap.
            let last = EventBatch { events: vec![KvEvent::Removed { blocks: vec![BlockHash(7)] }], ..stored(reader.seq, &[]) };
            reader.cached.remove(&BlockHash(7));
            reader.seq += 1;
            reader.receive(last);
            let repaired = reader.resync();
            prop_assert!(repaired <= unreported.len(), "{repaired} repaired, {unreported:?} unreported");
            prop_assert!(reader.is_consistent());
            prop_assert_eq!(reader.resync(), 0);
            prop_assert!(reader.resyncs <= lost);
        }
    }
}

#[test]
fn reconnect_replays_missing_events() {
    let (mut writer, token) = connected_writer();
    assert_eq!(
        writer.resume_position(&worker(), token),
        None,
        "a snapshot is required first"
    );

    writer
        .apply_snapshot(&worker(), token, part(5, &[1]))
        .expect("current token");
    writer
        .apply_events(&worker(), token, stored(5, &[1, 2]))
        .expect("in order");

    let token = writer.disconnect(&worker(), token).expect("current token");
    assert_eq!(
        writer.resume_position(&worker(), token),
        Some(EventPosition { epoch: 1, seq: 6 })
    );
    assert_eq!(hits(&writer, &[1, 2]), Some(2), "indexed blocks are kept");
    writer
        .mark_connected(&worker(), token)
        .expect("current token");

    // The worker replays from the last batch without sending a snapshot.
    writer
        .apply_events(&worker(), token, stored(5, &[1, 2]))
        .expect("duplicate");
    writer
        .apply_events(&worker(), token, removed(6, 2))
        .expect("in order");
    assert_eq!(hits(&writer, &[1, 2]), Some(1));

    // Events after a gap are buffered until the replay fills it.
    assert_eq!(
        writer.apply_events(&worker(), token, stored(8, &[1, 3])),
        Err(ApplyError::Gap {
            expected: 7,
            actual: 8
        })
    );
    assert_eq!(
        writer.resume_position(&worker(), token),
        Some(EventPosition { epoch: 1, seq: 7 })
    );
    assert_eq!(
        writer.resume_position(&worker(), token),
        None,
        "a replay is requested only once"
    );

    writer
        .apply_events(&worker(), token, stored(7, &[1, 4]))
        .expect("replayed");
    assert_eq!(
        (hits(&writer, &[1, 3]), hits(&writer, &[1, 4])),
        (Some(2), Some(2))
    );
    assert_eq!(
        writer.resume_position(&worker(), token),
        Some(EventPosition { epoch: 1, seq: 9 })
    );

    let unknown_token = SubscriptionToken(token.0 + 1);
    assert_eq!(writer.resume_position(&worker(), unknown_token), None);
}

#[test]
fn approximate_index_tracks_routed_prompts() {
    let mut writer = IndexWriter::new(Arc::default());
    let token = writer
        .add_worker(&worker(), INCARNATION, true)
        .expect("index has capacity");
    writer
        .mark_connected(&worker(), token)
        .expect("current token");
    writer
        .apply_snapshot(&worker(), token, part(0, &[]))
        .expect("current token");

    let chain = |from: u128, len: u128| (from..from + len).map(BlockHash).collect::<Vec<_>>();
    writer.record_routed_prompt(&worker(), INCARNATION, chain(1, 4), 6);
    assert_eq!(
        (hits(&writer, &[1, 2, 3, 4]), hits(&writer, &[1, 9])),
        (Some(4), Some(1))
    );

    // The pool holds six blocks, so the first prompt's suffix is evicted.
    writer.record_routed_prompt(&worker(), INCARNATION, chain(20, 4), 6);
    assert_eq!(
        (hits(&writer, &[1, 2, 3, 4]), writer.handle.num_entries()),
        (Some(2), 6)
    );

    writer.record_routed_prompt(&worker(), Incarnation(2), chain(40, 4), 6);
    assert_eq!(
        writer.handle.num_entries(),
        6,
        "other incarnations are ignored"
    );

    writer
        .apply_snapshot(&worker(), token, part(0, &[]))
        .expect("current token");
    assert_eq!(
        writer.handle.num_entries(),
        0,
        "a snapshot resets the estimate"
    );
}

#[test]
fn estimated_blocks_stay_out_of_the_exact_cache() {
    let (mut writer, token) = connected_writer();
    writer
        .apply_snapshot(&worker(), token, part(0, &[]))
        .expect("current token");
    writer.record_routed_prompt(&worker(), INCARNATION, vec![BlockHash(1)], 6);
    assert_eq!(hits(&writer, &[1]), Some(1));
    let index = &writer.handle.index;
    assert_eq!(index.cached_blocks(&worker(), CacheId::default(), None), []);
}

#[test]
fn messages_queued_by_a_replaced_subscription_are_ignored() {
    let (mut writer, old) = connected_writer();
    writer
        .apply_snapshot(
            &worker(),
            old,
            SnapshotPart {
                has_more: true,
                ..part(0, &[1])
            },
        )
        .unwrap();

    let new = writer.disconnect(&worker(), old).unwrap();
    assert_eq!(
        writer.apply_snapshot(&worker(), old, part(0, &[2])),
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

    writer
        .apply_snapshot(&worker(), new, part(0, &[3]))
        .unwrap();
    assert_eq!(
        writer
            .handle
            .index
            .cached_blocks(&worker(), CacheId::default(), None),
        [BlockHash(3)]
    );
}

#[test]
fn approximate_entries_expire_at_the_published_time() {
    let handle = Arc::<IndexHandle>::default();
    let mut writer = IndexWriter::new(handle.clone());
    writer.add_worker(&worker(), INCARNATION, true).unwrap();
    writer.record_routed_prompt(&worker(), INCARNATION, vec![BlockHash(1)], 6);
    let next_expiry = || handle.statuses.borrow()[&worker()].next_expiry;
    writer.expire_approximate(&worker(), APPROX_TTL / 2);
    assert_eq!(handle.num_entries(), 1);
    writer.expire_approximate(&worker(), next_expiry().unwrap());
    assert_eq!(handle.num_entries(), 0);
    assert_eq!(next_expiry(), None);
}
