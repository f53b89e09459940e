//! Decides how much work a server gets, from the limits that it states or shows. I/O-free.
//!
//! A server is slower behind a router only if it runs out of requests while the router holds some.
//! A learned limit therefore applies only while the server has a queue of its own.

use starling_protocol::load::ServerCapacity;
use starling_protocol::model::EngineLimits;

use crate::shared::launch::settings::MAX_NUM_SEQS;
use crate::shared::state::metrics::{ServerLoad, StatedLimits};

/// Advertised for a server that states no batch size. It limits nothing, but weighs the worker in
/// the split of traffic between model versions, and so must not follow the load.
const NOMINAL_NUM_SEQS: u32 = 256;
/// vLLM's largest default, which it has on a B200.
const NOMINAL_BATCHED_TOKENS: u32 = 16_384;
/// The batches that routers may queue in a server whose requests end after one step.
const MAX_QUEUED_BATCHES: u32 = 3;
/// Consecutive polls that must find the batch at its largest size, with requests waiting.
const FULL_POLLS: u32 = 2;
/// Above this usage, requests may be waiting for KV blocks instead of slots.
const KV_BOUND_USAGE: f64 = 0.85;

/// The worker's own view of the requests that it has sent to the server.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SentRequests {
    /// Requests with output, or whose output the server may withhold.
    pub(super) num_started: u32,
    pub(super) num_pending: u32,
    /// Prompt tokens that the server has yet to compute.
    pub(super) prefill_tokens: u64,
    /// The KV blocks of all requests, as if they shared none.
    pub(super) blocks: u32,
}

impl SentRequests {
    fn len(self) -> u32 {
        self.num_started + self.num_pending
    }
}

/// The capacity of one data-parallel rank.
#[derive(Debug)]
pub(super) struct Capacity {
    /// `--max-num-seqs`, which bounds the requests that are sent to the server.
    max_sent: Option<u32>,
    /// `--max-num-batched-tokens`.
    configured_tokens: Option<u32>,
    /// `--max-num-waiting-seqs`.
    max_waiting: u32,
    pub(super) stated: StatedLimits,
    learned: Learned,
}

/// What polls have shown of one run of the server.
#[derive(Debug, Default)]
struct Learned {
    /// The largest batch so far, which is a lower bound of the batch size.
    peak_running: u32,
    num_full_polls: u32,
    had_queue: bool,
    /// Consecutive polls at which a server without gauges ran fewer requests than its learned size.
    num_short_polls: u32,
    /// The peak that such polls have shown not to be the batch size, until the queue ends.
    refuted_peak: u32,
    /// The prefill backlog at the last poll that found no queue. `None` if the server does not
    /// report its queue.
    unqueued_tokens: Option<u64>,
    /// The requests, and the KV blocks in use, that the worker's own requests do not explain.
    foreign_requests: u32,
    foreign_blocks: u32,
    progress: Option<u64>,
}

impl Capacity {
    /// A batch limit at its greatest possible value in `configured` is left to the server.
    pub(super) fn new(configured: &EngineLimits) -> Self {
        let tokens = configured.max_num_batched_tokens;
        Self {
            max_sent: Some(configured.max_num_seqs).filter(|limit| *limit < MAX_NUM_SEQS),
            configured_tokens: (tokens < u32::MAX).then_some(tokens),
            max_waiting: configured.max_waiting,
            stated: StatedLimits::default(),
            learned: Learned::default(),
        }
    }

    /// Forgets what was learned, because a restarted server may have other flags.
    pub(super) fn reset(&mut self) {
        self.learned = Learned::default();
    }

    /// Returns how many requests the server may have at once.
    pub(super) fn max_sent(&self) -> usize {
        self.max_sent.unwrap_or(MAX_NUM_SEQS) as usize
    }

    /// Returns how many more requests may wait in the worker.
    pub(super) fn max_waiting(&self) -> usize {
        self.max_waiting as usize
    }

