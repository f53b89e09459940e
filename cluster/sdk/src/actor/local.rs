//! The [`Actor`] trait and handles to local actors.
//!
//! [`ActorHost`] adapts an [`Actor`] to ractor and runs under the `sdk` supervisor. A restart
//! constructs a new actor value: its state and queued messages are lost, and pending calls fail.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use ractor::{ActorProcessingErr, ActorRef};
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::Handle;
use starling_cluster::transport::stream::RpcError;
use starling_ids::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};

use super::lifecycle::{ActorStatus, StopReason};
use super::link_owners::{ActorIdentity, with_actor_identity};
use crate::actor::monitor::Monitor;
use crate::actor::registry::SdkRegistry;
use crate::call_context::{CallInfo, current_call};

const MAILBOX_CAPACITY: usize = 1_024;
/// Timeout of [`ActorHandle::call`], capped by the deadline of the inbound request being handled.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A stateful actor that handles one request at a time, like an OTP `gen_server`.
pub trait Actor: Send + 'static {
    /// The message type that the actor accepts.
    type Request: Serialize + DeserializeOwned + Send + Sync + 'static;
    /// The value returned to callers.
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// Runs on every start and restart, before the first request. An error fails the start.
    fn started(&mut self) -> impl Future<Output = Result<(), RpcError>> + Send {
        async { Ok(()) }
    }

    /// Handles one request. An error is returned to the caller and leaves the actor running. A
    /// panic crashes the actor, and the supervisor applies its restart policy.
    fn handle(
        &mut self,
        request: Self::Request,
    ) -> impl Future<Output = Result<Self::Reply, RpcError>> + Send;

    /// Runs after the last request on a graceful stop.
    fn stopped(&mut self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// A queued request with its reply channel and call context.
pub(crate) struct Envelope<A: Actor> {
    request: A::Request,
    /// `None` for fire-and-forget messages.
    reply: Option<oneshot::Sender<Result<A::Reply, RpcError>>>,
    call: Option<Arc<CallInfo>>,
    _permit: OwnedSemaphorePermit,
}

impl<A: Actor> ractor::Message for Envelope<A> {}

/// The ractor actor that wraps a user's [`Actor`].
pub(crate) struct ActorHost<A>(pub(crate) PhantomData<fn() -> A>);

/// Constructs the actor on every start.
pub(crate) type ActorConstructor<A> = Arc<dyn Fn() -> Result<A, RpcError> + Send + Sync>;

/// Start arguments. The constructor runs in `pre_start`, so that its panics cannot crash the
/// supervisor.
pub(crate) struct HostArgs<A> {
    pub(crate) constructor: ActorConstructor<A>,
    pub(crate) status: Arc<watch::Sender<ActorStatus>>,
    pub(crate) node: NodeId,
    pub(crate) name: Arc<str>,
}

pub(crate) struct HostState<A> {
    actor: A,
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
    type Msg = Envelope<A>;
    type State = HostState<A>;
    type Arguments = HostArgs<A>;

    async fn pre_start(
        &self,
        _myself: ActorRef<Envelope<A>>,
        args: HostArgs<A>,
    ) -> Result<HostState<A>, ActorProcessingErr> {
        let epoch_guard = EpochGuard::begin(args.status);
        let identity = Arc::new(ActorIdentity {
            node: args.node,
            name: args.name,
            epoch: epoch_guard.epoch,
        });
        let actor = with_actor_identity(identity.clone(), async {
            let mut actor = (args.constructor)()?;
            actor.started().await?;
            Ok::<A, RpcError>(actor)
        });
        Ok(HostState {
            actor: actor.await?,
            identity,
            epoch_guard,
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<Envelope<A>>,
        message: Envelope<A>,
        state: &mut HostState<A>,
    ) -> Result<(), ActorProcessingErr> {
        let Envelope {
            request,
            reply,
            call,
            _permit,
        } = message;

        if reply.as_ref().is_some_and(oneshot::Sender::is_closed) {
            return Ok(());
        }

        let handler = with_actor_identity(state.identity.clone(), state.actor.handle(request));
        let result = match call {
            Some(call) => call.scope(handler).await,
            None => handler.await,
        };

        match (reply, result) {
            (Some(reply), result) => {
                if reply.send(result).is_err() {
                    tracing::debug!("caller dropped before the actor replied");
                }
            }
            (None, Err(error)) => {
                tracing::warn!(%error, "actor failed to handle a one-way message")
            }
            (None, Ok(_)) => {}
        }
        Ok(())
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<Envelope<A>>,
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

    /// Sends a request and waits up to 60 s for the reply.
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
        self.mailbox.try_enqueue(request, None)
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
    pub(super) handle: Handle<Envelope<A>>,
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
        self.handle.cast(Envelope {
            request,
            reply: None,
            call,
            _permit: permit,
        })?;
        Ok(())
    }

    fn try_enqueue(
        &self,
        request: A::Request,
        reply: Option<oneshot::Sender<Result<A::Reply, RpcError>>>,
    ) -> Result<(), RpcError> {
        let full_error = |_| RpcError::overloaded("actor mailbox is full").retry_after_ms(100);
        let permit = self
            .permits
            .clone()
            .try_acquire_owned()
            .map_err(full_error)?;
        self.handle.cast(Envelope {
            request,
            reply,
            call: current_call(),
            _permit: permit,
        })?;
        Ok(())
    }

    pub(crate) async fn call(&self, request: A::Request) -> Result<A::Reply, RpcError> {
        let remaining = current_call()
            .and_then(|call| call.time_left())
            .map_or(CALL_TIMEOUT, |remaining| remaining.min(CALL_TIMEOUT));
        let (reply, reply_rx) = oneshot::channel();
        self.try_enqueue(request, Some(reply))?;
        match tokio::time::timeout(remaining, reply_rx).await {
            Ok(Ok(result)) => result,
            // `Unavailable` would invite a retry, but the request may already have had side
            // effects.
            Ok(Err(_)) => Err(RpcError::internal("actor exited before replying")),
            Err(_) => Err(RpcError::deadline_exceeded("actor call timed out")),
        }
    }
}
