//! Registry of a node's actors, for `starling actors` and panic injection.
//!
//! Supervisors add and remove entries along with their children.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ractor::{Actor, ActorCell};
use serde::{Deserialize, Serialize};
use strum::{FromRepr, IntoStaticStr};

use super::PassiveActor;

/// Lifecycle state of an actor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, FromRepr, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
#[repr(u8)]
pub enum ActorState {
    /// Initializing for the first time.
    Starting,
    /// Processing messages.
    Running,
    /// Terminated and waiting for the restart backoff.
    Restarting,
    /// Shutting down.
    Stopping,
    /// Terminated permanently.
    Stopped,
}

impl ActorState {
    /// Returns the lowercase display name.
    pub fn label(self) -> &'static str {
        self.into()
    }
}

/// Per-actor statistics that persist across restarts.
#[derive(derive_more::Debug, Default)]
pub struct ActorStats {
    path: OnceLock<Arc<str>>,
    owner: OnceLock<Arc<str>>,
    depth: AtomicI64,
    #[debug(skip)]
    external_mailbox: OnceLock<Box<dyn Fn() -> usize + Send + Sync>>,
    restarts: AtomicU64,
    state: AtomicU8,
    started: Mutex<Option<Instant>>,
    panic_next: AtomicBool,
}

impl ActorStats {
    /// Returns the path in the supervision tree, such as `links/gpu-1`. Empty until the actor is
    /// added to a supervisor.
    pub fn path(&self) -> Arc<str> {
        self.path.get().cloned().unwrap_or_else(|| Arc::from(""))
    }

    /// Returns the number of queued messages that were sent through the actor's handle, or that
    /// are in its [external mailbox](Self::set_external_mailbox).
    pub fn mailbox_depth(&self) -> u64 {
        match self.external_mailbox.get() {
            Some(num_queued) => num_queued() as u64,
            None => u64::try_from(self.depth.load(Ordering::Relaxed)).unwrap_or(0),
        }
    }

    /// Takes the mailbox depth from `num_queued`, for an actor whose requests do not pass through
    /// ractor's mailbox.
    pub fn set_external_mailbox(&self, num_queued: impl Fn() -> usize + Send + Sync + 'static) {
        self.external_mailbox.set(Box::new(num_queued)).ok();
    }

    /// Returns the restart count.
    pub fn restarts(&self) -> u64 {
        self.restarts.load(Ordering::Relaxed)
    }

    /// Returns the lifecycle state.
    pub fn state(&self) -> ActorState {
        ActorState::from_repr(self.state.load(Ordering::Relaxed)).unwrap_or(ActorState::Stopped)
    }

    /// Returns the time since the last start.
    pub fn uptime(&self) -> Duration {
        self.started
            .lock()
            .map_or(Duration::ZERO, |started| started.elapsed())
    }

    pub(crate) fn set_path(&self, path: &str) {
        // Keep the first path if a handle is mistakenly used for two children.
        self.path.get_or_init(|| Arc::from(path));
    }

    /// Records, for display, the node or actor whose termination also stops this actor.
    pub fn set_owner(&self, owner: &str) {
        self.owner.get_or_init(|| Arc::from(owner));
    }

    pub(crate) fn record_enqueue(&self) {
        self.depth.fetch_add(1, Ordering::Relaxed);
    }

    /// Decrements the mailbox depth. Saturates at zero because messages that an actor sends to
    /// itself are not counted on enqueue.
    pub(crate) fn record_dequeue(&self) {
        let decrement = |depth: i64| (depth > 0).then_some(depth - 1);
        self.depth
            .try_update(Ordering::Relaxed, Ordering::Relaxed, decrement)
            .ok();
    }

    /// Resets per-instance statistics. A new instance starts with an empty mailbox.
    pub(crate) fn record_start(&self) {
        self.depth.store(0, Ordering::Relaxed);
        self.panic_next.store(false, Ordering::Relaxed);
        *self.started.lock() = Some(Instant::now());
    }

    pub(crate) fn record_restart(&self) {
        self.restarts.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn set_state(&self, state: ActorState) {
        self.state.store(state as u8, Ordering::Relaxed);
    }

    /// Fires a pending injected panic. Runs inside the actor before each handler.
    pub(crate) fn panic_if_injected(&self) {
        if self.panic_next.swap(false, Ordering::Relaxed) {
            // Skips the panic hook, whose backtrace can keep the actor alive for seconds.
            std::panic::resume_unwind(Box::new(format!("panic injected into {}", self.path())));
        }
    }
}

/// Snapshot of one actor's status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActorInfo {
    /// Path in the supervision tree.
    pub path: String,
    /// Actor type, such as `link`, `worker` or `supervisor`.
    pub kind: String,
    /// Lifecycle state.
    pub state: ActorState,
    /// Restarts since the node started.
    pub restarts: u64,
    /// Number of queued messages.
    pub mailbox_depth: u64,
    /// Time since the last start.
    pub uptime: Duration,
    /// For a remotely spawned actor, the node or actor whose termination also stops it.
    pub owner: Option<String>,
}

struct Entry {
    kind: &'static str,
    stats: Arc<ActorStats>,
    cell: ActorCell,
}

/// All actors of this node. Cheap to clone.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("ActorRegistry")]
pub struct ActorRegistry {
    entries: Arc<Mutex<BTreeMap<String, Entry>>>,
}

impl ActorRegistry {
    /// All actors, sorted by path.
    pub fn snapshot(&self) -> Vec<ActorInfo> {
        let row = |(path, entry): (&String, &Entry)| ActorInfo {
            path: path.clone(),
            kind: entry.kind.to_owned(),
            state: entry.stats.state(),
            restarts: entry.stats.restarts(),
            mailbox_depth: entry.stats.mailbox_depth(),
            uptime: entry.stats.uptime(),
            owner: entry.stats.owner.get().map(ToString::to_string),
        };
        self.entries.lock().iter().map(row).collect()
    }

    /// Makes the actor at `path` panic before it handles its next message. Returns `false` if the
    /// actor is not running.
    pub async fn inject_panic(&self, path: &str) -> bool {
        let target = self
            .entries
            .lock()
            .get(path)
            .map(|entry| (entry.stats.clone(), entry.cell.clone()));
        let Some((stats, cell)) = target else {
            return false;
        };
        stats.panic_next.store(true, Ordering::Relaxed);
        // An idle actor must be woken to panic, but its message type is unknown here. Spawning a
        // short-lived child sends it a supervision event instead.
        let spawned = Actor::spawn_linked(None, PassiveActor(|_: &ActorCell| ()), (), cell).await;

        // A busy actor may panic before the child is linked to it.
        spawned.map(|(wakeup, _)| wakeup.stop(None)).is_ok()
            || !stats.panic_next.load(Ordering::Relaxed)
    }

    pub(super) fn find(&self, path: &str) -> Option<ActorCell> {
        Some(self.entries.lock().get(path)?.cell.clone())
    }

    pub(crate) fn insert(
        &self,
        path: &str,
        kind: &'static str,
        stats: Arc<ActorStats>,
        cell: ActorCell,
    ) {
        self.entries
            .lock()
            .insert(path.to_owned(), Entry { kind, stats, cell });
    }

    pub(crate) fn remove(&self, path: &str) {
        self.entries.lock().remove(path);
    }
}
