//! The [`Actor`] trait, and the context that its methods receive.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;
use starling_ids::LabelSelector;
use starling_metrics::Metric;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use super::checkpoint::Checkpoints;
use super::reminders::{Reminder, Reminders, Timer};
use crate::call::codec::encode_reply;
use crate::call::context::current_call;
use crate::model::ModelClient;

pub(crate) const MAX_TIMERS: usize = 1_024;
/// How long a caller that has stopped reading may hold up an actor.
const EMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The streamed replies to one request. The stream ends after the first error.
pub type Replies<T> = BoxStream<'static, Result<T, RpcError>>;

/// A stateful actor that handles one request at a time, like an OTP `gen_server`.
///
/// An actor is either [spawned](crate::Mesh::spawn) under a name on one node, or
/// [hosted](crate::Mesh::host) and then activated by key.
pub trait Actor: Sized + Send + 'static {
    /// The message type that the actor accepts.
    type Request: Serialize + DeserializeOwned + Send + Sync + 'static;
    /// The value returned to callers.
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// Runs on every start, before the first request. An error fails the start.
    fn started(
        &mut self,
        _context: &mut ActorContext<Self>,
    ) -> impl Future<Output = Result<(), RpcError>> + Send {
        async { Ok(()) }
    }

    /// Handles one request. An error is returned to the caller and leaves the actor running. A
    /// panic crashes the actor, which then starts again from its constructor.
    ///
    /// The next request waits until this one returns, so an actor must not call itself. It can
    /// [send](ActorContext::myself) itself a message instead.
    ///
    /// The future is dropped if the caller leaves; see [`Self::is_cancellable`].
    fn handle(
        &mut self,
        request: Self::Request,
        context: &mut ActorContext<Self>,
    ) -> impl Future<Output = Result<Self::Reply, RpcError>> + Send;

    /// Returns whether [`Self::handle`] may be dropped at any `await` once the caller of `request`
    /// has gone. That cancels the calls it is making, and rolls durable state back. Other fields
    /// stay as the handler left them, so return `false` for a request that leaves them inconsistent
    /// across an `await`, or whose effects must all happen. One-way messages always finish.
    fn is_cancellable(&self, _request: &Self::Request) -> bool {
        true
    }

    /// Returns the method name of `request`, for spans and
    /// [`Mesh::list_actors`](crate::Mesh::list_actors).
    fn method_name(_request: &Self::Request) -> Option<&str> {
        None
    }

    /// Runs after the last request on a graceful stop. Durable state is saved afterwards.
    fn stopped(&mut self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

type SendFn<Request> = dyn Fn(Request) -> Result<(), RpcError> + Send + Sync;

/// Sends one-way messages to an actor from its own node. Cheap to clone.
#[derive(derive_more::Debug)]
#[debug("ActorSender")]
pub struct ActorSender<A: Actor>(Arc<SendFn<A::Request>>);

impl<A: Actor> Clone for ActorSender<A> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<A: Actor> ActorSender<A> {
    pub(crate) fn new(
        send: impl Fn(A::Request) -> Result<(), RpcError> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(send))
    }

    /// Adds a message to the mailbox.
    ///
    /// # Errors
    /// `Overloaded` if the mailbox is full, and `Unavailable` if the actor has stopped or
    /// restarted since.
    pub fn send(&self, request: A::Request) -> Result<(), RpcError> {
        (self.0)(request)
    }
}

/// Returns the time since the Unix epoch.
pub(crate) fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// What an actor may do with saved state.
pub(crate) enum Durability<A> {
    Volatile,
    /// A copy that serves one read-only request.
    ReadOnly,
    Durable(Checkpoints<A>),
}

pub(crate) fn read_only_violation() -> RpcError {
    RpcError::invalid(
        "a read-only method may not change the state or the timers, save a checkpoint, or stop or delete the actor; do that in another method",
    )
}

