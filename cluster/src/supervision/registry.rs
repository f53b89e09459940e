//! Registry of a node's actors, for `starling actors` and panic injection.
//!
//! Supervisors add and remove entries along with their children.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use ractor::{Actor, ActorCell, ActorProcessingErr, ActorRef};
use serde::{Deserialize, Serialize};

/// Lifecycle state of an actor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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
    const ALL: [Self; 5] = [
        Self::Starting,
        Self::Running,
        Self::Restarting,
        Self::Stopping,
        Self::Stopped,
    ];

    /// Returns the lowercase display name.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Restarting => "restarting",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
        }
    }
}

/// Per-actor statistics that persist across restarts.
#[derive(Debug, Default)]
pub struct ActorStats {
    path: OnceLock<Arc<str>>,
    owner: OnceLock<Arc<str>>,
    depth: AtomicI64,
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

    /// Returns the number of queued messages that were sent through the actor's handle.
    pub fn mailbox_depth(&self) -> u64 {
        u64::try_from(self.depth.load(Ordering::Relaxed)).unwrap_or(0)
    }

    /// Returns the restart count.
    pub fn restarts(&self) -> u64 {
        self.restarts.load(Ordering::Relaxed)
    }

    /// Returns the lifecycle state.
    pub fn state(&self) -> ActorState {
        ActorState::ALL
            .get(usize::from(self.state.load(Ordering::Relaxed)))
            .copied()
            .unwrap_or(ActorState::Stopped)
    }

    /// Returns the time since the last start.
    pub fn uptime(&self) -> Duration {
        lock(&self.started).map_or(Duration::ZERO, |started| started.elapsed())
    }

    pub(crate) fn set_path(&self, path: &str) {
        // Keep the first path if a handle is mistakenly used for two children.
        self.path.get_or_init(|| Arc::from(path));
    }

    /// Records the owner whose termination also stops this actor.
    pub fn set_owner(&self, owner: &str) {
        self.owner.get_or_init(|| Arc::from(owner));
    }

    pub(crate) fn record_enqueue(&self) {
        self.depth.fetch_add(1, Ordering::Relaxed);
    }

    /// Saturates at zero because messages that an actor sends to itself are not counted on enqueue.
    pub(crate) fn record_dequeue(&self) {
        let decrement = |depth: i64| (depth > 0).then_some(depth - 1);
        self.depth
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, decrement)
            .ok();
    }

    /// Resets per-instance statistics. A new instance starts with an empty mailbox.
    pub(crate) fn record_start(&self) {
        self.depth.store(0, Ordering::Relaxed);
        self.panic_next.store(false, Ordering::Relaxed);
        *lock(&self.started) = Some(Instant::now());
    }

    pub(crate) fn record_restart(&self) {
        self.restarts.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn set_state(&self, state: ActorState) {
        self.state.store(state as u8, Ordering::Relaxed);
    }

    /// Fires a pending injected panic. Runs inside the actor before each handler.
    pub(crate) fn panic_if_injected(&self) {
        assert!(
            !self.panic_next.swap(false, Ordering::Relaxed),
            "panic injected into {}",
            self.path()
        );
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
    #[serde(default)]
    pub owner: Option<String>,
}

struct Entry {
    kind: &'static str,
    stats: Arc<ActorStats>,
    cell: Option<ActorCell>,
}

/// All actors of this node. Cheap to clone.
#[derive(Clone, Default)]
pub struct ActorRegistry {
    entries: Arc<Mutex<BTreeMap<String, Entry>>>,
}

impl std::fmt::Debug for ActorRegistry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ActorRegistry")
    }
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
        self.lock().iter().map(row).collect()
    }

    /// Makes the actor at `path` panic before it handles its next message. Returns `false` if the
    /// actor is not running.
    pub async fn inject_panic(&self, path: &str) -> bool {
        let target = self
            .lock()
            .get(path)
            .and_then(|entry| Some((entry.stats.clone(), entry.cell.clone()?)));
        let Some((stats, cell)) = target else {
            return false;
        };
        stats.panic_next.store(true, Ordering::Relaxed);
        // Spawning a child wakes the target with a supervision event, regardless of its message
        // type.
        match WakeupActor::spawn_linked(None, WakeupActor, (), cell).await {
            Ok((wakeup, _join_handle)) => {
                wakeup.stop(None);
                true
            }
            Err(_) => false,
        }
    }

    pub(crate) fn insert(
        &self,
        path: &str,
        kind: &'static str,
        stats: Arc<ActorStats>,
        cell: Option<ActorCell>,
    ) {
        self.lock()
            .insert(path.to_owned(), Entry { kind, stats, cell });
    }

    pub(crate) fn remove(&self, path: &str) {
        self.lock().remove(path);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        lock(&self.entries)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Short-lived child that triggers a supervision event in its parent.
struct WakeupActor;

struct WakeupMsg;

impl ractor::Message for WakeupMsg {}

impl Actor for WakeupActor {
    type Msg = WakeupMsg;
    type State = ();
    type Arguments = ();

    async fn pre_start(
        &self,
        _myself: ActorRef<WakeupMsg>,
        (): (),
    ) -> Result<(), ActorProcessingErr> {
        Ok(())
    }
}
