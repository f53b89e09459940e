//! Propagates panics that happen outside an actor's message handlers to that actor.
//!
//! [`FailureSignal`] covers tasks and [`StateLock`] covers state shared with tasks the actor does
//! not own. Both kill the actor, which interrupts a running handler and skips `post_stop`. The
//! supervisor then applies its restart policy.

use std::ops::{Deref, DerefMut};
use std::panic::AssertUnwindSafe;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

use futures::FutureExt;
use ractor::ActorCell;

use super::child::panic_message;

/// Fails one instance of an actor. A signal that outlives a restart does not affect the new
/// instance.
#[derive(Debug, Clone)]
pub struct FailureSignal(Option<ActorCell>);

impl FailureSignal {
    /// Creates a signal that fails `actor`.
    pub fn new(actor: &ActorCell) -> Self {
        Self(Some(actor.clone()))
    }

    /// Creates a signal that only logs.
    pub(super) fn detached() -> Self {
        Self(None)
    }

    /// Wraps `task` so that a panic in the task fails the actor.
    pub fn monitor<F: Future<Output = ()>>(&self, task: F) -> impl Future<Output = ()> + use<F> {
        let signal = self.clone();
        AssertUnwindSafe(task).catch_unwind().map(move |result| {
            if let Err(panic) = result {
                signal.fail(&panic_message(panic.as_ref()));
            }
        })
    }

    fn fail(&self, reason: &str) {
        match &self.0 {
            Some(actor) => {
                tracing::error!(reason, "task failed; killing the owning actor");
                actor.kill();
            }
            None => tracing::error!(reason, "isolated task failed"),
        }
    }
}

/// A mutex over actor state. A panic while the lock is held, on any task or thread, fails the
/// actor.
#[derive(Debug)]
pub struct StateLock<T> {
    state: Mutex<T>,
    signal: FailureSignal,
}

impl<T> StateLock<T> {
    /// Wraps state that belongs to the actor behind `signal`.
    pub fn new(state: T, signal: FailureSignal) -> Self {
        Self {
            state: Mutex::new(state),
            signal,
        }
    }

    /// Locks the state. Returns `None` if the lock is poisoned, in which case the actor is already
    /// restarting.
    pub fn lock(&self) -> Option<StateGuard<'_, T>> {
        self.state.lock().ok().map(|state| self.guard(state))
    }

    /// Locks the state even if poisoned, for state that holds resources to release while the actor
    /// is torn down.
    pub fn lock_ignoring_poison(&self) -> StateGuard<'_, T> {
        self.guard(self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn guard<'a>(&'a self, state: MutexGuard<'a, T>) -> StateGuard<'a, T> {
        StateGuard {
            state,
            signal: &self.signal,
            was_panicking: thread::panicking(),
        }
    }
}

/// Exclusive access to the contents of a [`StateLock`].
#[derive(Debug)]
pub struct StateGuard<'a, T> {
    state: MutexGuard<'a, T>,
    signal: &'a FailureSignal,
    /// A destructor that takes the lock during an unrelated panic leaves the state consistent.
    was_panicking: bool,
}

impl<T> Deref for StateGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.state
    }
}

impl<T> DerefMut for StateGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.state
    }
}

impl<T> Drop for StateGuard<'_, T> {
    fn drop(&mut self) {
        if thread::panicking() && !self.was_panicking {
            self.signal.fail("a panic poisoned the state lock");
        }
    }
}
