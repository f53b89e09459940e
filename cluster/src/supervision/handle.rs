//! Typed actor handle that survives restarts.
//!
//! Sends fail immediately with [`ActorUnavailable`] while the actor is down. Mailboxes are
//! unbounded, so senders must apply their own backpressure with credits or permits.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use ractor::{ActorCell, ActorRef, ActorStatus, Message, RpcReplyPort};
use thiserror::Error;

use super::ActorStats;
use crate::error::RpcError;

/// Error from sending to or calling an actor.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ActorUnavailable {
    /// The actor is restarting, stopped or not yet started.
    #[error("actor {0} is not running")]
    NotRunning(Arc<str>),
    /// The call timed out. The actor may still process the request.
    #[error("actor {path} did not respond within {timeout_ms} ms")]
    Timeout {
        /// Path in the supervision tree.
        path: Arc<str>,
        /// The timeout that expired.
        timeout_ms: u64,
    },
    /// The actor terminated or dropped the reply port.
    #[error("actor {0} dropped the request")]
    Dropped(Arc<str>),
}

impl From<ActorUnavailable> for RpcError {
    fn from(error: ActorUnavailable) -> Self {
        RpcError::unavailable(error.to_string())
    }
}

/// Cloneable actor address. It is pointed at the new instance each time the actor is started from
/// its [`super::ChildSpec`].
pub struct Handle<M> {
    inner: Arc<Inner<M>>,
}

struct Inner<M> {
    slot: ArcSwapOption<ActorRef<M>>,
    stats: Arc<ActorStats>,
}

impl<M> Clone for Handle<M> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
        }
    }
}

impl<M> std::fmt::Debug for Handle<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Handle({})", self.inner.stats.path())
    }
}

impl<M: Message> Default for Handle<M> {
    fn default() -> Self {
        Self::new()
    }
}

impl<M: Message> Handle<M> {
    /// Creates a handle that does not point at an actor yet.
    pub fn new() -> Self {
        Self {
            inner: Arc::new(Inner {
                slot: ArcSwapOption::empty(),
                stats: Arc::new(ActorStats::default()),
            }),
        }
    }

    /// Returns a handle that stays bound to `actor` instead of following restarts. It shares this
    /// handle's statistics.
    #[must_use]
    pub fn pinned_to(&self, actor: ActorRef<M>) -> Self {
        Self {
            inner: Arc::new(Inner {
                slot: ArcSwapOption::from_pointee(actor),
                stats: self.inner.stats.clone(),
            }),
        }
    }

    /// Sends a message without waiting. `Ok` means that the message was enqueued.
    pub fn cast(&self, message: M) -> Result<(), ActorUnavailable> {
        let slot = self.inner.slot.load();
        let Some(actor) = slot.as_ref() else {
            return Err(self.not_running());
        };
        self.inner.stats.record_enqueue();
        actor.send_message(message).map_err(|_| {
            self.inner.stats.record_dequeue();
            self.not_running()
        })
    }

    /// Sends a request and waits up to `timeout` for the response.
    pub async fn call<T: Send + 'static>(
        &self,
        build: impl FnOnce(RpcReplyPort<T>) -> M,
        timeout: Duration,
    ) -> Result<T, ActorUnavailable> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.cast(build(RpcReplyPort::from((sender, timeout))))?;
        match tokio::time::timeout(timeout, receiver).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(_)) => Err(ActorUnavailable::Dropped(self.inner.stats.path())),
            Err(_) => Err(ActorUnavailable::Timeout {
                path: self.inner.stats.path(),
                timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
            }),
        }
    }

    /// Returns whether the actor currently accepts messages.
    pub fn is_running(&self) -> bool {
        self.actor()
            .is_some_and(|actor| actor.get_status() <= ActorStatus::Upgrading)
    }

    /// Returns the current instance. A restart invalidates the reference.
    pub fn actor(&self) -> Option<ActorRef<M>> {
        self.inner.slot.load().as_deref().cloned()
    }

    /// Returns the actor's mailbox depth, restart count and state.
    pub fn stats(&self) -> &Arc<ActorStats> {
        &self.inner.stats
    }

    pub(crate) fn set(&self, actor: ActorRef<M>) -> ActorCell {
        let cell = actor.get_cell();
        self.inner.slot.store(Some(Arc::new(actor)));
        cell
    }

    fn not_running(&self) -> ActorUnavailable {
        ActorUnavailable::NotRunning(self.inner.stats.path())
    }
}