    /// Sets the batch limits for service discovery, which change only with the server's flags.
    pub(super) fn advertise(&self, limits: &mut EngineLimits) {
        let num_seqs = self.max_sent.or(self.stated.max_num_seqs);
        limits.max_num_seqs = num_seqs.unwrap_or(NOMINAL_NUM_SEQS);
        limits.max_num_batched_tokens = self.batched_tokens().unwrap_or(NOMINAL_BATCHED_TOKENS);

        // The server's own queue counts as the worker's.
        let in_server = match (self.max_sent, self.stated.max_num_seqs) {
            (Some(_), _) => 0,
            (None, Some(size)) => size.saturating_mul(MAX_QUEUED_BATCHES),
            (None, None) => MAX_NUM_SEQS,
        };
        limits.max_waiting = self.max_waiting.saturating_add(in_server);
    }

    /// Learns from one poll. `used_blocks` is the server's count.
    pub(super) fn observe(
        &mut self,
        load: &ServerLoad,
        used_blocks: Option<u32>,
        sent: SentRequests,
    ) {
        let learned = &mut self.learned;
        learned.foreign_blocks = used_blocks.unwrap_or(0).saturating_sub(sent.blocks);
        let num_requests = load
            .running
            .unwrap_or(0)
            .saturating_add(load.waiting.unwrap_or(0));
        learned.foreign_requests = num_requests.saturating_sub(sent.len());

        // A server updates its gauges only after a step.
        let previous = std::mem::replace(&mut learned.progress, load.progress);
        if previous.is_some() && previous == load.progress {
            return;
        }

        learned.unqueued_tokens = load.waiting.map(|waiting| match waiting {
            0 => sent.prefill_tokens,
            _ => learned.unqueued_tokens.unwrap_or(0),
        });

        let (running, waiting) = match load.running.zip(load.waiting) {
            Some((running, waiting)) => {
                let deferred = load.deferred.unwrap_or(0);
                (running, waiting.saturating_sub(deferred))
            }
            None => (sent.num_started, sent.num_pending),
        };
        // The gauge lacks the requests that ended in the last step.
        let peak = learned.peak_running;
        let is_at_peak = (peak - peak / 8..=peak + peak / 32).contains(&running);
        let has_free_blocks = load.kv_usage.is_none_or(|usage| usage < KV_BOUND_USAGE);
        learned.peak_running = peak.max(running);

        // A server counts new requests only from its next step, so after many have ended together, one
        // poll can miss their successors.
        let had_queue = std::mem::replace(&mut learned.had_queue, waiting > 0);
        let is_refilling = had_queue && running <= peak && sent.len() >= peak;
        let has_queue = waiting > 0 || is_refilling;

        // Without gauges, a request that is only slow to start looks queued. A limit then shrinks the
        // batch, while the apparent queue stays.
        let is_limited = learned.num_full_polls >= FULL_POLLS;
        let is_short = load.waiting.is_none() && is_limited && running < peak - peak / 8;
        learned.num_short_polls = if is_short {
            learned.num_short_polls + 1
        } else {
            0
        };
        if !has_queue {
            learned.refuted_peak = 0;
        } else if learned.num_short_polls >= FULL_POLLS {
            learned.refuted_peak = peak;
        }

        if learned.peak_running <= learned.refuted_peak {
            learned.num_full_polls = 0;
        } else if waiting > 0 && running > 0 && is_at_peak && has_free_blocks {
            learned.num_full_polls = learned.num_full_polls.saturating_add(1);
        } else if !has_queue || !is_limited {
            learned.num_full_polls = 0;
        }
    }

