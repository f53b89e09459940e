//! Runs spawned actors, and provides handles to them on their own node.
//!
//! [`ActorHost`] adapts an [`Actor`] to ractor and runs under the `sdk` supervisor. A restart
//! constructs a new actor value: its state and queued messages are lost, and pending calls fail.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use ractor::{ActorProcessingErr, ActorRef};
use starling_cluster::mesh::{Mesh, WeakMesh};
use starling_cluster::supervision::Handle;
use starling_cluster::transport::stream::RpcError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::definition::{Actor, ActorContext, ActorSender, Replies};
use super::envelope::{Envelope, MAILBOX_CAPACITY, mailbox_full};
use super::lifecycle::{ActorStatus, StopReason};
use super::link_owners::{ActorIdentity, with_actor_identity};
use crate::actor::monitor::Monitor;
use crate::actor::registry::SdkRegistry;
use crate::call::context::{CallInfo, current_call};

/// Timeout of [`ActorHandle::call`] outside a handler.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A message that holds its place in the mailbox until it is dropped.
pub(crate) struct QueuedMessage<A: Actor> {
    envelope: Envelope<A>,
    _permit: OwnedSemaphorePermit,
}

impl<A: Actor> ractor::Message for QueuedMessage<A> {}

/// The ractor actor that wraps a user's [`Actor`].
pub(crate) struct ActorHost<A>(pub(crate) PhantomData<fn() -> A>);

/// Constructs the actor on every start.
pub(crate) type ActorConstructor<A> = Arc<dyn Fn() -> Result<A, RpcError> + Send + Sync>;

/// Start arguments. The constructor runs in `pre_start`, so that its panics cannot crash the
/// supervisor.
pub(crate) struct HostArgs<A: Actor> {
    pub(crate) constructor: ActorConstructor<A>,
    pub(crate) status: Arc<watch::Sender<ActorStatus>>,
    pub(crate) mesh: WeakMesh,
    pub(crate) mailbox: Mailbox<A>,
    pub(crate) name: Arc<str>,
}

pub(crate) struct HostState<A: Actor> {
    actor: A,
    context: ActorContext<A>,
    identity: Arc<ActorIdentity>,
    epoch_guard: EpochGuard,
}

/// Marks the actor as exited on drop, including on panic. `epoch` counts the actor's starts.
struct EpochGuard {
    status: Arc<watch::Sender<ActorStatus>>,
    epoch: u64,
    clean_exit: bool,
}

impl EpochGuard {
    fn begin(status: Arc<watch::Sender<ActorStatus>>) -> Self {
        let mut epoch = 0;
        status.send_modify(|status| {
            status.epoch += 1;
            epoch = status.epoch;
        });
        Self {
            status,
            epoch,
            clean_exit: false,
        }
    }
}

impl Drop for EpochGuard {
    fn drop(&mut self) {
        self.status.send_modify(|status| {
            status.running = false;
            status.last_exited_epoch = self.epoch;
            status.failed = !self.clean_exit;
        });
    }
}

impl<A: Actor> ractor::Actor for ActorHost<A> {
    type Msg = QueuedMessage<A>;
    type State = HostState<A>;
    type Arguments = HostArgs<A>;

