//! The messages between the engine and its I/O tasks. Each fact has one owner, which sends it.
//!
//! | From | To | Message |
//! |---|---|---|
//! | Every task | The engine | [`IoEvent`] |
//! | The engine | A request's task | [`IoRequest`] |
//! | The engine | The health check | [`Traffic`], and the KV connector's report |
//! | The health check | The other tasks | [`WeightsCheck`], and the adapters' digests |
//! | The server's control | The health check | [`PhaseRequest`] |
//!
//! The events share one bounded channel, so the engine sees a change of weights before any token
//! that was sent after it. The worker's mailbox gets one wakeup for all the events that are waiting,
//! and the engine's next step turns them into one [`starling_engine::StepOutput`]. Of the last three
//! rows only the latest value matters, so they are watch channels.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use starling_engine::identity::Checkpoint;
use starling_engine::{SequenceId, SequenceRequest, Waker};
use starling_kv::events::KvEvent;
use starling_kv::groups::CacheGroups;
use starling_protocol::codec::Codec;
use starling_protocol::media::MediaItem;
use tokio::sync::{Notify, mpsc};

use crate::shared::api::metadata::ServerMetadata;
use crate::shared::protocol::types::{HttpRequest, ResponseChunk, ResponseParser};
use crate::shared::state::ServerState;
use crate::shared::state::metrics::ServerLoad;

/// Minimum interval between engine wakeups for decode tokens. The tokens of one engine step arrive on
/// separate connections; batching them amortizes the step and the network write.
const BATCH_INTERVAL: Duration = Duration::from_millis(1);
/// This many decode tokens in one interval mean that a large step is still arriving.
const BURST_TOKENS: usize = 16;
/// How long a large step is held back. Servers send a step's first tokens last, and forwarding the
/// other tokens in the meantime would take the CPU from reading them.
const MAX_HELD_INTERVALS: u32 = 4;

/// An event sent from the I/O tasks to the engine.
pub(crate) enum IoEvent {
    Chunk(SequenceId, ResponseChunk),
    Available(Box<ServerMetadata>),
    /// Holds the reason the health check failed.
    Unavailable(String),
    /// A health check of a serving server has timed out.
    Unresponsive,
    Load(ServerLoad),
    State(Box<ServerState>),
    /// KV events, translated to Starling block hashes.
    KvEvents(Vec<KvEvent>),
    /// The cache groups that KV events have shown, sent when they change.
    CacheGroups(CacheGroups),
}

/// A completion request for the I/O tasks to run.
pub(crate) struct IoRequest {
    pub(crate) id: SequenceId,
    pub(crate) has_adapter: bool,
    pub(crate) returns_routed_experts: bool,
    /// The files that the adapter's digest stands for.
    pub(crate) adapter_files: Option<Arc<Checkpoint>>,
    /// Whether a new health check must confirm the server's weights first.
    pub(crate) needs_confirmation: bool,
    /// Whether the request belongs to a KV handoff between two servers. Repeating it could read
    /// blocks that the prefill server has already freed.
    pub(crate) is_single_use: bool,
    pub(crate) http_request: HttpRequest,
    pub(crate) parser: Box<dyn ResponseParser>,
    pub(crate) codec: Codec,
    /// See [`SequenceRequest::resumed_tokens`].
    pub(crate) resumed_tokens: u32,
    pub(crate) media: Vec<MediaItem>,
    /// Whether this run of the server applies grammars only after the reasoning, once probed.
    pub(crate) defers_grammar: Arc<OnceLock<bool>>,
    /// Whether this run of the server parses a resumed stream as it generates.
    pub(crate) resumes_parsers: bool,
    /// The sequence, if it has a structured output constraint and may have to be resent.
    pub(crate) constrained: Option<Box<SequenceRequest>>,
    pub(crate) trace_parent: Option<String>,
}

impl IoRequest {
    pub(crate) fn new(
        sequence: &SequenceRequest,
        http_request: HttpRequest,
        parser: Box<dyn ResponseParser>,
        defers_grammar: Arc<OnceLock<bool>>,
    ) -> Self {
        let is_constrained = sequence.structured_output.is_some();
        Self {
            id: sequence.id,
            has_adapter: sequence.adapter.is_some(),
            returns_routed_experts: sequence.sampling.routed_experts.is_some(),
            adapter_files: None,
            needs_confirmation: false,
            is_single_use: false,
            http_request,
            parser,
            codec: sequence.codec.clone(),
            resumed_tokens: sequence.resumed_tokens,
            media: sequence.media.clone(),
            defers_grammar,
            resumes_parsers: false,
            constrained: is_constrained.then(|| Box::new(sequence.clone())),
            trace_parent: sequence.trace_parent.clone(),
        }
    }
}

/// What the engine has sent to the server and received from it, as of its last step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Traffic {
    /// The requests that the server has yet to finish.
    pub(crate) num_running: usize,
    /// Counts the chunks for which the server has run its model.
    pub(crate) num_outputs: u64,
    /// Whether a request with a cache salt (tenant isolation) has been sent. The server's cache keeps
    /// such a prompt when the worker restarts, so a new engine continues from its predecessor's value.
    pub(crate) has_salted_prompts: bool,
}

