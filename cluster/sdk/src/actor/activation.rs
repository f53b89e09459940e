//! One instance of an actor, from its constructor until it stops.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use starling_cluster::transport::stream::{Context, RpcError};
use starling_ids::{LabelSelector, RequestId};
use starling_metrics::Metric;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::Instrument;

use super::checkpoint::{Checkpoints, Delivery, Phase};
use super::definition::{Actor, ActorContext, Durability, MAX_TIMERS, unix_time};
use super::envelope::{Envelope, from_handler};
use super::mailbox::Mailbox;
use super::persistence::Persistence;
use super::reminders::{REMINDER_HORIZON, Reminder};
use super::spec::ActorSpec;
use super::turn_status::TurnStatus;
use crate::call::codec::decode_request;
use crate::call::context::CallInfo;

/// Why an activation ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Deactivation {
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
    fn label(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Stopped => "stopped",
            Self::Moved => "moved",
            Self::Stale => "stale",
            Self::Failed => "failed",
        }
    }
}

pub(crate) struct Activation<A: Actor> {
    actor: A,
    context: ActorContext<A>,
    pub(super) stop_signal: Shared<BoxFuture<'static, ()>>,
    /// Notified by each checkpoint.
    progress: Arc<Notify>,
    pub(super) spec: Arc<ActorSpec<A>>,
    status: Arc<TurnStatus>,
    /// The actor's messages to itself are dropped along with this.
    message_lifetime: Option<Arc<()>>,
    /// The same for the messages of its timers.
    timer_lifetime: Option<Arc<()>>,
}

impl<A: Actor> Activation<A> {
    /// Constructs the actor, loads its state and runs [`Actor::started`].
    ///
    /// A durable actor that has no request to handle was woken by a reminder scan. In that case,
    /// returns `None` if no reminder remains: the actor may have been deleted since the scan, and
    /// `started` could save it again.
    pub(crate) async fn start(
        spec: &Arc<ActorSpec<A>>,
        key: Arc<str>,
        selector: LabelSelector,
        persistence: Option<Box<dyn Persistence<A>>>,
        mailbox: &Mailbox<A>,
    ) -> Result<Option<Self>, RpcError> {
        let message_lifetime = Arc::new(());
        let timer_lifetime = Arc::new(());
        let myself = mailbox.sender_for(&message_lifetime);
        let mut context = ActorContext::new(spec.mesh.clone(), key, myself);
        context.timer_sender = mailbox.sender_for(&timer_lifetime);
        context.selector = selector;

        let status = &mailbox.sender.turn;
        let first = mailbox.unhandled.as_ref();
        let callers = first.map(|first| first.callers().to_vec());
        let has_request = callers.is_some();
        let progress = Arc::new(Notify::new());
        let starting = async {
            let mut actor = (spec.constructor)(context.key())?;
            if let Some(mut persistence) = persistence {
                persistence.load(&mut actor).await?;
                if !has_request && persistence.reminders().first().is_none() {
                    return Ok(None);
                }
                context.reminders = Some(persistence.reminders().clone());
                let checkpoints = Checkpoints::new(persistence, progress.clone());
                context.durability = Durability::Durable(checkpoints);
            }

            actor.started(&mut context).await?;
            if context.is_deleting {
                return Err(RpcError::internal(
                    "call `delete` in a request, not in `started`",
                ));
            }
            if let Durability::Durable(saved) = &mut context.durability
                && let Phase::Starting(loaded) = std::mem::take(&mut saved.phase)
                && let Some(reminders) = &mut context.reminders
            {
                reminders.merge_repeated(&loaded);
                let persistence = &mut saved.persistence;
                persistence.save(&mut actor, reminders.clone()).await?;
            }

            Ok(Some(Self {
                stop_signal: (spec.stop_signal)(&actor).shared(),
                actor,
                context,
                progress: progress.clone(),
                spec: spec.clone(),
                status: status.clone(),
                message_lifetime: Some(message_lifetime),
                timer_lifetime: Some(timer_lifetime),
            }))
        };

        // A spawned actor first starts in its spawner's task, whose deadline and tenant are not its own.
        let mut call = Context::new(RequestId(rand::random()), Duration::MAX);
        call.callers = callers.unwrap_or_default();
        status.begin_turn("started", &mut call);
        let starting = CallInfo::new(spec.mesh.node().clone(), call).scope(starting);
        let started = spec.isolate(&progress, starting).await;
        status.end_turn();
        started?.map_err(from_handler)
    }

