//! Assigns sequence numbers to a worker's KV events and fans them out without blocking.
//!
//! A subscriber whose queue overflows is disconnected, so events are never dropped silently. On
//! resubscribing it resumes from the replay buffer or receives a new snapshot. For anti-entropy,
//! the publisher groups the cached block hashes into buckets and periodically sends a digest of
//! each. A subscriber can then request the contents of the buckets that differ from its index.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_ids::{BlockHash, Incarnation, WorkerId};
use starling_kv::events::{EventBatch, KvEvent};
use starling_kv::hash::BucketDigests;
use starling_kv::index::Tier;
use starling_kv::offload::TierInventory;
use starling_protocol::worker_events::{
    BUCKET_PART_BLOCKS, BucketPart, CacheDigests, ResyncRequest, SNAPSHOT_PART_BLOCKS,
    SnapshotPart, SubscribeRequest, WorkerEvent,
};
use tokio::sync::mpsc;

use crate::encoding::encode;
use crate::engine_handle::command::{SubscriberChannel, SubscriberId};

/// Queue capacity beyond the initial snapshot. At one frame per step, this covers several seconds.
pub(crate) const MAX_QUEUED_FRAMES: usize = 1_024;

/// Maximum subscribers per worker. Each router node subscribes once.
pub(crate) const MAX_SUBSCRIBERS: usize = 256;

/// Base interval between digests while the engine is active.
pub(crate) const DIGEST_INTERVAL: Duration = Duration::from_secs(5);

/// The time between digests grows by one [`DIGEST_INTERVAL`] per this many cached blocks, because
/// computing them takes time away from the engine's steps.
const BLOCKS_PER_DIGEST_INTERVAL: usize = 65_536;

pub(crate) const MAX_REPLAY_BYTES: usize = 1 << 20;

#[derive(Debug)]
struct Subscriber {
    id: SubscriberId,
    queue: mpsc::Sender<Bytes>,
}

#[derive(Debug)]
pub(crate) struct KvEventPublisher {
    worker: WorkerId,
    incarnation: Incarnation,
    /// If set, subscribers receive only an empty snapshot.
    disabled: bool,
    next_seq: u64,
    subscribers: Vec<Subscriber>,
    last_subscriber_id: u64,
    /// Whether a subscriber may lack digests of the current cache.
    dirty: bool,
    last_digest_at: Option<Instant>,
    digest_interval: Duration,
    /// The worker actor's start count. Sequence numbers restart with the actor, so a subscription
    /// can resume only within one epoch.
    epoch: u64,
    /// Contiguous recent batches with their first sequence numbers, oldest first.
    replay_buffer: VecDeque<(u64, Bytes)>,
    replay_bytes: usize,
}

impl KvEventPublisher {
    pub(crate) fn new(
        worker: WorkerId,
        incarnation: Incarnation,
        epoch: u64,
        disabled: bool,
    ) -> Self {
        Self {
            worker,
            incarnation,
            disabled,
            next_seq: 0,
            subscribers: Vec::new(),
            last_subscriber_id: 0,
            dirty: false,
            last_digest_at: None,
            digest_interval: DIGEST_INTERVAL,
            epoch,
            replay_buffer: VecDeque::new(),
            replay_bytes: 0,
        }
    }

    /// Resumes a subscription from the replay buffer. Returns `None` if the missed events were
    /// evicted or the engine has restarted.
    pub(crate) fn resume(&mut self, options: SubscribeRequest) -> Option<SubscriberChannel> {
        let from = options.resume_from.filter(|from| {
            from.epoch == self.epoch && from.seq <= self.next_seq && !self.disabled
        })?;
        self.subscribers
            .retain(|subscriber| !subscriber.queue.is_closed());
        let buffer = &self.replay_buffer;
        let oldest = buffer.front().map_or(self.next_seq, |(seq, _)| *seq);
        if from.seq < oldest || self.subscribers.len() >= MAX_SUBSCRIBERS {
            return None;
        }
        // Replay starts at a batch boundary; the subscriber skips duplicates.
        let next_batch = buffer.partition_point(|(seq, _)| *seq <= from.seq);
        let missed = buffer.range(next_batch.saturating_sub(1)..);
        let (sender, queue) = mpsc::channel(missed.len() + MAX_QUEUED_FRAMES);
        for (_, frame) in missed {
            sender.try_send(frame.clone()).ok()?;
        }
        // Digests are not replayed, and the subscriber may have missed the last ones.
        self.dirty = true;
        Some((self.add_subscriber(sender), queue))
    }

