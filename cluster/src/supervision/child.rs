//! Child specifications and the wrapper around every supervised actor.
//!
//! The wrapper tracks mailbox depth, supports panic injection and drops a failed actor's state
//! before the supervisor is notified.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use ractor::{Actor, ActorCell, ActorProcessingErr, ActorRef, SpawnErr, SupervisionEvent};
use tokio::task::JoinSet;

use super::{ActorState, ActorStats, FailureSignal, Handle};

/// Determines whether a terminated child is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restart {
    /// Always restart.
    Permanent,
    /// Restart after a panic, error or kill, but not after a normal stop.
    Transient,
    /// Never restart. The child is removed when it terminates.
    Temporary,
}

type StartFn = dyn Fn(ActorCell) -> BoxFuture<'static, Result<ActorCell, SpawnErr>> + Send + Sync;

/// Describes how to start and restart a child actor.
#[derive(Clone, derive_more::Debug)]
#[debug("ChildSpec({}, {}, {:?})", self.name, self.kind, self.restart)]
pub struct ChildSpec {
    /// Last segment of the actor's path. Must be unique among siblings.
    pub name: String,
    /// Actor type, used in listings and as a metric label.
    pub kind: &'static str,
    /// Condition under which the child is restarted.
    pub restart: Restart,
    pub(crate) stats: Arc<ActorStats>,
    pub(crate) start: Arc<StartFn>,
}

/// Creates a child specification. Each start calls `factory` and points `handle` at the new
/// instance.
///
/// The supervisor awaits `pre_start`, so long-running work belongs in messages or tasks.
pub fn child<A: Actor>(
    name: impl Into<String>,
    kind: &'static str,
    restart: Restart,
    handle: &Handle<A::Msg>,
    factory: impl FnMut() -> (A, A::Arguments) + Send + 'static,
) -> ChildSpec {
    build_spec(name.into(), kind, restart, handle, None, factory)
}

/// Creates the spec for a permanent child that `ractor_cluster` announces under a name that starts
/// with `prefix`.
pub(crate) fn announced_child<A: Actor>(
    name: &str,
    kind: &'static str,
    prefix: String,
    factory: impl FnMut() -> (A, A::Arguments) + Send + 'static,
) -> ChildSpec {
    let (name, handle) = (name.to_owned(), Handle::new());
    build_spec(
        name,
        kind,
        Restart::Permanent,
        &handle,
        Some(prefix),
        factory,
    )
}

/// Ractor's names are unique in a process, and a killed instance may still hold its own when its
/// successor starts, so each instance gets a serial number.
fn instance_name(prefix: &str) -> String {
    static NEXT_SERIAL: AtomicU32 = AtomicU32::new(0);
    let serial = NEXT_SERIAL.fetch_add(1, Ordering::Relaxed);
    format!("{prefix}{serial:08x}")
}

fn build_spec<A: Actor>(
    name: String,
    kind: &'static str,
    restart: Restart,
    handle: &Handle<A::Msg>,
    name_prefix: Option<String>,
    factory: impl FnMut() -> (A, A::Arguments) + Send + 'static,
) -> ChildSpec {
    let stats = handle.stats().clone();
    let handle = handle.clone();
    let factory = Mutex::new(factory);

    let start = move |supervisor: ActorCell| {
        let (inner, arguments) = (factory.lock())();
        let ractor_name = name_prefix.as_deref().map(instance_name);
        let handle = handle.clone();
        async move {
            let actor = Supervised {
                inner,
                stats: handle.stats().clone(),
            };
            let (actor, _join_handle) =
                Actor::spawn_linked(ractor_name, actor, arguments, supervisor).await?;
            Ok(handle.set(actor))
        }
        .boxed()
    };

    ChildSpec {
        name,
        kind,
        restart,
        stats,
        start: Arc::new(start),
    }
}

/// Creates the spec for a child actor that is always restarted. `name` is also used as its `kind`.
pub(crate) fn permanent_child<A: Actor>(
    name: &'static str,
    handle: &Handle<A::Msg>,
    factory: impl FnMut() -> (A, A::Arguments) + Send + 'static,
) -> ChildSpec {
    child(name, name, Restart::Permanent, handle, factory)
}

/// Like [`supervised_task`], with `name` as the kind.
pub(crate) fn task_child<F: Future<Output = ()> + Send + 'static>(
    name: &'static str,
    task: impl Fn() -> F + Clone + Send + Sync + 'static,
) -> ChildSpec {
    supervised_task(name, name, task)
}