/// An actor's access to itself, its node and the caller of the current request.
#[derive(derive_more::Debug)]
#[debug("ActorContext({key})")]
pub struct ActorContext<A: Actor> {
    mesh: Mesh,
    key: Arc<str>,
    pub(crate) selector: LabelSelector,
    myself: ActorSender<A>,
    /// Delivers the messages of `timers`.
    pub(crate) timer_sender: ActorSender<A>,
    timer_tasks: JoinSet<()>,
    timers: HashMap<Timer, AbortHandle>,
    /// Set for a durable actor, which has these instead of `timers`.
    pub(crate) reminders: Option<Reminders>,
    pub(crate) durability: Durability<A>,
    pub(crate) is_deleting: bool,
    is_stopping: bool,
    /// Set while a handler runs whose caller streams.
    pub(crate) emitted: Option<mpsc::Sender<A::Reply>>,
    /// The mutex only makes the context `Sync`.
    pub(crate) continuation: Mutex<Option<Replies<A::Reply>>>,
}

impl<A: Actor> ActorContext<A> {
    pub(crate) fn new(mesh: Mesh, key: Arc<str>, myself: ActorSender<A>) -> Self {
        Self {
            mesh,
            key,
            selector: LabelSelector::default(),
            timer_sender: myself.clone(),
            myself,
            timer_tasks: JoinSet::new(),
            timers: HashMap::new(),
            reminders: None,
            durability: Durability::Volatile,
            is_deleting: false,
            is_stopping: false,
            emitted: None,
            continuation: Mutex::default(),
        }
    }

    /// Returns the key of a keyed actor, or the name of a spawned one.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the [selector](crate::KeyedActors::select) that placed a keyed actor.
    pub fn selector(&self) -> &LabelSelector {
        &self.selector
    }

    /// Returns a handle to this actor's mailbox. Its messages follow a keyed actor to another host,
    /// but are dropped if the actor stops or crashes.
    pub fn myself(&self) -> &ActorSender<A> {
        &self.myself
    }

    /// Returns a client for a model, with this actor's key as its session.
    pub fn model(&self, name: &str) -> ModelClient {
        ModelClient::new(&self.mesh, name).session(&*self.key)
    }

    /// Sends `request` to this actor after `delay`, with the tenant and trace of the current call.
    ///
    /// A durable actor's timer is a reminder: it is saved with the state, activates the actor on
    /// any host, and is delivered until its handler succeeds. Any other timer keeps its actor
    /// active, and is lost when the actor stops, crashes or moves.
    ///
    /// # Errors
    /// `Overloaded` if 1,024 timers are pending.
    pub fn send_after(&mut self, delay: Duration, request: A::Request) -> Result<Timer, RpcError> {
        let timer = Timer::unnamed(rand::random());
        self.set_timer(timer.clone(), delay, request)?;
        Ok(timer)
    }

    /// Like [`Self::send_after`], and replaces a pending timer of the same name. In
    /// [`Actor::started`], a pending reminder keeps its due time.
    pub fn set_timer(
        &mut self,
        timer: Timer,
        delay: Duration,
        request: A::Request,
    ) -> Result<(), RpcError> {
        self.remove_timer(&timer);
        let num_reminders = self.reminders.as_ref().map_or(0, Reminders::len);
        if self.num_timers() + num_reminders >= MAX_TIMERS {
            let message = format!("an actor may have at most {MAX_TIMERS} pending timers");
            return Err(RpcError::overloaded(message));
        }

        let origin = current_call();
        if let Some(reminders) = &mut self.reminders {
            reminders.insert(Reminder {
                timer,
                due: unix_time().saturating_add(delay),
                request: encode_reply(&request)?,
                origin: origin.map(|call| call.renewed(Duration::ZERO).child()),
                failures: 0,
            });
            return Ok(());
        }

        let myself = self.timer_sender.clone();
        let task = self.timer_tasks.spawn(async move {
            tokio::time::sleep(delay).await;
            let sent = match origin {
                Some(call) => call.scope(async { myself.send(request) }).await,
                None => myself.send(request),
            };
            if let Err(error) = sent {
                tracing::warn!(%error, "failed to deliver the message of a timer");
                metrics::counter!(Metric::SdkMessagesDropped.name(), "reason" => "timer")
                    .increment(1);
            }
        });
        self.timers.insert(timer, task);
        Ok(())
    }