    fn add_subscriber(&mut self, queue: mpsc::Sender<Bytes>) -> SubscriberId {
        self.last_subscriber_id += 1;
        let id = SubscriberId(self.last_subscriber_id);
        self.subscribers.push(Subscriber { id, queue });
        id
    }

    /// Starts a subscription with a snapshot of all tiers. Returns `None` at the subscriber limit.
    pub(crate) fn subscribe(
        &mut self,
        inventory: &[(Option<BlockHash>, BlockHash)],
        offloaded: &[TierInventory],
    ) -> Option<SubscriberChannel> {
        self.subscribers
            .retain(|subscriber| !subscriber.queue.is_closed());
        if self.subscribers.len() >= MAX_SUBSCRIBERS {
            return None;
        }

        let mut parts = Vec::new();
        if !self.disabled {
            let offloaded = offloaded.iter().map(|(tier, blocks)| (*tier, &blocks[..]));
            for (tier, blocks) in std::iter::once((Tier::Device, inventory)).chain(offloaded) {
                parts.extend(blocks.chunks(SNAPSHOT_PART_BLOCKS).map(|part| (tier, part)));
            }
        }
        if parts.is_empty() {
            parts.push((Tier::Device, &[]));
        }

        let (sender, queue) = mpsc::channel(parts.len() + MAX_QUEUED_FRAMES);
        let last = parts.len() - 1;
        for (index, (tier, blocks)) in parts.into_iter().enumerate() {
            let event = WorkerEvent::Snapshot(SnapshotPart {
                worker: self.worker.clone(),
                incarnation: self.incarnation,
                seq: self.next_seq,
                has_more: index < last,
                blocks: blocks.to_vec(),
                tier,
                epoch: self.epoch,
            });
            sender.try_send(encode(&event)).ok()?;
        }

        Some((self.add_subscriber(sender), queue))
    }

    /// Sends one step's events to all subscribers, disconnecting those whose queue is full.
    pub(crate) fn publish(&mut self, events: Vec<KvEvent>) {
        if events.is_empty() || self.disabled {
            return;
        }

        self.dirty = true;
        let seq = self.next_seq;
        self.next_seq += events.len() as u64;
        if self.last_subscriber_id == 0 {
            // The first subscriber starts from a snapshot, so nothing needs buffering yet.
            return;
        }

        let batch = EventBatch {
            worker: self.worker.clone(),
            incarnation: self.incarnation,
            seq,
            events,
        };
        let frame = encode(&WorkerEvent::Events(batch));

        self.buffer_for_replay(seq, frame.clone());
        self.subscribers
            .retain(|subscriber| subscriber.queue.try_send(frame.clone()).is_ok());
    }

    fn buffer_for_replay(&mut self, seq: u64, frame: Bytes) {
        self.replay_bytes += frame.len();
        self.replay_buffer.push_back((seq, frame));
        while self.replay_bytes > MAX_REPLAY_BYTES
            && let Some((_, oldest)) = self.replay_buffer.pop_front()
        {
            self.replay_bytes -= oldest.len();
        }
    }

    /// Records engine activity, which may have changed the cache without an event.
    pub(crate) fn mark_dirty(&mut self) {
        self.dirty = true;
    }

    /// Returns the time until the next digests are due, or `None` if all subscribers have received
    /// current ones.
    pub(crate) fn time_until_digests(&self, now: Instant) -> Option<Duration> {
        let needed = self.dirty && !self.disabled && !self.subscribers.is_empty();
        let elapsed = self.last_digest_at.map_or(Duration::MAX, |sent_at| {
            now.saturating_duration_since(sent_at)
        });
        needed.then(|| self.digest_interval.saturating_sub(elapsed))
    }

    /// Publishes a digest of each tier. Pending events must be published first.
    pub(crate) fn publish_digests(
        &mut self,
        device: &[(Option<BlockHash>, BlockHash)],
        offloaded: &[TierInventory],
        now: Instant,
    ) {
        self.dirty = false;
        self.last_digest_at = Some(now);
        let num_offloaded: usize = offloaded.iter().map(|(_, blocks)| blocks.len()).sum();
        let blocks = device.len() + num_offloaded;
        self.digest_interval = DIGEST_INTERVAL
            * u32::try_from(1 + blocks / BLOCKS_PER_DIGEST_INTERVAL).unwrap_or(u32::MAX);

        for tier in Tier::ALL {
            let blocks = tier_blocks(tier, device, offloaded);
            let mut digests = BucketDigests::default();
            blocks.iter().for_each(|(_, hash)| digests.toggle(*hash));

            let event = WorkerEvent::Digests(CacheDigests {
                worker: self.worker.clone(),
                incarnation: self.incarnation,
                seq: self.next_seq,
                tier,
                digests: digests.buckets().to_vec(),
            });
            self.send_to(&event, |_| true);
        }
    }

