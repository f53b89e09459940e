//! Migration state exchanged with the engine thread.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use std::time::Instant;

use starling_ids::AttemptId;
use starling_ids::RequestId;
use starling_ids::TokenId;
use tokio::sync::mpsc;

use super::blocks::Blocks;
use super::request::RequestKey;
use super::request::Submission;

/// The live requests of one life of a worker by what others call them.
#[derive(Debug, Default)]
pub(crate) struct Lives(Mutex<HashMap<(RequestId, AttemptId), RequestKey>>);

impl Lives {
    fn lock(&self) -> MutexGuard<'_, HashMap<(RequestId, AttemptId), RequestKey>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Enters one until the entry is dropped.
    pub(crate) fn enter(self: &Arc<Self>, request: RequestId, attempt: AttemptId, key: RequestKey) -> LiveEntry {
        let name = (request, attempt);
        self.lock().insert(name, key);
        LiveEntry { lives: self.clone(), name, key }
    }

    /// Which one is meant.
    pub(crate) fn find(&self, request: RequestId, attempt: AttemptId) -> Option<RequestKey> {
        self.lock().get(&(request, attempt)).copied()
    }
}

/// Strikes a request out when dropped.
#[derive(Debug)]
pub(crate) struct LiveEntry {
    lives: Arc<Lives>,
    name: (RequestId, AttemptId),
    key: RequestKey,
}

impl Drop for LiveEntry {
    fn drop(&mut self) {
        let mut lives = self.lives.lock();
        if lives.get(&self.name) == Some(&self.key) {
            lives.remove(&self.name);
        }
    }
}

/// A request whose blocks are lent until it is handed over.
#[derive(Debug)]
pub(crate) struct Leaving {
    pub(crate) key: RequestKey,
    /// Which answer of it.
    pub(crate) choice: u32,
    /// Leading blocks that the taker has: its own first, then those lent.
    pub(crate) count: usize,
    /// Blocks that the taker has room for; a request that would outgrow it is handed over first.
    pub(crate) room: usize,
    /// The taker has what was lent first: hand over at the next chance. `None` for one that was begun here for its taker: it
    /// is handed over with its first token.
    pub(crate) cut: Option<Arc<AtomicBool>>,
    /// Holds a message for each block, and two.
    pub(crate) lent: mpsc::Sender<LentLive>,
    /// What was full at the beginning is lent.
    pub(crate) begun: bool,
}

/// News of a request that leaves.
#[derive(Debug)]
pub(crate) enum LentLive {
    /// Its next full blocks; with `first`, all that were full when this began.
    Full { pins: Blocks, first: bool },
    /// The rest of its blocks; it has ended here.
    Last {
        pins: Blocks,
        tokens: Vec<TokenId>,
        computed: usize,
        /// When its last step here ended.
        left: Instant,
    },
    /// This answer ended here by itself, while others of its request go on.
    Over,
}

/// The blocks of one answer that comes.
#[derive(Debug)]
pub(crate) struct Luggage {
    /// Its first blocks, which were here.
    pub(crate) here: Blocks,
    /// Those that came.
    pub(crate) ready: Option<Blocks>,
    /// So many of its tokens lie in them.
    pub(crate) computed: usize,
}

/// A request that comes from another worker.
#[derive(Debug)]
pub(crate) struct TakenOver {
    pub(crate) submission: Submission,
    /// What each of its answers brings, in their order.
    pub(crate) luggage: Vec<Luggage>,
    /// When it ended there, by this clock, at the earliest; not told of one that was only begun there.
    pub(crate) paused: Option<Instant>,
    /// It is expected until these are dropped.
    pub(crate) coming: Vec<Coming>,
}

/// Running requests on their way to this worker.
#[derive(Debug, Default)]
pub(crate) struct Arrivals(Mutex<Expected>);

#[derive(Debug, Default)]
struct Expected {
    /// Told to leave their worker, and not here yet.
    coming: usize,
    /// Since when one of them runs nowhere.
    since: Option<Instant>,
}

impl Arrivals {
    fn lock(&self) -> MutexGuard<'_, Expected> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Until when the next step waits for them, if any runs nowhere.
    pub(crate) fn until(&self, patience: Duration) -> Option<Instant> {
        let mut expected = self.lock();
        if expected.coming == 0 {
            expected.since = None;
        }
        expected.since.map(|since| since + patience)
    }

    /// The step waits no longer, until another one has left its worker.
    pub(crate) fn lapse(&self) {
        self.lock().since = None;
    }
}

/// One of them, from the word that it shall leave until it is here or given up.
#[derive(Debug)]
pub(crate) struct Coming(Arc<Arrivals>);

impl Coming {
    pub(crate) fn new(arrivals: &Arc<Arrivals>) -> Self {
        arrivals.lock().coming += 1;
        Self(arrivals.clone())
    }

    /// It has left its worker.
    pub(crate) fn left(&self) {
        self.0.lock().since.get_or_insert_with(Instant::now);
    }
}

impl Drop for Coming {
    fn drop(&mut self) {
        let mut expected = self.0.lock();
        expected.coming = expected.coming.saturating_sub(1);
    }
}