    async fn pre_start(
        &self,
        _myself: ActorRef<QueuedMessage<A>>,
        args: HostArgs<A>,
    ) -> Result<HostState<A>, ActorProcessingErr> {
        let epoch_guard = EpochGuard::begin(args.status);
        let mesh = args.mesh.upgrade().ok_or("the node has shut down")?;
        let identity = Arc::new(ActorIdentity {
            node: mesh.node().clone(),
            name: args.name.clone(),
            epoch: epoch_guard.epoch,
        });
        let sender = ActorSender::new(move |request| args.mailbox.send(request));
        let mut context = ActorContext::new(mesh, args.name, sender);

        let actor = with_actor_identity(identity.clone(), async {
            let mut actor = (args.constructor)()?;
            actor.started(&mut context).await?;
            Ok::<A, RpcError>(actor)
        });
        Ok(HostState {
            actor: actor.await?,
            context,
            identity,
            epoch_guard,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<QueuedMessage<A>>,
        message: QueuedMessage<A>,
        state: &mut HostState<A>,
    ) -> Result<(), ActorProcessingErr> {
        if message.envelope.is_abandoned() {
            return Ok(());
        }

        let (turn, mut responder) = message.envelope.open();
        let running = turn.run(&mut state.actor, &mut state.context, &mut responder);
        let result = with_actor_identity(state.identity.clone(), running).await;
        responder.respond(result);

        if state.context.is_stopping() {
            myself.stop(None);
        }
        Ok(())
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<QueuedMessage<A>>,
        state: &mut HostState<A>,
    ) -> Result<(), ActorProcessingErr> {
        with_actor_identity(state.identity.clone(), state.actor.stopped()).await;
        state.epoch_guard.clean_exit = true;
        Ok(())
    }
}

/// A handle to a local actor. Cheap to clone and valid across restarts. Dropping it does not stop
/// the actor.
#[derive(derive_more::Debug)]
#[debug("ActorHandle({name})")]
pub struct ActorHandle<A: Actor> {
    pub(crate) mesh: Mesh,
    pub(crate) name: String,
    pub(super) mailbox: Mailbox<A>,
}

impl<A: Actor> Clone for ActorHandle<A> {
    fn clone(&self) -> Self {
        Self {
            mesh: self.mesh.clone(),
            name: self.name.clone(),
            mailbox: self.mailbox.clone(),
        }
    }
}

impl<A: Actor> ActorHandle<A> {
    /// Returns the actor's name, which is unique on this node.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Sends a request and waits for the reply: inside a handler until its deadline, otherwise for
    /// 60 s.
    ///
    /// # Errors
    /// Returns the handler's error, or one of these kinds:
    /// - `Unavailable`: the actor is stopped or restarting.
    /// - `Internal`: the actor exited while the request was queued or running.
    /// - `Overloaded`: the mailbox is full.
    /// - `DeadlineExceeded`: the timeout or the deadline of the inbound request being handled
    ///   expired.
    pub async fn call(&self, request: A::Request) -> Result<A::Reply, RpcError> {
        self.mailbox.call(request).await
    }

    /// Sends a message without waiting for a reply, like OTP's `cast`. `Ok` means that the message
    /// is in the mailbox of a running actor.
    pub fn send(&self, request: A::Request) -> Result<(), RpcError> {
        self.mailbox.send(request)
    }

    /// Sends a request and returns the replies that the handler [emits](ActorContext::emit). Fails
    /// like [`Self::call`], but has no timeout.
    pub fn stream(&self, request: A::Request) -> Result<Replies<A::Reply>, RpcError> {
        self.mailbox.stream(request)
    }

    /// Subscribes to the actor's lifecycle events.
    pub fn monitor(&self) -> Monitor {
        let node = self.mesh.node();
        Monitor::new(&self.mesh, node, self.mesh.incarnation(), &self.name)
    }

    /// Stops the actor after its current request, discarding queued ones. Returns `false` if it was
    /// already stopped.
    pub async fn stop(&self) -> Result<bool, RpcError> {
        SdkRegistry::from_mesh(&self.mesh)
            .stop(&self.mesh, &self.name, StopReason::Requested)
            .await
    }
}

/// Bounds ractor's unbounded mailbox with a semaphore.
pub(crate) struct Mailbox<A: Actor> {
    pub(super) handle: Handle<QueuedMessage<A>>,
    permits: Arc<Semaphore>,
}

impl<A: Actor> Clone for Mailbox<A> {
    fn clone(&self) -> Self {
        Self {
            handle: self.handle.clone(),
            permits: self.permits.clone(),
        }
    }
}

impl<A: Actor> Mailbox<A> {
    pub(crate) fn new() -> Self {
        Self {
            handle: Handle::new(),
            permits: Arc::new(Semaphore::new(MAILBOX_CAPACITY)),
        }
    }

    /// Enqueues a one-way message, waiting for capacity. Fails if the actor is not running.
    pub(crate) async fn enqueue(
        &self,
        request: A::Request,
        call: Option<Arc<CallInfo>>,
    ) -> Result<(), RpcError> {
        let closed_error = |_| RpcError::unavailable("actor mailbox is closed");
        let permit = self
            .permits
            .clone()
            .acquire_owned()
            .await
            .map_err(closed_error)?;
        self.handle.cast(QueuedMessage {
            envelope: Envelope::one_way(request, call),
            _permit: permit,
        })?;
        Ok(())
    }

    fn try_enqueue(&self, envelope: Envelope<A>) -> Result<(), RpcError> {
        let permit = self.permits.clone().try_acquire_owned();
        self.handle.cast(QueuedMessage {
            envelope,
            _permit: permit.map_err(|_| mailbox_full())?,
        })?;
        Ok(())
    }

    fn send(&self, request: A::Request) -> Result<(), RpcError> {
        self.try_enqueue(Envelope::one_way(request, current_call()))
    }

    pub(crate) async fn call(&self, request: A::Request) -> Result<A::Reply, RpcError> {
        let remaining = current_call().and_then(|call| call.time_left());
        let (envelope, reply) = Envelope::call(request);
        self.try_enqueue(envelope)?;
        let reply = tokio::time::timeout(remaining.unwrap_or(CALL_TIMEOUT), reply).await;
        reply.map_err(|_| RpcError::deadline_exceeded("actor call timed out"))?
    }

    pub(crate) fn stream(&self, request: A::Request) -> Result<Replies<A::Reply>, RpcError> {
        let (envelope, replies) = Envelope::stream(request);
        self.try_enqueue(envelope)?;
        Ok(replies)
    }
}
