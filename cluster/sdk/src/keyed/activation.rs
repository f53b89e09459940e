//! One instance of a keyed actor, from its constructor until it stops.

use std::future::ready;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::{Context, RpcError};
use starling_ids::NodeId;
use starling_metrics::Metric;
use tokio::time::Instant;
use tracing::{Instrument, Span};

use super::persistence::{KindStorage, Persistence, REMINDER_HORIZON};
use super::protocol::from_handler;
use super::status::KeyStatus;
use crate::actor::definition::{Actor, ActorContext, MAX_TIMERS, unix_time};
use crate::actor::envelope::Envelope;
use crate::actor::reminders::Reminder;
use crate::call_context::{CallInfo, outgoing_context};
use crate::codec::decode_request;

pub(crate) type Constructor<A> = dyn Fn(&str) -> A + Send + Sync;

pub(super) type StopSignal<A> = dyn Fn(&A) -> BoxFuture<'static, ()> + Send + Sync;

/// How the activations of a kind are created and limited.
pub(super) struct KindSpec<A> {
    pub(super) name: String,
    pub(super) node: NodeId,
    pub(super) constructor: Box<Constructor<A>>,
    pub(super) storage: Option<Box<dyn KindStorage<A>>>,
    /// Identifies the store of a durable kind.
    pub(super) store_id: Option<String>,
    pub(super) stop_signal: Box<StopSignal<A>>,
    pub(super) turn_span: fn(&str, &str, &mut Context) -> Span,
    pub(super) idle_timeout: Duration,
    pub(super) handler_timeout: Duration,
    pub(super) max_activations: usize,
}

impl<A> KindSpec<A> {
    pub(super) fn count_call(&self, outcome: &'static str) {
        let kind = self.name.clone();
        metrics::counter!(Metric::SdkActorCalls.name(), "kind" => kind, "outcome" => outcome)
            .increment(1);
    }
}

/// Why an activation ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Deactivation {
    Idle,
    /// The actor called [`ActorContext::stop`], or its stop signal resolved.
    Stopped,
    /// Another node owns the key.
    Moved,
    /// Another activation has saved a newer state, or may have.
    Stale,
    /// The actor panicked or timed out, or its state could not be saved.
    Failed,
}

impl Deactivation {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Stopped => "stopped",
            Self::Moved => "moved",
            Self::Stale => "stale",
            Self::Failed => "failed",
        }
    }
}

pub(super) struct Activation<A: Actor> {
    actor: A,
    context: ActorContext<A>,
    pub(super) stop_signal: BoxFuture<'static, ()>,
    persistence: Option<Box<dyn Persistence<A>>>,
    spec: Arc<KindSpec<A>>,
    status: Arc<KeyStatus>,
}

impl<A: Actor> Activation<A> {
    /// Constructs the actor, loads its state and runs [`Actor::started`].
    ///
    /// `callers` is the call chain of the first request, or `None` if a reminder scan woke the
    /// actor. In that case, returns `None` if no reminder remains: the actor may have been deleted
    /// since the scan, and `started` could save it again.
    pub(super) async fn start(
        spec: &Arc<KindSpec<A>>,
        status: &Arc<KeyStatus>,
        mut context: ActorContext<A>,
        callers: Option<Vec<(String, u64)>>,
    ) -> Result<Option<Self>, RpcError> {
        let has_request = callers.is_some();
        let starting = async {
            let mut actor = (spec.constructor)(context.key());
            let storage = spec.storage.as_ref();
            let mut persistence =
                storage.map(|storage| storage.open(context.key(), context.selector()));
            if let Some(persistence) = &mut persistence {
                persistence.load(&mut actor).await?;
                if !has_request && persistence.reminders().first().is_none() {
                    return Ok(None);
                }
                context.reminders = Some(persistence.reminders().clone());
            }

            actor.started(&mut context).await?;
            if context.is_deleting {
                return Err(RpcError::internal(
                    "call `delete` in a request, not in `started`",
                ));
            }
            if let (Some(persistence), Some(reminders)) = (&mut persistence, &mut context.reminders)
            {
                reminders.merge_repeated(persistence.reminders());
                persistence.save(&mut actor, reminders.clone()).await?;
            }

            Ok(Some(Self {
                stop_signal: (spec.stop_signal)(&actor),
                actor,
                context,
                persistence,
                spec: spec.clone(),
                status: status.clone(),
            }))
        };

        let mut call = outgoing_context(Duration::MAX);
        call.callers = callers.unwrap_or_default();
        status.begin_turn("started", &mut call);
        let starting = CallInfo::new(spec.node.clone(), call).scope(starting);
        let started = isolate(spec.handler_timeout, starting).await;
        status.end_turn();
        started?.map_err(from_handler)
    }

    /// Returns whether the state in memory is the latest saved one. A node that was frozen or cut
    /// off cannot tell from membership alone.
    pub(super) async fn is_current(&mut self) -> Result<bool, RpcError> {
        match &mut self.persistence {
            Some(persistence) => persistence.is_current().await,
            None => Ok(true),
        }
    }

    pub(super) fn time_to_reminder(&self) -> Option<Duration> {
        let reminder = self.context.reminders.as_ref()?.first()?;
        Some(reminder.due.saturating_sub(unix_time()))
    }

    /// Returns whether stopping would lose a timer or delay a reminder.
    pub(super) fn awaits_timer(&mut self) -> bool {
        let is_near = |delay| delay <= REMINDER_HORIZON;
        self.context.num_timers() > 0 || self.time_to_reminder().is_some_and(is_near)
    }

