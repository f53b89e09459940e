//! A queued request, and the channels that return its replies.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::OptionFuture;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt, stream};
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use super::definition::{Actor, ActorContext, Replies};
use crate::call::context::{CallInfo, current_call};

/// Emitted replies that may wait for the caller.
const EMIT_BUFFER: usize = 16;
/// The time that a one-way message has for the calls that it makes.
const ONE_WAY_DEADLINE: Duration = Duration::from_secs(600);

/// Converts an error of the actor's own code. `StaleIncarnation` signals to a caller that its request has
/// not run, so the caller would send it again.
pub(crate) fn from_handler(mut error: RpcError) -> RpcError {
    if error.kind == RpcErrorKind::StaleIncarnation {
        error.kind = RpcErrorKind::Unavailable;
    }
    error
}

/// What a successful handler leaves for its caller.
pub(crate) struct Outcome<Reply> {
    reply: Reply,
    continuation: Option<Replies<Reply>>,
}

impl<Reply: 'static> Outcome<Reply> {
    /// Converts the errors of the continuation.
    pub(crate) fn map_errors(mut self, convert: fn(RpcError) -> RpcError) -> Self {
        self.continuation = self
            .continuation
            .map(|replies| replies.map_err(convert).boxed());
        self
    }
}

pub(crate) type TurnResult<Reply> = Result<Outcome<Reply>, RpcError>;

pub(crate) struct Envelope<A: Actor> {
    turn: Turn<A>,
    responder: Responder<A::Reply>,
    /// Set if the message is dropped once the activation that sent it has ended.
    activation: Option<Weak<()>>,
    pub(crate) queued_at: Instant,
}

/// The handling of one request.
pub(crate) struct Turn<A: Actor> {
    pub(crate) request: A::Request,
    pub(crate) call: Option<Arc<CallInfo>>,
    emitted: Option<mpsc::Sender<A::Reply>>,
}

/// Ends a call. Holds nothing for a one-way message.
pub(crate) struct Responder<Reply>(Option<oneshot::Sender<TurnResult<Reply>>>);

impl<A: Actor> Envelope<A> {
    pub(crate) fn one_way(request: A::Request, call: Option<Arc<CallInfo>>) -> Self {
        Self {
            turn: Turn {
                request,
                call,
                emitted: None,
            },
            responder: Responder(None),
            activation: None,
            queued_at: Instant::now(),
        }
    }

    /// A message of an activation to itself. Its successor would otherwise continue a periodic
    /// timer, in addition to the one that it sets in `started`.
    pub(crate) fn to_self(request: A::Request, activation: Weak<()>) -> Self {
        Self {
            activation: Some(activation),
            ..Self::one_way(request, current_call())
        }
    }

    pub(crate) fn call(
        request: A::Request,
    ) -> (
        Self,
        impl Future<Output = Result<A::Reply, RpcError>> + Send + use<A>,
    ) {
        let (envelope, outcome) = Self::with_outcome(request);
        (envelope, outcome.map_ok(|outcome| outcome.reply))
    }

    pub(crate) fn stream(request: A::Request) -> (Self, Replies<A::Reply>) {
        let (mut envelope, outcome) = Self::with_outcome(request);
        let (sender, mut receiver) = mpsc::channel(EMIT_BUFFER);
        envelope.turn.emitted = Some(sender);

        let emitted = stream::poll_fn(move |cx| receiver.poll_recv(cx)).map(Ok);
        let continuation = outcome.map_ok(|outcome| stream::iter(outcome.continuation).flatten());
        let replies = emitted.chain(continuation.try_flatten_stream());
        (envelope, replies.boxed())
    }

    fn with_outcome(
        request: A::Request,
    ) -> (
        Self,
        impl Future<Output = TurnResult<A::Reply>> + Send + use<A>,
    ) {
        let (sender, receiver) = oneshot::channel();
        let mut envelope = Self::one_way(request, current_call());
        envelope.responder = Responder(Some(sender));

        // `Unavailable` would invite a retry, but the request may already have had side effects.
        let exited = |_| Err(RpcError::internal("actor exited before replying"));
        (envelope, receiver.unwrap_or_else(exited))
    }

    pub(crate) fn request(&self) -> &A::Request {
        &self.turn.request
    }

    pub(crate) fn is_one_way(&self) -> bool {
        self.responder.0.is_none()
    }

    /// Returns the actors that wait for the reply.
    pub(crate) fn callers(&self) -> &[(String, u64)] {
        match &self.turn.call {
            Some(call) if !self.is_one_way() => &call.context.callers,
            _ => &[],
        }
    }

    /// Returns whether the sender has gone.
    pub(crate) fn is_abandoned(&self) -> bool {
        let activation = self.activation.as_ref();
        self.responder.is_closed()
            || activation.is_some_and(|activation| activation.strong_count() == 0)
    }

    pub(crate) fn open(mut self) -> (Turn<A>, Responder<A::Reply>) {
        if self.is_one_way() {
            self.turn.call = self.turn.call.map(|call| call.renewed(ONE_WAY_DEADLINE));
        }
        (self.turn, self.responder)
    }

    /// Passes a one-way message to `send`, within the call that it came from.
    pub(crate) async fn resend<F: Future>(self, send: impl FnOnce(A::Request) -> F) -> F::Output {
        let Turn { request, call, .. } = self.open().0;
        let sending = async move { send(request).await };
        match call {
            Some(call) => call.scope(sending).await,
            None => sending.await,
        }
    }

    /// Fails the request without running it.
    pub(crate) fn reject(self, error: RpcError) {
        self.responder.respond(Err(error));
    }
}

impl<A: Actor> Turn<A> {
    pub(crate) async fn run(
        self,
        actor: &mut A,
        context: &mut ActorContext<A>,
        responder: &mut Responder<A::Reply>,
    ) -> TurnResult<A::Reply> {
        context.emitted = self.emitted;
        let is_cancellable = actor.is_cancellable(&self.request);
        let interrupt = context.checkpoints().and_then(|saved| saved.interrupt());
        let interrupted = OptionFuture::from(interrupt.as_deref().map(Notify::notified));
        let handler = actor.handle(self.request, context);
        let handler = match self.call {
            Some(call) => call.scope(handler).left_future(),
            None => handler.right_future(),
        };
        let result = tokio::select! {
            biased;
            result = handler => result,
            () = responder.closed(), if is_cancellable => {
                Err(RpcError::unavailable("the caller canceled the request"))
            }
            Some(()) = interrupted, if is_cancellable => {
                Err(RpcError::unavailable("the actor is moving, and will resume from its checkpoint"))
            }
        };

        context.is_deleting &= result.is_ok();
        context.emitted = None;
        let continuation = context.continuation.get_mut().take();
        result.map(|reply| Outcome {
            reply,
            continuation,
        })
    }
}

impl<Reply> Responder<Reply> {
    pub(crate) fn is_closed(&self) -> bool {
        self.0.as_ref().is_some_and(oneshot::Sender::is_closed)
    }

    async fn closed(&mut self) {
        match &mut self.0 {
            Some(sender) => sender.closed().await,
            None => std::future::pending().await,
        }
    }

    pub(crate) fn respond(self, result: TurnResult<Reply>) {
        match (self.0, result) {
            (Some(sender), result) => {
                if sender.send(result).is_err() {
                    tracing::debug!("caller dropped before the actor replied");
                }
            }
            (None, Err(error)) => {
                tracing::warn!(%error, "actor failed to handle a one-way message");
            }
            (None, Ok(_)) => {}
        }
    }
}