    /// Cancels a timer, unless it has fired. Also ends the retries of a reminder that has failed.
    pub fn cancel_timer(&mut self, timer: &Timer) {
        self.remove_timer(timer);
        self.remove_timer(&timer.unfinished());
    }

    pub(crate) fn remove_timer(&mut self, timer: &Timer) {
        if let Some(reminders) = &mut self.reminders {
            reminders.remove(timer);
        } else if let Some(task) = self.timers.remove(timer) {
            task.abort();
        }
    }

    /// Saves the state and the timers of a durable actor in the middle of [`Actor::handle`] or
    /// [`Actor::started`]: `context.checkpoint(self).await?`.
    ///
    /// An error, a cancellation, a timeout or a crash afterwards returns the actor to this state.
    /// The handler timeout starts again, and so does the deadline of a one-way message.
    ///
    /// A reminder is delivered again until its handler succeeds, so it can resume from here. If the
    /// actor has to move, a reminder's [cancellable](Actor::is_cancellable) handler ends at this
    /// call, and the next host delivers the reminder again.
    ///
    /// # Errors
    /// `Invalid` without a store, and in a read-only request. If the store fails or another
    /// activation has saved first, the request fails whatever its handler returns.
    pub async fn checkpoint(&mut self, actor: &mut A) -> Result<(), RpcError> {
        let reminders = self.reminders.clone().unwrap_or_default();
        match &mut self.durability {
            Durability::Durable(checkpoints) => checkpoints.save(actor, reminders).await,
            Durability::ReadOnly => Err(read_only_violation()),
            Durability::Volatile => Err(RpcError::invalid(
                "only a durable actor can save a checkpoint; host its kind with a store",
            )),
        }
    }

    /// Returns whether this is a copy of the actor that serves a read-only request.
    pub fn is_read_only(&self) -> bool {
        matches!(self.durability, Durability::ReadOnly)
    }

    /// Erases the saved state and reminders and stops the actor, if the current request succeeds.
    /// The key's next request starts from the constructor.
    pub fn delete(&mut self) {
        self.is_deleting = true;
    }

    /// Stops the actor after the current request. A keyed actor is activated again by its next
    /// request, and a spawned one restarts if its policy is `Permanent`.
    pub fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Returns whether the current request came from `stream` rather than `call` or `send`.
    pub fn is_streaming(&self) -> bool {
        self.emitted.is_some()
    }

    /// Sends a reply to a caller that streams, waiting under backpressure. Does nothing for other
    /// callers.
    ///
    /// A stream consists of the emitted replies, and ends when the handler returns. The handler's
    /// return value goes only to callers of `call`.
    ///
    /// # Errors
    /// Fails if the caller has gone, or has read nothing for 30 s.
    pub async fn emit(&self, reply: A::Reply) -> Result<(), RpcError> {
        let Some(emitted) = &self.emitted else {
            return Ok(());
        };
        let sent = emitted.send_timeout(reply, EMIT_TIMEOUT).await;
        sent.map_err(|_| RpcError::unavailable("the caller stopped reading the replies"))
    }

    /// Continues the caller's stream with `replies` once the handler has returned. They do not hold
    /// up the actor's next request, which suits subscriptions.
    pub fn continue_with(
        &mut self,
        replies: impl Stream<Item = Result<A::Reply, RpcError>> + Send + 'static,
    ) {
        *self.continuation.get_mut() = Some(replies.boxed());
    }

    pub(crate) fn checkpoints(&mut self) -> Option<&mut Checkpoints<A>> {
        match &mut self.durability {
            Durability::Durable(checkpoints) => Some(checkpoints),
            Durability::Volatile | Durability::ReadOnly => None,
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping || self.is_deleting
    }

    pub(crate) fn num_timers(&mut self) -> usize {
        while self.timer_tasks.try_join_next().is_some() {}
        self.timers.retain(|_, task| !task.is_finished());
        self.timers.len()
    }
}