    /// Sends one subscriber the hashes in the requested buckets. Pending events must be published
    /// first.
    pub(crate) fn send_buckets(
        &mut self,
        subscriber_id: SubscriberId,
        request: ResyncRequest,
        device: &[(Option<BlockHash>, BlockHash)],
        offloaded: &[TierInventory],
    ) {
        let blocks = tier_blocks(request.tier, device, offloaded);
        for bucket in
            (0..BucketDigests::BUCKETS).filter(|bucket| request.buckets >> bucket & 1 == 1)
        {
            let hashes = blocks
                .iter()
                .map(|(_, hash)| *hash)
                .filter(|hash| BucketDigests::bucket(*hash) == bucket);
            let hashes: Vec<BlockHash> = hashes.collect();
            let mut parts: Vec<&[BlockHash]> = hashes.chunks(BUCKET_PART_BLOCKS).collect();
            if parts.is_empty() {
                parts.push(&[]);
            }

            let last = parts.len() - 1;
            for (index, part) in parts.into_iter().enumerate() {
                let event = WorkerEvent::Bucket(BucketPart {
                    worker: self.worker.clone(),
                    incarnation: self.incarnation,
                    seq: self.next_seq,
                    tier: request.tier,
                    bucket: bucket as u8,
                    has_more: index < last,
                    blocks: part.to_vec(),
                });
                self.send_to(&event, |subscriber| subscriber.id == subscriber_id);
            }
        }
    }

    /// Sends `event` to matching subscribers, disconnecting those whose queue is full.
    fn send_to(&mut self, event: &WorkerEvent, filter: impl Fn(&Subscriber) -> bool) {
        let frame = encode(event);
        self.subscribers.retain(|subscriber| {
            !filter(subscriber) || subscriber.queue.try_send(frame.clone()).is_ok()
        });
    }
}

/// Returns the blocks of `tier`, which are empty if the tier is not configured.
fn tier_blocks<'a>(
    tier: Tier,
    device: &'a [(Option<BlockHash>, BlockHash)],
    offloaded: &'a [TierInventory],
) -> &'a [(Option<BlockHash>, BlockHash)] {
    if tier == Tier::Device {
        return device;
    }
    let inventory = offloaded.iter().find(|(candidate, _)| *candidate == tier);
    inventory.map_or(&[], |(_, blocks)| blocks)
}

#[cfg(test)]
mod tests {
    use starling_ids::NodeId;
    use starling_protocol::worker_events::EventPosition;

    use super::*;

    fn publisher() -> KvEventPublisher {
        KvEventPublisher::new(
            WorkerId {
                node: NodeId::new("n").expect("name"),
                index: 0,
            },
            Incarnation(1),
            3,
            false,
        )
    }

    fn stored(hash: u128) -> Vec<KvEvent> {
        vec![KvEvent::Stored {
            parent: None,
            blocks: vec![BlockHash(hash)],
        }]
    }

    fn read(queue: &mut mpsc::Receiver<Bytes>) -> Option<WorkerEvent> {
        queue
            .try_recv()
            .ok()
            .map(|bytes| starling_codec::decode(&bytes).expect("decodes"))
    }

    #[test]
    fn snapshot_precedes_events_and_carries_next_seq() {
        let mut publisher = publisher();
        publisher.publish(stored(1));
        let blocks: Vec<_> = (0..SNAPSHOT_PART_BLOCKS as u128 + 1)
            .map(|index| (None, BlockHash(index)))
            .collect();
        let mut queue = publisher.subscribe(&blocks, &[]).expect("subscribed").1;
        publisher.publish(stored(2));
        let Some(WorkerEvent::Snapshot(first)) = read(&mut queue) else {
            panic!("expected a snapshot part")
        };
        assert!(first.has_more && first.seq == 1 && first.blocks.len() == SNAPSHOT_PART_BLOCKS);
        let Some(WorkerEvent::Snapshot(second)) = read(&mut queue) else {
            panic!("expected a snapshot part")
        };
        assert!(!second.has_more && second.blocks.len() == 1);
        let Some(WorkerEvent::Events(batch)) = read(&mut queue) else {
            panic!("expected an event batch")
        };
        assert_eq!((batch.seq, batch.events), (1, stored(2)));
    }

