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

use starling_cluster::supervision::Tasks;
use starling_ids::BlockHash;
use starling_ids::TokenId;
use starling_kv::offload::TierStats;
use starling_protocol::load::LoadReport;
use starling_protocol::model::EngineLimits;
use tokio::sync::oneshot;
use tokio::sync::watch;

use super::blocks::Returns;
use super::command::Command;
use super::command::Room;
use super::command::RoomAsk;
use super::migration::Arrivals;
use super::migration::Lives;
use super::request::RequestKey;
use super::watchdog::Watchdog;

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
    pub(crate) returns: Arc<Returns>,
    /// Requests that are migrating to this engine.
    pub(crate) arrivals: Arc<Arrivals>,
    /// Runs the streams; owned by the actor.
    pub(crate) tasks: Tasks,
    pub(crate) next_key: AtomicU64,
    /// The requests that may leave.
    pub(crate) lives: Arc<Lives>,
}

impl Port {
    /// Pins the cached prefix of `hashes` and reserves blocks for the remainder plus `extra`.
    ///
    /// Returns `None` if the pool has too few free blocks, and an error if the engine is overloaded or has stopped.
    pub(crate) async fn reserve_blocks(
        &self,
        hashes: Vec<BlockHash>,
        tokens: Arc<[TokenId]>,
        extra: usize,
    ) -> Result<Option<Room>, oneshot::error::RecvError> {
        let (reply, response) = oneshot::channel();
        // A rejected command drops `reply`, which fails the receiver.
        self.commands.try_send(Command::Room(Box::new(RoomAsk { hashes, tokens, extra, reply }))).ok();
        response.await
    }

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
