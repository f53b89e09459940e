//! Propagates panics that happen outside an actor's message handlers to that actor.
//!
//! [`FailureSignal`] kills the actor, which interrupts a running handler and skips `post_stop`. The
//! supervisor then applies its restart policy.

use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use ractor::ActorCell;

use super::child::panic_message;

/// Kills an actor when a monitored task panics. Once the actor has restarted, older signals no
/// longer affect it.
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
