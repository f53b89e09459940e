//! The settings of a hosted kind, and the timeout, span and metrics of each of its turns.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::{Context, RpcError};
use starling_ids::NodeId;
use starling_metrics::Metric;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tracing::Span;

use super::persistence::KindStorage;
use crate::actor::definition::Actor;
use crate::actor::envelope::{Responder, Turn, TurnResult};
use crate::call::context::{CallInfo, outgoing_context};

pub(crate) type Constructor<A> = dyn Fn(&str) -> A + Send + Sync;

pub(super) type StopSignal<A> = dyn Fn(&A) -> BoxFuture<'static, ()> + Send + Sync;

/// Selects requests. Implemented for closures, so that [`KindSpec`] needs no bound on its actor.
pub(super) trait RequestFilter<A>: Send + Sync {
    fn matches(&self, request: &A::Request) -> bool
    where
        A: Actor;
}

impl<A: Actor, F: Fn(&A::Request) -> bool + Send + Sync> RequestFilter<A> for F {
    fn matches(&self, request: &A::Request) -> bool {
        self(request)
    }
}

/// How the activations of a kind are created and limited.
pub(super) struct KindSpec<A> {
    pub(super) name: String,
    pub(super) node: NodeId,
    pub(super) constructor: Box<Constructor<A>>,
    pub(super) storage: Option<Box<dyn KindStorage<A>>>,
    /// Identifies the store of a durable kind.
    pub(super) store_id: Option<String>,
    pub(super) read_only: Option<Box<dyn RequestFilter<A>>>,
    pub(super) stop_signal: Box<StopSignal<A>>,
    pub(super) turn_span: fn(&str, &str, &mut Context) -> Span,
    pub(super) idle_timeout: Duration,
    pub(super) handler_timeout: Duration,
    pub(super) max_activations: usize,
}

impl<A: Actor> KindSpec<A> {
    /// Gives `turn` the call that its handler's calls inherit, after `edit` has seen it together
    /// with the method's name.
    pub(super) fn begin_turn(
        &self,
        turn: &mut Turn<A>,
        edit: impl FnOnce(&str, &mut Context),
    ) -> Span {
        let (peer, mut call) = match &turn.call {
            Some(call) => (call.peer.clone(), call.child()),
            None => (self.node.clone(), outgoing_context(Duration::MAX)),
        };
        let method = A::method_name(&turn.request).unwrap_or("handle");
        let span = (self.turn_span)(&self.name, method, &mut call);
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
        metrics::histogram!(Metric::SdkActorTurnSeconds.name(), "kind" => self.name.clone())
            .record(began.elapsed());
        self.count_call(match finished {
            Ok(Ok(_)) => "ok",
            Ok(Err(_)) if responder.is_closed() => "cancelled",
            Ok(Err(_)) => "error",
            Err(_) => "failed",
        });
    }

    pub(super) fn count_call(&self, outcome: &'static str) {
        let kind = self.name.clone();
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
        let timeout = self.handler_timeout;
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