    #[test]
    fn empty_snapshot_is_sent() {
        let mut queue = publisher().subscribe(&[], &[]).expect("subscribed").1;
        assert!(
            matches!(read(&mut queue), Some(WorkerEvent::Snapshot(part)) if !part.has_more && part.blocks.is_empty())
        );
    }

    #[test]
    fn lagging_subscriber_is_disconnected_without_affecting_others() {
        let mut publisher = publisher();
        let mut slow = publisher.subscribe(&[], &[]).expect("subscribed").1;
        let mut fast_count = 0;
        let mut fast = publisher.subscribe(&[], &[]).expect("subscribed").1;

        for index in 0..MAX_QUEUED_FRAMES as u128 + 10 {
            publisher.publish(stored(index));
            while read(&mut fast).is_some() {
                fast_count += 1;
            }
        }
        assert_eq!(fast_count, MAX_QUEUED_FRAMES + 11);

        let mut slow_count = 0;
        while read(&mut slow).is_some() {
            slow_count += 1;
        }
        assert_eq!(
            slow_count,
            MAX_QUEUED_FRAMES + 1,
            "frames queued before the disconnect are delivered"
        );
        assert!(matches!(
            slow.try_recv(),
            Err(mpsc::error::TryRecvError::Disconnected)
        ));
    }

    #[test]
    fn subscriber_limit_excludes_closed_queues() {
        let mut publisher = publisher();
        let mut queues: Vec<_> = (0..MAX_SUBSCRIBERS)
            .map(|_| publisher.subscribe(&[], &[]).expect("subscribed").1)
            .collect();
        assert!(publisher.subscribe(&[], &[]).is_none());
        queues.pop();
        assert!(publisher.subscribe(&[], &[]).is_some());
    }

    #[test]
    fn digests_go_to_all_subscribers_and_buckets_only_to_the_requester() {
        let mut publisher = publisher();
        let now = Instant::now();
        publisher.mark_dirty();
        assert_eq!(publisher.time_until_digests(now), None, "no subscriber");

        let (_, mut other) = publisher.subscribe(&[], &[]).expect("subscribed");
        let (id, mut queue) = publisher.subscribe(&[], &[]).expect("subscribed");
        assert_eq!(publisher.time_until_digests(now), Some(Duration::ZERO));
        assert!(
            read(&mut other).is_some() && read(&mut queue).is_some(),
            "initial snapshots"
        );

        let cached = [
            (None, BlockHash(5)),
            (None, BlockHash(6)),
            (None, BlockHash(28 << 122)),
        ];
        publisher.publish_digests(&cached, &[], now);
        assert_eq!(
            publisher.time_until_digests(now),
            None,
            "no activity since the last digest"
        );
        publisher.mark_dirty();
        assert_eq!(
            publisher.time_until_digests(now + Duration::from_secs(1)),
            Some(Duration::from_secs(4))
        );

        let Some(WorkerEvent::Digests(message)) = read(&mut queue) else {
            panic!("expected cache digests")
        };
        assert_eq!(
            (message.tier, message.digests[3], message.digests.len()),
            (Tier::Device, Default::default(), 64)
        );
        assert_ne!(message.digests[28], Default::default());
        assert!(
            std::iter::from_fn(|| read(&mut queue))
                .all(|event| matches!(event, WorkerEvent::Digests(message)
            if message.digests == vec![Default::default(); 64])),
            "offload tiers are empty"
        );

        assert_eq!(
            std::iter::from_fn(|| read(&mut other)).count(),
            Tier::ALL.len()
        );

        publisher.send_buckets(
            id,
            ResyncRequest {
                tier: Tier::Device,
                buckets: 1 | 1 << 3,
            },
            &cached,
            &[],
        );
        let Some(WorkerEvent::Bucket(part)) = read(&mut queue) else {
            panic!("expected a bucket part")
        };
        assert_eq!(
            (part.bucket, part.has_more, part.blocks),
            (0, false, vec![BlockHash(5), BlockHash(6)])
        );
        let Some(WorkerEvent::Bucket(part)) = read(&mut queue) else {
            panic!("expected a bucket part")
        };
        assert_eq!(
            (part.bucket, part.has_more, part.blocks),
            (3, false, Vec::new())
        );
        assert!(read(&mut queue).is_none() && read(&mut other).is_none());
    }