    /// Returns the limits that routers apply now.
    pub(super) fn report(&self, sent: SentRequests) -> ServerCapacity {
        let peak = self.learned.peak_running;
        // First tokens refute a batch size sooner than the next poll would.
        let is_full = self.learned.num_full_polls >= FULL_POLLS
            && sent.num_started <= peak.saturating_add(peak.div_ceil(8));
        let batch_size = self.stated.max_num_seqs.or(is_full.then_some(peak));

        let unqueued_tokens = match (self.configured_tokens, self.learned.unqueued_tokens) {
            (None, Some(tokens)) => tokens,
            // Nothing would show that a guessed limit starves this server.
            (None, None) if self.batched_tokens().is_none() => u64::MAX,
            _ => 0,
        };
        ServerCapacity {
            max_num_seqs: (self.max_sent.is_none()).then_some(batch_size.unwrap_or(MAX_NUM_SEQS)),
            unqueued_tokens,
        }
    }

    /// Returns how many requests the server has, from all its clients. Its own count still includes
    /// those that have ended since the poll, and would keep their slots empty until the next.
    pub(super) fn current_requests(&self, sent: SentRequests) -> u32 {
        sent.len().saturating_add(self.learned.foreign_requests)
    }

    /// Returns the server's `used_blocks` without those of the requests that have ended since the
    /// poll, so that their successors need not wait for the next one.
    pub(super) fn current_blocks(&self, used_blocks: u32, sent: SentRequests) -> u32 {
        used_blocks.min(sent.blocks.saturating_add(self.learned.foreign_blocks))
    }

