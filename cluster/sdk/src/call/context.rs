//! Task-local call context, propagated from a handler to the calls it makes.
//!
//! Spawned tasks do not inherit the context unless they use [`CallInfo::scope`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use starling_cluster::transport::stream::Context;
use starling_ids::{NodeId, RequestId};
use tokio::time::Instant;

tokio::task_local! {
    static CURRENT_CALL: Arc<CallInfo>;
}

/// Metadata of the inbound request being handled.
#[derive(Debug)]
pub struct CallInfo {
    /// The calling node, which may be the local one.
    pub peer: NodeId,
    /// Request ID, trace context, attempt, tenant, priority, baggage and the time remaining on
    /// arrival.
    pub context: Context,
    received_at: Instant,
    pub(crate) deadline: Option<Instant>,
    /// How far the deadline has been moved.
    extension_ms: AtomicU64,
}

impl CallInfo {
    pub(crate) fn new(peer: NodeId, context: Context) -> Arc<Self> {
        Arc::new(Self {
            deadline: context.deadline(),
            received_at: Instant::now(),
            extension_ms: AtomicU64::new(0),
            peer,
            context,
        })
    }

    /// Returns the same call with a new deadline, and with no actor waiting for it.
    pub(crate) fn renewed(&self, time_left: Duration) -> Arc<Self> {
        let context = Context {
            time_left,
            callers: Vec::new(),
            ..self.child()
        };
        Self::new(self.peer.clone(), context)
    }

    /// Gives the call as much time again as it had on arrival.
    pub(crate) fn restart_deadline(&self) {
        let elapsed_ms = self.received_at.elapsed().as_millis() as u64;
        self.extension_ms.store(elapsed_ms, Ordering::Relaxed);
    }

    /// Returns the time since the arrival, or since the deadline was restarted.
    fn elapsed(&self) -> Duration {
        let extension = Duration::from_millis(self.extension_ms.load(Ordering::Relaxed));
        self.received_at.elapsed().saturating_sub(extension)
    }

    /// Returns the time until the deadline, or `None` if there is no deadline.
    pub fn time_left(&self) -> Option<Duration> {
        self.deadline
            .map(|_| self.context.time_left.saturating_sub(self.elapsed()))
    }

    /// Returns the context for a downstream call, with the elapsed time deducted.
    pub fn child(&self) -> Context {
        self.context.child(self.elapsed())
    }

    /// Runs `future` with this call as its [`current_call`]. Use this to carry the context into a
    /// spawned task.
    pub async fn scope<F: Future>(self: Arc<Self>, future: F) -> F::Output {
        CURRENT_CALL.scope(self, future).await
    }
}

/// Returns the inbound request being handled, or `None` outside a handler.
pub fn current_call() -> Option<Arc<CallInfo>> {
    CURRENT_CALL.try_with(Arc::clone).ok()
}

/// Builds the context for an outbound request, inheriting from the inbound request being handled,
/// if any. The deadline is at most `timeout` from now.
pub(crate) fn outgoing_context(timeout: Duration) -> Context {
    let Some(call) = current_call() else {
        return Context::new(RequestId(rand::random()), timeout);
    };
    let mut context = call.child();
    context.time_left = context.time_left.min(timeout);
    context
}