    /// Runs the handler, and saves the state before it responds.
    pub(super) async fn handle(&mut self, envelope: Envelope<A>) -> Result<(), Deactivation> {
        let kind = [("kind", self.spec.name.clone())];
        let began = Instant::now();
        metrics::histogram!(Metric::SdkActorQueueSeconds.name(), &kind)
            .record(began - envelope.queued_at);

        let (mut turn, mut responder) = envelope.open();
        let timeout = self.spec.handler_timeout;
        let (peer, mut call) = match &turn.call {
            Some(call) => (call.peer.clone(), call.child()),
            None => (self.spec.node.clone(), outgoing_context(Duration::MAX)),
        };
        let method = A::method_name(&turn.request).unwrap_or("handle");
        let span = (self.spec.turn_span)(&self.spec.name, method, &mut call);
        self.status.begin_turn(method, &mut call);
        turn.call = Some(CallInfo::new(peer, call));

        let transaction = async {
            let result = turn
                .run(&mut self.actor, &mut self.context, &mut responder)
                .await;
            self.status.end_turn();
            if result.is_ok() {
                self.commit().await?;
            } else {
                self.roll_back()?;
            }
            let result = result.map(|outcome| outcome.map_errors(from_handler));
            Ok(result.map_err(from_handler))
        };
        let finished = isolate(timeout, transaction).instrument(span).await;
        let finished = finished.and_then(|committed| committed);

        metrics::histogram!(Metric::SdkActorTurnSeconds.name(), &kind).record(began.elapsed());
        self.spec.count_call(match &finished {
            Ok(Ok(_)) => "ok",
            Ok(Err(_)) if responder.is_closed() => "cancelled",
            Ok(Err(_)) => "error",
            Err(_) => "failed",
        });

        match finished {
            Ok(result) => responder.respond(result),
            Err(error) => {
                tracing::warn!(%error, "deactivating a keyed actor");
                responder.respond(Err(error));
                return Err(Deactivation::Failed);
            }
        }

        if self.context.is_stopping() {
            return Err(Deactivation::Stopped);
        }
        Ok(())
    }

    /// Delivers the earliest reminder. The handler's own save removes it from the store.
    pub(super) async fn remind(&mut self) -> Result<(), Deactivation> {
        let reminders = self.context.reminders.as_ref();
        let Some(reminder) = reminders.and_then(|all| all.first().cloned()) else {
            return Ok(());
        };
        self.context.cancel_timer(&reminder.timer);

        let origin = reminder.origin.clone();
        let call = origin.map(|origin| CallInfo::new(self.spec.node.clone(), origin));
        let handled = match decode_request(&reminder.request) {
            Ok(request) => self.handle(Envelope::one_way(request, call)).await,
            Err(error) => {
                tracing::warn!(%error, "a reminder does not fit the actor's request type");
                Ok(())
            }
        };

        if let Err(error) = self.retry_if_pending(reminder).await {
            tracing::warn!(%error, "failed to reschedule a reminder");
            return Err(Deactivation::Failed);
        }
        handled
    }

    /// Saves the backoff, so that a reminder that crashes the actor does not hold up the others.
    async fn retry_if_pending(&mut self, reminder: Reminder) -> Result<(), RpcError> {
        if let Some(persistence) = &mut self.persistence
            && persistence.reminders().first() == Some(&reminder)
        {
            let mut reminders = persistence.reminders().clone();
            reminders.retry(reminder, unix_time());
            self.context.reminders = Some(reminders.clone());
            persistence.save_reminders(reminders).await?;
        }
        Ok(())
    }

    /// Turns a durable actor's one-way `messages` into reminders, which [`Self::stop`] saves. Leaves
    /// those for which there is no room.
    pub(super) async fn keep_as_reminders(&mut self, messages: &mut Vec<Envelope<A>>) {
        let reminders = self.context.reminders.as_ref();
        let room = reminders.map_or(0, |pending| MAX_TIMERS.saturating_sub(pending.len()));

        for message in messages.drain(..room.min(messages.len())) {
            let set = |request| ready(self.context.send_after(Duration::ZERO, request));
            if let Err(error) = message.resend(set).await {
                tracing::warn!(%error, "failed to save a message of a moved actor");
            }
        }
    }

    async fn commit(&mut self) -> Result<(), RpcError> {
        let reminders = self.context.reminders.clone().unwrap_or_default();
        match &mut self.persistence {
            Some(persistence) if self.context.is_deleting => persistence.delete().await,
            Some(persistence) => persistence.save(&mut self.actor, reminders).await,
            None => Ok(()),
        }
    }

    fn roll_back(&mut self) -> Result<(), RpcError> {
        let Some(persistence) = &mut self.persistence else {
            return Ok(());
        };
        self.context.reminders = Some(persistence.reminders().clone());
        persistence.roll_back(&mut self.actor)
    }

    pub(super) async fn stop(mut self, reason: Deactivation) {
        if reason == Deactivation::Failed {
            return;
        }

        let timeout = self.spec.handler_timeout;
        let stopping = async {
            self.actor.stopped().await;
            if reason == Deactivation::Stale || self.context.is_deleting {
                return Ok(());
            }
            self.commit().await
        };
        if let Err(error) | Ok(Err(error)) = isolate(timeout, stopping).await {
            tracing::warn!(%error, "keyed actor failed to stop cleanly");
        }
    }
}

/// Runs actor code. After an error, the actor's fields may be inconsistent.
async fn isolate<T>(timeout: Duration, work: impl Future<Output = T>) -> Result<T, RpcError> {
    let caught = AssertUnwindSafe(Box::pin(work)).catch_unwind();
    match tokio::time::timeout(timeout, caught).await {
        Ok(Ok(output)) => Ok(output),
        Ok(Err(_)) => Err(RpcError::internal("the actor panicked; see its node's log")),
        Err(_) => Err(RpcError::internal(format!(
            "the actor did not return within its handler timeout of {timeout:?}"
        ))),
    }
}