    fn batched_tokens(&self) -> Option<u32> {
        self.configured_tokens
            .or(self.stated.max_num_batched_tokens)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNSET: EngineLimits = EngineLimits {
        max_num_seqs: MAX_NUM_SEQS,
        max_waiting: 256,
        max_num_batched_tokens: u32::MAX,
        kv_blocks: 0,
    };

    fn load(running: u32, waiting: u32) -> ServerLoad {
        ServerLoad {
            running: Some(running),
            waiting: Some(waiting),
            ..ServerLoad::default()
        }
    }

    fn after(polls: &[ServerLoad]) -> Capacity {
        let mut capacity = Capacity::new(&UNSET);
        for load in polls {
            capacity.observe(load, None, SentRequests::default());
        }
        capacity
    }

    fn batch_size(capacity: &Capacity, num_started: u32) -> Option<u32> {
        let sent = SentRequests {
            num_started,
            ..SentRequests::default()
        };
        capacity.report(sent).max_num_seqs
    }

    #[test]
    fn batch_size_is_learned_only_from_a_batch_that_stops_growing() {
        let growing = [100, 200, 300, 400].map(|running| load(running, 50));
        assert_eq!(batch_size(&after(&[]), 0), Some(MAX_NUM_SEQS));
        assert_eq!(batch_size(&after(&growing), 400), Some(MAX_NUM_SEQS));

        let full = [1_024, 1_016, 1_020].map(|running| load(running, 50));
        assert_eq!(batch_size(&after(&full), 1_024), Some(1_024));
    }

    #[test]
    fn learned_batch_size_ends_with_the_queue_or_with_a_larger_batch() {
        let mut capacity = after(&[load(64, 9); 3]);
        assert_eq!(batch_size(&capacity, 80), Some(MAX_NUM_SEQS));

        capacity.observe(&load(40, 9), None, SentRequests::default());
        assert_eq!(batch_size(&capacity, 40), Some(64));
        capacity.observe(&load(64, 0), None, SentRequests::default());
        assert_eq!(batch_size(&capacity, 64), Some(MAX_NUM_SEQS));
    }

    #[test]
    fn learned_batch_size_outlasts_one_poll_that_misses_the_next_requests() {
        let mut capacity = after(&[load(64, 16); 3]);
        let sent = SentRequests {
            num_started: 16,
            num_pending: 64,
            ..SentRequests::default()
        };
        for expected in [64, MAX_NUM_SEQS] {
            capacity.observe(&load(16, 0), None, sent);
            assert_eq!(batch_size(&capacity, 16), Some(expected));
        }
    }

    #[test]
    fn queue_with_another_cause_shows_no_batch_size() {
        let changes: [fn(&mut ServerLoad); 3] = [
            |load| load.kv_usage = Some(0.97),
            |load| load.deferred = load.waiting,
            |load| load.progress = Some(7),
        ];
        for change in changes {
            let mut poll = load(8, 5);
            change(&mut poll);
            assert_eq!(batch_size(&after(&[poll; 9]), 8), Some(MAX_NUM_SEQS));
        }
    }

    #[test]
    fn server_without_metrics_shows_its_batch_size_by_first_tokens() {
        let mut capacity = after(&[]);
        let sent = SentRequests {
            num_started: 32,
            num_pending: 8,
            ..SentRequests::default()
        };
        for _ in 0..3 {
            capacity.observe(&ServerLoad::default(), None, sent);
        }

        let expected = ServerCapacity {
            max_num_seqs: Some(32),
            unqueued_tokens: u64::MAX,
        };
        assert_eq!(capacity.report(sent), expected);
    }

    #[test]
    fn batch_size_that_starves_a_server_without_metrics_is_dropped() {
        let mut capacity = after(&[]);
        // Each request spends half of its time before its first token, however many there are.
        let poll = |_| {
            let limit = batch_size(&capacity, 0).unwrap();
            let half = (limit + limit / 4).min(80) / 2;
            let sent = SentRequests {
                num_started: half,
                num_pending: half,
                ..SentRequests::default()
            };
            capacity.observe(&ServerLoad::default(), None, sent);
            half
        };
        let batches: [u32; 12] = std::array::from_fn(poll);
        assert_eq!(batches, [40, 40, 40, 25, 25, 40, 40, 40, 40, 40, 40, 40]);
    }

    #[test]
    fn backlog_may_grow_until_the_server_queues() {
        let mut capacity = after(&[]);
        let mut poll = |waiting, prefill_tokens| {
            let sent = SentRequests {
                prefill_tokens,
                ..SentRequests::default()
            };
            capacity.observe(&load(1, waiting), None, sent);
            capacity.report(sent).unqueued_tokens
        };
        assert_eq!(
            [poll(0, 100_000), poll(1, 200_000), poll(0, 0)],
            [100_000, 100_000, 0]
        );
    }

    #[test]
    fn only_a_configured_batch_size_holds_requests_in_the_worker() {
        let mut limits = UNSET;
        for (configured, num_seqs, max_waiting) in [(MAX_NUM_SEQS, 4_096, 12_544), (8, 8, 256)] {
            let mut capacity = Capacity::new(&EngineLimits {
                max_num_seqs: configured,
                ..UNSET
            });
            capacity.stated = StatedLimits {
                max_num_seqs: Some(4_096),
                max_num_batched_tokens: Some(2_048),
            };

            capacity.advertise(&mut limits);
            assert_eq!(
                (limits.max_num_seqs, limits.max_waiting),
                (num_seqs, max_waiting)
            );
            assert_eq!(limits.max_num_batched_tokens, 2_048);
            assert_eq!(capacity.max_sent(), configured as usize);
            assert_eq!(batch_size(&capacity, 0), (configured > 8).then_some(4_096));
        }
    }

    #[test]
    fn slots_of_ended_requests_are_free_before_the_next_poll() {
        let started = |num_started| SentRequests {
            num_started,
            ..SentRequests::default()
        };
        let mut capacity = after(&[]);
        capacity.observe(&load(8, 4), None, started(10));

        assert_eq!(capacity.current_requests(started(3)), 3 + 2);
    }

    #[test]
    fn blocks_of_ended_requests_are_free_before_the_next_poll() {
        let with_blocks = |blocks| SentRequests {
            blocks,
            ..SentRequests::default()
        };
        let mut capacity = after(&[]);
        capacity.observe(&load(3, 0), Some(1_000), with_blocks(900));

        assert_eq!(capacity.current_blocks(1_000, with_blocks(600)), 700);
        assert_eq!(capacity.current_blocks(1_000, with_blocks(5_000)), 1_000);
    }
}
