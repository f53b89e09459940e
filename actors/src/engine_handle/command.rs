//! Commands that the engine thread applies between steps.

use std::sync::Arc;

use bytes::Bytes;
use starling_ids::BlockHash;
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_protocol::worker_events::BucketAsk;
use starling_protocol::worker_events::Subscribe;
use tokio::sync::mpsc;
use tokio::sync::oneshot;

use super::blocks::Blocks;
use super::migration::Leaving;
use super::migration::TakenOver;
use super::request::RequestKey;
use super::request::Submission;

/// Commands that wait for the engine thread; it takes all of them between two steps.
pub(crate) const COMMANDS_MAX: usize = 1_024;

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

/// One subscriber of one worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SubscriberId(pub(crate) u64);

/// A chain whose blocks are lent as they become ready.
#[derive(Debug)]
pub(crate) struct Watch {
    /// Of the full blocks of `tokens` that are wanted.
    pub(crate) hashes: Vec<BlockHash>,
    pub(crate) tokens: Arc<[TokenId]>,
    /// The request that computes them; without one only what is here is lent.
    pub(crate) work: Option<RequestKey>,
    /// Holds a message for each block.
    pub(crate) lent: mpsc::Sender<Lent>,
    /// Blocks lent so far.
    pub(crate) count: usize,
}

/// The next blocks of a chain.
#[derive(Debug)]
pub(crate) struct Lent {
    pub(crate) pins: Blocks,
    /// No more will come.
    pub(crate) sealed: bool,
}

/// A chain of which a part is to come from elsewhere.
#[derive(Debug)]
pub(crate) struct RoomAsk {
    pub(crate) hashes: Vec<BlockHash>,
    pub(crate) tokens: Arc<[TokenId]>,
    /// Room beside that of the chain.
    pub(crate) extra: usize,
    pub(crate) reply: oneshot::Sender<Option<Room>>,
}

/// What is here of it, pinned, and room for the rest.
#[derive(Debug)]
pub(crate) struct Room {
    pub(crate) here: Blocks,
    pub(crate) room: Blocks,
}

/// Blocks that came from elsewhere, and what to do then.
#[derive(Debug)]
pub(crate) struct Arrived {
    /// Those before them.
    pub(crate) here: Option<Blocks>,
    /// Place of the first one in the chain of `tokens`.
    pub(crate) first: usize,
    pub(crate) ready: Option<Blocks>,
    pub(crate) seed: HashSeed,
    pub(crate) tokens: Arc<[TokenId]>,
    pub(crate) then: Option<Box<Submission>>,
}
