//! How an actor is constructed and limited, and the timeout, span and metrics of its turns.

use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{Context, RpcError};
use starling_metrics::Metric;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tracing::Span;

use super::definition::Actor;
use super::envelope::{Responder, Turn, TurnResult};
use crate::call::context::{CallInfo, outgoing_context};

/// Takes the key of a keyed actor, or the name of a spawned one.
pub(crate) type Constructor<A> = dyn Fn(&str) -> Result<A, RpcError> + Send + Sync;

/// Returns a future that ends an activation between two requests.
pub(crate) type StopSignal<A> = dyn Fn(&A) -> BoxFuture<'static, ()> + Send + Sync;

/// How the activations of a kind are created and limited.
pub(crate) struct ActorSpec<A> {
    pub(crate) mesh: Mesh,
    pub(crate) kind: String,
    pub(super) constructor: Arc<Constructor<A>>,
    pub(crate) stop_signal: Box<StopSignal<A>>,
    pub(crate) turn_span: fn(&str, &str, &mut Context) -> Span,
    pub(crate) idle_timeout: Duration,
    pub(crate) handler_timeout: Option<Duration>,
}

impl<A: Actor> ActorSpec<A> {
    /// Returns a spec without timeouts or a stop signal.
    pub(crate) fn new(mesh: &Mesh, kind: &str, constructor: Arc<Constructor<A>>) -> Self {
        Self {
            mesh: mesh.clone(),
            kind: kind.to_owned(),
            constructor,
            stop_signal: Box::new(|_| pending().boxed()),
            turn_span: |kind, method, _| tracing::debug_span!("actor.turn", kind, method),
            idle_timeout: Duration::MAX,
            handler_timeout: None,
        }
    }

    /// Gives `turn` the call that its handler's calls inherit, after `edit` has seen it together
    /// with the method's name.
    pub(super) fn begin_turn(
        &self,
        turn: &mut Turn<A>,
        edit: impl FnOnce(&str, &mut Context),
    ) -> Span {
        let (peer, mut call) = match &turn.call {
            Some(call) => (call.peer.clone(), call.child()),
            None => (self.mesh.node().clone(), outgoing_context(Duration::MAX)),
        };
        let method = A::method_name(&turn.request).unwrap_or("handle");
        let span = (self.turn_span)(&self.kind, method, &mut call);
        edit(method, &mut call);
        turn.call = Some(CallInfo::new(peer, call));
        span
    }

    /// `finished` has an outer error if the turn has crashed.
    pub(super) fn end_turn(
        &self,
        began: Instant,
        finished: &Result<TurnResult<A::Reply>, RpcError>,
        responder: &Responder<A::Reply>,
    ) {
        metrics::histogram!(Metric::SdkActorTurnSeconds.name(), "kind" => self.kind.clone())
            .record(began.elapsed());
        self.count_call(match finished {
            Ok(Ok(_)) => "ok",
            Ok(Err(_)) if responder.is_closed() => "cancelled",
            Ok(Err(_)) => "error",
            Err(_) => "failed",
        });
    }

    pub(super) fn count_call(&self, outcome: &'static str) {
        let kind = self.kind.clone();
        metrics::counter!(Metric::SdkActorCalls.name(), "kind" => kind, "outcome" => outcome)
            .increment(1);
    }

    /// Runs actor code until it has gone a handler timeout without `progress`. After an error, the
    /// actor's fields may be inconsistent.
    pub(super) async fn isolate<T>(
        &self,
        progress: &Notify,
        work: impl Future<Output = T>,
    ) -> Result<T, RpcError> {
        let timeout = self.handler_timeout.unwrap_or(Duration::MAX);
        let mut caught = pin!(AssertUnwindSafe(Box::pin(work)).catch_unwind());
        loop {
            tokio::select! {
                biased;
                output = &mut caught => {
                    let panicked = |_| RpcError::internal("the actor panicked; see its node's log");
                    return output.map_err(panicked);
                }
                () = progress.notified() => {}
                () = sleep(timeout) => return Err(RpcError::internal(format!(
                    "the actor did not return within its handler timeout of {timeout:?}; save checkpoints, or raise `handler_timeout`"
                ))),
            }
        }
    }
}
