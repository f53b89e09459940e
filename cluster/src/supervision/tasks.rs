//! Tasks that an actor owns: they end when its state is dropped, whatever killed it.
//!
//! [`TaskOwner`] lies in the actor's state; [`Tasks`] are the handles that others may start tasks through.
//! Never detached: a task is in exactly one set. Bounds: `max` living tasks, beyond which a start is refused.

use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;

use ractor::ActorCell;
use tokio::task::JoinSet;

use super::FailureSignal;

/// The owner of a set of tasks. Dropping it aborts them all and closes the set.
#[derive(Debug)]
pub struct TaskOwner {
    tasks: Tasks,
}

/// A handle to start tasks in a set that somebody else owns.
#[derive(Debug, Clone)]
pub struct Tasks {
    set: Arc<Mutex<Option<JoinSet<()>>>>,
    max: usize,
    signal: FailureSignal,
}

impl TaskOwner {
    /// Creates a set of at most `max` running tasks. A panic in any of them fails `actor`.
    #[must_use]
    pub fn new(max: usize, actor: &ActorCell) -> Self {
        Self::open(&Tasks { signal: FailureSignal::new(actor), ..Tasks::closed(max) })
    }

    /// Creates a set of at most `max` independent tasks. A panic is logged and ends only the task that panicked.
    #[must_use]
    pub fn isolated(max: usize) -> Self {
        Self::open(&Tasks::closed(max))
    }

    /// A handle to start tasks with.
    #[must_use]
    pub fn tasks(&self) -> Tasks {
        self.tasks.clone()
    }

    /// Opens the set behind `tasks`. What an earlier owner left there is aborted.
    #[must_use]
    pub fn open(tasks: &Tasks) -> Self {
        let earlier = tasks.lock().replace(JoinSet::new());
        drop(earlier);
        Self { tasks: tasks.clone() }
    }
}

impl Drop for TaskOwner {
    fn drop(&mut self) {
        let set = self.tasks.lock().take();
        // Dropped outside the lock: an aborted task may hold a handle to this very set.
        drop(set);
    }
}

impl Tasks {
    /// Creates an [isolated](TaskOwner::isolated) set that rejects tasks until [`TaskOwner::open`] is called.
    #[must_use]
    pub fn closed(max: usize) -> Self {
        Self { set: Arc::new(Mutex::new(None)), max, signal: FailureSignal::detached() }
    }

    /// Returns the signal that fails the owner of this set.
    #[must_use]
    pub fn failure_signal(&self) -> FailureSignal {
        self.signal.clone()
    }

    /// Starts a task; false (and the future is dropped) when the owner is gone or the set is full.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> bool {
        let mut guard = self.lock();
        let Some(set) = guard.as_mut() else { return false };
        if reap(set) >= self.max {
            return false;
        }
        set.spawn(self.signal.monitor(task));
        true
    }

    /// Returns the number of running tasks.
    #[must_use]
    pub fn len(&self) -> usize {
        self.lock().as_mut().map_or(0, reap)
    }

    /// Whether a start would be refused now.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.lock().as_mut().is_none_or(|set| reap(set) >= self.max)
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn lock(&self) -> MutexGuard<'_, Option<JoinSet<()>>> {
        self.set.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes finished tasks and returns the number still running.
fn reap(set: &mut JoinSet<()>) -> usize {
    while set.try_join_next().is_some() {}
    set.len()
}