    /// Returns whether the state in memory is the latest saved one. A node that was frozen or cut
    /// off cannot tell from membership alone.
    pub(super) async fn is_current(&mut self) -> Result<bool, RpcError> {
        match self.context.checkpoints() {
            Some(saved) => saved.persistence.is_current().await,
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
        let spec = self.spec.clone();
        let progress = self.progress.clone();
        let began = Instant::now();
        metrics::histogram!(Metric::SdkActorQueueSeconds.name(), "kind" => spec.kind.clone())
            .record(began - envelope.queued_at);

        let is_one_way = envelope.is_one_way();
        let (mut turn, mut responder) = envelope.open();
        let span = spec.begin_turn(&mut turn, |method, call| {
            self.status.begin_turn(method, call);
            if is_one_way && let Some(timeout) = spec.handler_timeout {
                call.time_left = call.time_left.max(timeout);
            }
        });
        if let Some(saved) = self.context.checkpoints() {
            saved.one_way_call = turn.call.clone().filter(|_| is_one_way);
        }

        let transaction = async {
            let result = turn
                .run(&mut self.actor, &mut self.context, &mut responder)
                .await;
            self.status.end_turn();
            if result.is_ok() {
                self.commit().await?;
            } else {
                self.roll_back().await?;
            }
            let result = result.map(|outcome| outcome.map_errors(from_handler));
            Ok(result.map_err(from_handler))
        };
        let finished = spec.isolate(&progress, transaction).instrument(span).await;
        let finished = finished.and_then(|committed| committed);
        spec.end_turn(began, &finished, &responder);

        match finished {
            Ok(result) => responder.respond(result),
            Err(error) => {
                tracing::warn!(%error, "deactivating an actor");
                responder.respond(Err(error));
                return Err(Deactivation::Failed);
            }
        }

        if self.context.is_stopping() {
            return Err(Deactivation::Stopped);
        }
        Ok(())
    }

    /// Delivers the earliest reminder. The handler's final save removes it from the store.
    pub(super) async fn remind(
        &mut self,
        has_moved: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<(), Deactivation> {
        let reminders = self.context.reminders.as_ref();
        let Some(reminder) = reminders.and_then(|all| all.first().cloned()) else {
            return Ok(());
        };
        self.context.remove_timer(&reminder.timer);

        let origin = reminder.origin.clone();
        let call = origin.map(|origin| CallInfo::new(self.spec.mesh.node().clone(), origin));
        let request = decode_request(&reminder.request);

        let stop_signal = self.stop_signal.clone();
        let must_leave = move || has_moved() || stop_signal.clone().now_or_never().is_some();
        self.replace_phase(Phase::Reminder(Box::new(Delivery {
            reminder,
            must_leave: Box::new(must_leave),
            interrupt: Arc::default(),
        })));
        let has_run = request.is_ok();
        let handled = match request {
            Ok(request) => self.handle(Envelope::one_way(request, call)).await,
            Err(error) => {
                tracing::warn!(%error, "a reminder does not fit the actor's request type");
                Ok(())
            }
        };

        // A handler that was interrupted for a move has not failed, so it gets no backoff.
        if let Some(Phase::Reminder(delivery)) = self.replace_phase(Phase::Request)
            && !(has_run && handled.is_ok() && (delivery.must_leave)())
            && let Err(error) = self.retry_if_pending(delivery.reminder).await
        {
            tracing::warn!(%error, "failed to reschedule a reminder");
            return Err(Deactivation::Failed);
        }
        handled
    }

    fn replace_phase(&mut self, phase: Phase) -> Option<Phase> {
        let saved = self.context.checkpoints()?;
        Some(std::mem::replace(&mut saved.phase, phase))
    }

    /// Saves the backoff, so that a reminder that crashes the actor does not hold up the others.
    async fn retry_if_pending(&mut self, reminder: Reminder) -> Result<(), RpcError> {
        let Durability::Durable(Checkpoints { persistence, .. }) = &mut self.context.durability
        else {
            return Ok(());
        };
        // A handler that timed out may have left a checkpoint unfinished.
        persistence.flush().await.ok();

        if persistence.reminders().get(&reminder.timer) == Some(&reminder) {
            let mut reminders = persistence.reminders().clone();
            reminders.retry(reminder, unix_time());
            self.context.reminders = Some(reminders.clone());
            persistence.save_reminders(reminders).await?;
        }
        Ok(())
    }

    /// Turns a durable actor's one-way `messages` into reminders, which the next commit saves.
    /// Leaves those that would exceed `MAX_TIMERS`.
    async fn keep_as_reminders(&mut self, messages: &mut Vec<Envelope<A>>) {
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
        let Durability::Durable(Checkpoints { persistence, .. }) = &mut self.context.durability
        else {
            return Ok(());
        };
        if self.context.is_deleting {
            return persistence.delete().await;
        }
        let reminders = self.context.reminders.clone().unwrap_or_default();
        persistence.save(&mut self.actor, reminders).await
    }

    /// Returns to the last checkpoint, which a cancellation may have left unfinished.
    async fn roll_back(&mut self) -> Result<(), RpcError> {
        let Durability::Durable(Checkpoints { persistence, .. }) = &mut self.context.durability
        else {
            return Ok(());
        };
        persistence.flush().await?;
        self.context.reminders = Some(persistence.reminders().clone());
        persistence.roll_back(&mut self.actor)
    }

    /// Ends the activation. `deferred` holds the one-way messages that follow a moved actor, and
    /// keeps those that must still be sent to its next host.
    pub(crate) async fn stop(mut self, reason: Deactivation, deferred: &mut Vec<Envelope<A>>) {
        // The actor's messages to itself outlive a move, but its timers do not.
        drop(self.timer_lifetime.take());
        deferred.retain(|message| !message.is_abandoned());
        drop(self.message_lifetime.take());

        // In the store, the messages can wait for a host that has yet to start.
        if reason == Deactivation::Moved {
            self.keep_as_reminders(deferred).await;
        }
        // The fields of a failed actor may be inconsistent, so none of its code runs again.
        if reason != Deactivation::Failed {
            self.run_stop_hook(reason).await;
        }

        let kind = self.spec.kind.clone();
        metrics::counter!(Metric::SdkDeactivations.name(), "kind" => kind, "reason" => reason.label())
            .increment(1);
    }

    async fn run_stop_hook(&mut self, reason: Deactivation) {
        let spec = self.spec.clone();
        let stopping = async {
            self.actor.stopped().await;
            if reason == Deactivation::Stale || self.context.is_deleting {
                return Ok(());
            }
            self.commit().await
        };
        if let Err(error) | Ok(Err(error)) = spec.isolate(&Notify::new(), stopping).await {
            tracing::warn!(%error, "actor failed to stop cleanly");
        }
    }
}