    #[test]
    fn idle_worker_repeats_digests_for_a_resumed_subscription() {
        let mut publisher = publisher();
        let now = Instant::now();
        publisher.publish_digests(&[], &[], now);
        let resumed = publisher.resume(SubscribeRequest {
            resume_from: Some(EventPosition { epoch: 3, seq: 0 }),
        });
        assert!(resumed.is_some());
        assert_eq!(publisher.time_until_digests(now), Some(DIGEST_INTERVAL));
    }

    #[test]
    fn subscription_resumes_from_replay_buffer() {
        let mut publisher = publisher();
        let from = |epoch, seq| SubscribeRequest {
            resume_from: Some(EventPosition { epoch, seq }),
        };

        publisher.publish(stored(1));
        let mut queue = publisher.subscribe(&[], &[]).expect("subscribed").1;
        assert!(
            matches!(read(&mut queue), Some(WorkerEvent::Snapshot(part)) if part.epoch == 3 && part.seq == 1)
        );

        publisher.publish([stored(2), stored(3)].concat());
        publisher.publish(stored(4));

        let seqs = |queue: &mut mpsc::Receiver<Bytes>| {
            let events = std::iter::from_fn(|| read(queue));
            events
                .map(|event| {
                    if let WorkerEvent::Events(batch) = event {
                        batch.seq
                    } else {
                        u64::MAX
                    }
                })
                .collect::<Vec<_>>()
        };
        let resumed = |publisher: &mut KvEventPublisher, epoch, seq| {
            publisher
                .resume(from(epoch, seq))
                .map(|(_, mut queue)| (seqs(&mut queue), queue))
        };

        // Resuming within a batch replays the whole batch.
        assert_eq!(resumed(&mut publisher, 3, 1).expect("replayable").0, [1, 3]);
        assert_eq!(resumed(&mut publisher, 3, 2).expect("replayable").0, [1, 3]);
        let (missed, mut queue) = resumed(&mut publisher, 3, 4).expect("replayable");
        publisher.publish(stored(5));
        assert_eq!((missed, seqs(&mut queue)), (vec![3], vec![4]));

        assert!(
            resumed(&mut publisher, 3, 0).is_none(),
            "events before the first subscription are not buffered"
        );
        assert!(resumed(&mut publisher, 2, 3).is_none(), "different epoch");
        assert!(
            resumed(&mut publisher, 3, 99).is_none()
                && publisher.resume(SubscribeRequest::default()).is_none()
        );
    }

    #[test]
    fn replay_buffer_is_bounded() {
        let mut publisher = publisher();
        let queue = publisher.subscribe(&[], &[]).expect("subscribed");

        for index in 0..20_000u128 {
            publisher.publish(vec![KvEvent::Removed {
                blocks: (0..16).map(|hash| BlockHash(index << 64 | hash)).collect(),
            }]);
        }

        assert!(
            publisher.replay_bytes <= MAX_REPLAY_BYTES && publisher.replay_buffer.len() > 1_000
        );
        let first = publisher.replay_buffer[0].0;
        assert!(
            first > 0
                && publisher
                    .replay_buffer
                    .iter()
                    .enumerate()
                    .all(|(index, (seq, _))| *seq == first + index as u64)
        );

        assert!(
            publisher
                .resume(SubscribeRequest {
                    resume_from: Some(EventPosition {
                        epoch: 3,
                        seq: first - 1
                    })
                })
                .is_none()
        );
        drop(queue);
    }

    #[test]
    fn disabled_publisher_sends_only_an_empty_snapshot() {
        let worker = WorkerId {
            node: NodeId::new("n").expect("name"),
            index: 0,
        };
        let mut publisher = KvEventPublisher::new(worker, Incarnation(1), 3, true);
        let mut queue = publisher
            .subscribe(&[(None, BlockHash(1))], &[])
            .expect("subscribed")
            .1;
        publisher.publish(stored(2));
        publisher.mark_dirty();
        assert_eq!(publisher.time_until_digests(Instant::now()), None);
        assert!(
            matches!(read(&mut queue), Some(WorkerEvent::Snapshot(part)) if part.blocks.is_empty() && part.seq == 0)
        );
        assert!(read(&mut queue).is_none());
    }
}
