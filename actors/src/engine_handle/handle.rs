//! State shared between a worker's tasks and its engine thread: commands, cancellations, returned blocks, watchdog, load.
//!
//! The command channel is bounded; a cancel never needs room in it, since it is a mark beside the channel and
//! a live request is marked at most once. Built by the worker actor for each of its lives.

use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::OnceLock;
use std::sync::PoisonError;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::sync::mpsc::SyncSender;

use bytes::Bytes;
use starling_cluster::supervision::Tasks;
use starling_cluster::transport::stream::Fault;
use starling_engine::SubmitError;
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_kv::offload::TierStats;
use starling_protocol::model::EngineLimits;
use starling_protocol::sampling::SamplingParams;
use starling_protocol::sampling::StopParams;
use starling_protocol::structured_output::Guide;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::sync::watch;

use super::blocks::Arrived;
use super::blocks::RoomAsk;
use super::blocks::Watch;
use crate::worker::migration::outbound::Leaving;
use crate::worker::migration::outbound::Lives;
use crate::worker::migration::outbound::TakenOver;
use crate::worker::request_table::RequestKey;
use crate::worker::kv_event_publisher::SubscriberId;
use super::watchdog::Watchdog;
use crate::transfer::KvFace;
use starling_protocol::generate::GenerateFrame;
use starling_protocol::load::LoadReport;
use starling_protocol::worker_events::BucketAsk;
use starling_protocol::worker_events::Subscribe;

/// Commands that wait for the engine thread; it takes all of them between two steps.
pub(crate) const COMMANDS_MAX: usize = 1_024;

/// What the engine thread hands to a request's stream.
#[derive(Debug)]
pub(crate) enum Delivery {
    /// News of one answer.
    Frame(GenerateFrame),
    /// Every answer has ended.
    End,
    /// The engine failed on the request.
    Fail(Fault),
    /// It goes on at another worker; nothing more comes from here.
    Moved,
    /// It came from another worker; its next token is the so-manieth.
    From(u32),
}

/// One request on its way into the engine.
#[derive(Debug)]
pub(crate) struct Submission {
    pub(crate) key: RequestKey,
    pub(crate) hash_seed: HashSeed,
    /// One for each answer that is wanted here.
    pub(crate) answers: Vec<AnswerStart>,
    pub(crate) sampling: SamplingParams,
    pub(crate) stop: StopParams,
    pub(crate) logprobs: Option<u8>,
    pub(crate) guide: Option<Guide>,
    pub(crate) priority: i32,
    /// Holds every frame that the request's budget allows, so the engine thread never waits for it.
    pub(crate) outbox: mpsc::Sender<Delivery>,
    /// Its number among the requests taken, or why it was not.
    pub(crate) verdict: oneshot::Sender<Result<u64, SubmitError>>,
}

/// Where one answer begins.
#[derive(Debug)]
pub(crate) struct AnswerStart {
    /// Its number in the request.
    pub(crate) choice: u32,
    /// The prompt, and what the answer has said elsewhere.
    pub(crate) tokens: Arc<[TokenId]>,
    /// How many of them it has said.
    pub(crate) answered: u32,
}

/// A subscriber and its queue.
pub(crate) type Subscribed = (SubscriberId, mpsc::Receiver<Bytes>);

/// What the engine thread is told.
#[derive(Debug)]
pub(crate) enum Command {
    /// Queue a request.
    Submit(Box<Submission>),
    /// Send events from now on, after an inventory.
    Subscribe(Subscribe, oneshot::Sender<Option<Subscribed>>),
    /// Tell a subscriber what is in some buckets of a cache.
    Buckets(SubscriberId, BucketAsk),
    /// Lend blocks of a chain, those that are here and those that become ready.
    Lend(Box<Watch>),
    /// Pin what is here of a chain, and reserve room for the rest.
    Room(Box<RoomAsk>),
    /// Take blocks that came from elsewhere, then go on.
    Arrived(Box<Arrived>),
    /// Lend the blocks of a live request until it is handed over.
    Leave(Box<Leaving>),
    /// Go on with a request that was handed over elsewhere.
    TakeOver(Box<TakenOver>),
    /// Look at the cancels, at the returned blocks and at the stop flag.
    Wake,
}

/// The face of a living worker.
#[derive(Debug)]
pub(crate) struct Port {
    pub(crate) commands: SyncSender<Command>,
    pub(crate) cancels: Arc<Cancels>,
    pub(crate) load: watch::Receiver<LoadReport>,
    /// The tiers below its device, as of its last step; `None` without any.
    pub(crate) tiers: watch::Receiver<Option<TierStats>>,
    pub(crate) watchdog: Arc<Watchdog>,
    /// Set when the engine is built.
    pub(crate) limits: Arc<OnceLock<EngineLimits>>,
    /// Set when the engine is built and transports can reach its memory.
    pub(crate) kv: Arc<OnceLock<Arc<KvFace>>>,
    /// Runs the streams; owned by the actor.
    pub(crate) tasks: Tasks,
    pub(crate) next_key: AtomicU64,
    /// The requests that may leave.
    pub(crate) lives: Arc<Lives>,
}

impl Port {
    /// A key no other request of this life has.
    pub(crate) fn key(&self) -> RequestKey {
        RequestKey(self.next_key.fetch_add(1, Ordering::Relaxed))
    }
}

/// Requests that nobody waits for any more.
#[derive(Debug, Default)]
pub(crate) struct Cancels {
    marked: Mutex<Vec<RequestKey>>,
    any: AtomicBool,
}

impl Cancels {
    fn mark(&self, key: RequestKey) {
        self.lock().push(key);
        self.any.store(true, Ordering::Release);
    }

    /// All marks since the last call. Cheap when there are none.
    pub(crate) fn take(&self) -> Vec<RequestKey> {
        if self.any.swap(false, Ordering::Acquire) { std::mem::take(&mut *self.lock()) } else { Vec::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<RequestKey>> {
        self.marked.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Cancels a request when dropped, unless it ended.
#[derive(Debug)]
pub(crate) struct CancelGuard {
    pub(crate) port: Arc<Port>,
    pub(crate) key: RequestKey,
    pub(crate) ended: bool,
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        if !self.ended {
            self.port.cancels.mark(self.key);
            // A full channel wakes the thread as well; a closed one has nothing left to cancel.
            self.port.commands.try_send(Command::Wake).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_taken_once() {
        let cancels = Cancels::default();
        assert!(cancels.take().is_empty());
        cancels.mark(RequestKey(3));
        cancels.mark(RequestKey(4));
        assert_eq!(cancels.take(), [RequestKey(3), RequestKey(4)]);
        assert!(cancels.take().is_empty());
    }
}