/// What the health check knows about the server's weights. Sent after the [`IoEvent::State`] that it
/// describes, so a task that has seen it can rely on the engine seeing that state first.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WeightsCheck {
    /// The [`ServerState::confirmed_at`] of the last state in the event channel.
    pub(crate) confirmed_at: Option<Instant>,
    pub(crate) next_token: NextToken,
}

/// Which weights the server's next token comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum NextToken {
    /// Those of the last state, unless the engine learns otherwise in time.
    #[default]
    FromKnownWeights,
    /// The server was not serving, and its API shows new weights only after the fact. It may resume
    /// and send tokens before a poll finds them, so a token must wait for a new health check.
    FromAnyWeights,
}

/// The phase that this node last asked of the server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum PhaseRequest {
    #[default]
    Wake,
    /// The server has gone to sleep, and may stay so beyond the pause timeout.
    Sleep,
}

/// Requests steps of the engine.
#[derive(Default)]
pub(crate) struct EngineNotifier {
    pub(crate) waker: OnceLock<Waker>,
    wakeup_requested: Notify,
    /// The batched events of the current interval.
    num_batched: AtomicUsize,
}

impl EngineNotifier {
    fn wake(&self) {
        self.waker.get().inspect(|wake| wake());
    }

    /// Wakes the engine for batched events, at most once per [`BATCH_INTERVAL`]. The first event
    /// after an idle period wakes the engine immediately.
    pub(crate) async fn run_wakeup_throttle(self: Arc<Self>) {
        loop {
            self.wakeup_requested.notified().await;
            self.wake();
            self.num_batched.store(0, Ordering::Relaxed);
            for _ in 0..MAX_HELD_INTERVALS {
                tokio::time::sleep(BATCH_INTERVAL).await;
                if self.num_batched.swap(0, Ordering::Relaxed) < BURST_TOKENS {
                    break;
                }
            }
        }
    }
}

#[derive(Clone)]
pub(crate) struct EventSender {
    pub(crate) events: mpsc::Sender<IoEvent>,
    pub(crate) notifier: Arc<EngineNotifier>,
}

impl EventSender {
    /// Sends an event and wakes the engine. Waits while the channel is full.
    pub(crate) async fn send(&self, event: IoEvent) {
        if self.events.send(event).await.is_ok() {
            self.notifier.wake();
        }
    }

    /// Like [`Self::send`], but may delay the wakeup by up to [`MAX_HELD_INTERVALS`] batch intervals.
    pub(crate) async fn send_batched(&self, event: IoEvent) {
        if self.events.send(event).await.is_ok() {
            self.notifier.num_batched.fetch_add(1, Ordering::Relaxed);
            self.notifier.wakeup_requested.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn wakeups_for_batched_events_are_throttled_but_not_lost() {
        let (events, mut received) = mpsc::channel(16);
        let sender = EventSender {
            events,
            notifier: Arc::default(),
        };
        let woken = Arc::new(Notify::new());
        let signal = woken.clone();
        let waker: Waker = Arc::new(move || signal.notify_one());
        sender.notifier.waker.get_or_init(|| waker);
        let mut tasks = JoinSet::new();
        tasks.spawn(sender.notifier.clone().run_wakeup_throttle());

        let start = Instant::now();
        // The later bursts arrive within the batch interval of the previous one.
        for _ in 0..3 {
            for _ in 0..10 {
                let event = IoEvent::Load(ServerLoad::default());
                sender.send_batched(event).await;
                assert!(!std::pin::pin!(woken.notified()).enable());
            }
            let wakeup = tokio::time::timeout(Duration::from_secs(30), woken.notified());
            wakeup.await.expect("the engine should be woken");
            assert_eq!(std::iter::from_fn(|| received.try_recv().ok()).count(), 10);
        }
        assert!(start.elapsed() >= 2 * BATCH_INTERVAL);
    }

    #[tokio::test(start_paused = true)]
    async fn large_step_is_held_back_for_a_bounded_time() {
        let (events, _received) = mpsc::channel(4_096);
        let sender = EventSender {
            events,
            notifier: Arc::default(),
        };
        let num_wakeups = Arc::new(AtomicUsize::new(0));
        let count = num_wakeups.clone();
        let waker: Waker = Arc::new(move || _ = count.fetch_add(1, Ordering::Relaxed));
        sender.notifier.waker.get_or_init(|| waker);
        let mut tasks = JoinSet::new();
        tasks.spawn(sender.notifier.clone().run_wakeup_throttle());

        let num_holds = 10;
        for _ in 0..num_holds * MAX_HELD_INTERVALS {
            tokio::time::sleep(BATCH_INTERVAL).await;
            for _ in 0..BURST_TOKENS {
                let event = IoEvent::Load(ServerLoad::default());
                sender.send_batched(event).await;
            }
        }

        let num_wakeups = num_wakeups.load(Ordering::Relaxed) as u32;
        assert!(
            (num_holds..=num_holds + 1).contains(&num_wakeups),
            "{num_wakeups}"
        );
    }
}