/// Creates the spec for a child actor that runs `task`. A panic restarts the task, and stopping the
/// actor aborts it.
pub fn supervised_task<F: Future<Output = ()> + Send + 'static>(
    name: impl Into<String>,
    kind: &'static str,
    task: impl Fn() -> F + Clone + Send + Sync + 'static,
) -> ChildSpec {
    let actor = PassiveActor(move |myself: &ActorCell| {
        let mut tasks = JoinSet::new();
        tasks.spawn(FailureSignal::new(myself).monitor(task()));
        tasks
    });
    let factory = move || (actor.clone(), ());
    child(name, kind, Restart::Permanent, &Handle::new(), factory)
}

/// An actor without messages. It owns the state that the closure creates on start.
#[derive(Clone)]
pub(crate) struct PassiveActor<F>(pub(crate) F);

/// Not `()`, with which `ractor_cluster` would advertise the actor to peers.
pub(crate) struct NoMessage;

impl ractor::Message for NoMessage {}

impl<S: ractor::State, F: Fn(&ActorCell) -> S + Send + Sync + 'static> Actor for PassiveActor<F> {
    type Msg = NoMessage;
    type State = S;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<NoMessage>,
        (): (),
    ) -> Result<S, ActorProcessingErr> {
        Ok(self.0(&myself))
    }
}

pub(crate) struct Supervised<A> {
    pub(crate) inner: A,
    pub(crate) stats: Arc<ActorStats>,
}

/// Holds the actor's state so that it can be dropped as soon as the actor fails or stops.
pub(crate) struct StateSlot<A: Actor>(Option<A::State>);

impl<A: Actor> Supervised<A> {
    /// Runs a handler and converts a panic into an error.
    async fn run_handler<'a, F>(
        &self,
        slot: &'a mut StateSlot<A>,
        run: impl FnOnce(&'a mut A::State) -> F,
    ) -> HandlerResult
    where
        F: Future<Output = HandlerResult>,
    {
        let Some(state) = slot.0.as_mut() else {
            return Err("actor state was already dropped".into());
        };
        let handler = AssertUnwindSafe(async { run(state).await });
        let result = handler.catch_unwind().await;
        result.unwrap_or_else(|panic| Err(panic_message(panic.as_ref()).into()))
    }
}

type HandlerResult = Result<(), ActorProcessingErr>;

impl<A: Actor> Actor for Supervised<A> {
    type Msg = A::Msg;
    type State = StateSlot<A>;
    type Arguments = A::Arguments;

    async fn pre_start(
        &self,
        myself: ActorRef<A::Msg>,
        arguments: A::Arguments,
    ) -> Result<StateSlot<A>, ActorProcessingErr> {
        self.stats.record_start();
        Ok(StateSlot(Some(
            self.inner.pre_start(myself, arguments).await?,
        )))
    }

    async fn post_start(&self, myself: ActorRef<A::Msg>, slot: &mut StateSlot<A>) -> HandlerResult {
        self.stats.set_state(ActorState::Running);
        let result = self
            .run_handler(slot, |state| self.inner.post_start(myself, state))
            .await;
        drop_state_on_error(slot, result)
    }

    async fn post_stop(&self, myself: ActorRef<A::Msg>, slot: &mut StateSlot<A>) -> HandlerResult {
        self.stats.set_state(ActorState::Stopping);
        let result = self
            .run_handler(slot, |state| self.inner.post_stop(myself, state))
            .await;
        drop(slot.0.take());
        result
    }

    async fn handle(
        &self,
        myself: ActorRef<A::Msg>,
        message: A::Msg,
        slot: &mut StateSlot<A>,
    ) -> HandlerResult {
        self.stats.record_dequeue();
        let run = |state| async move {
            self.stats.panic_if_injected();
            self.inner.handle(myself, message, state).await
        };
        let result = self.run_handler(slot, run).await;
        drop_state_on_error(slot, result)
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<A::Msg>,
        event: SupervisionEvent,
        slot: &mut StateSlot<A>,
    ) -> HandlerResult {
        let run = |state| async move {
            self.stats.panic_if_injected();
            self.inner.handle_supervisor_evt(myself, event, state).await
        };
        let result = self.run_handler(slot, run).await;
        drop_state_on_error(slot, result)
    }
}

fn drop_state_on_error<A: Actor>(slot: &mut StateSlot<A>, result: HandlerResult) -> HandlerResult {
    if result.is_err() {
        drop(slot.0.take());
    }
    result
}

pub(super) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    format!("panic: {}", text.unwrap_or("no message"))
}
