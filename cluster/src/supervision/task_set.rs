//! Bounded task sets tied to an actor's lifetime.
//!
//! The actor keeps a [`TaskOwner`] in its state, so any exit aborts the tasks. Other components
//! spawn into the set through a [`TaskSpawner`].

use std::sync::Arc;

use futures::FutureExt;
use parking_lot::Mutex;
use ractor::ActorCell;
use tokio::task::JoinSet;

use super::FailureSignal;

/// The owner of a set of tasks. Dropping it aborts them all and closes the set.
#[derive(Debug)]
pub struct TaskOwner {
    tasks: TaskSpawner,
}

/// Spawns tasks into a set owned by a [`TaskOwner`].
#[derive(Debug, Clone)]
pub struct TaskSpawner {
    set: Arc<Mutex<Option<JoinSet<()>>>>,
    max_tasks: usize,
    signal: FailureSignal,
}

impl TaskOwner {
    /// Creates a set of at most `max_tasks` running tasks. A panic in any of them fails `actor`.
    pub fn new(max_tasks: usize, actor: &ActorCell) -> Self {
        Self::open(&TaskSpawner {
            signal: FailureSignal::new(actor),
            ..TaskSpawner::closed(max_tasks)
        })
    }

    /// Creates a set of at most `max_tasks` independent tasks. A panic is logged and ends only the
    /// task that panicked.
    pub fn isolated(max_tasks: usize) -> Self {
        Self::open(&TaskSpawner::closed(max_tasks))
    }

    /// Returns a spawner for this set.
    pub fn spawner(&self) -> TaskSpawner {
        self.tasks.clone()
    }

    /// Takes ownership of the set that `tasks` spawns into and lets it accept tasks. Aborts any
    /// tasks of a previous owner.
    pub fn open(tasks: &TaskSpawner) -> Self {
        let previous = tasks.set.lock().replace(JoinSet::new());
        drop(previous);
        Self {
            tasks: tasks.clone(),
        }
    }
}

impl Drop for TaskOwner {
    fn drop(&mut self) {
        let set = self.tasks.set.lock().take();
        // Drop the tasks outside the lock: a task may hold a handle to this set and lock it while
        // being dropped.
        drop(set);
    }
}

impl TaskSpawner {
    /// Creates an [isolated](TaskOwner::isolated) set that rejects tasks until [`TaskOwner::open`]
    /// is called.
    pub fn closed(max_tasks: usize) -> Self {
        Self {
            set: Arc::new(Mutex::new(None)),
            max_tasks,
            signal: FailureSignal::detached(),
        }
    }

    /// Spawns a task. Drops it and returns `false` if the set is full or closed.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> bool {
        let mut guard = self.set.lock();
        let Some(set) = guard.as_mut() else {
            return false;
        };
        if reap(set) >= self.max_tasks {
            return false;
        }
        // Tokio's task code is monomorphized per future type, so boxing keeps the binary small.
        set.spawn(self.signal.monitor(task.boxed()));
        true
    }

    /// Returns the number of running tasks.
    pub fn len(&self) -> usize {
        self.set.lock().as_mut().map_or(0, reap)
    }

    /// Returns whether a spawn would be rejected.
    pub fn is_full(&self) -> bool {
        self.set
            .lock()
            .as_mut()
            .is_none_or(|set| reap(set) >= self.max_tasks)
    }

    /// Returns whether no tasks are running.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Removes finished tasks and returns the number still running.
fn reap(set: &mut JoinSet<()>) -> usize {
    while set.try_join_next().is_some() {}
    set.len()
}
