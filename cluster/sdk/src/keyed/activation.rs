//! One instance of a keyed actor, from its constructor until it stops.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;

use super::persistence::{Persistence, PersistenceFactory};
use super::protocol::from_handler;
use crate::actor::definition::{Actor, ActorContext, ActorSender};
use crate::actor::envelope::Envelope;

pub(crate) type Constructor<A> = dyn Fn(&str) -> A + Send + Sync;

pub(super) type StopSignal<A> = dyn Fn(&A) -> BoxFuture<'static, ()> + Send + Sync;

/// How the activations of a kind are created and limited.
pub(super) struct KindSpec<A> {
    pub(super) name: String,
    pub(super) constructor: Box<Constructor<A>>,
    pub(super) persistence: Option<Box<PersistenceFactory<A>>>,
    /// Identifies the store of a durable kind.
    pub(super) store_id: Option<String>,
    pub(super) stop_signal: Box<StopSignal<A>>,
    pub(super) idle_timeout: Duration,
    pub(super) handler_timeout: Duration,
    pub(super) max_activations: usize,
}

/// Why an activation ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Deactivation {
    Idle,
    /// The actor called [`ActorContext::stop`], or its stop signal resolved.
    Stopped,
    /// Another node owns the key.
    Moved,
    /// Another activation has saved a newer state.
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
    pub(super) context: ActorContext<A>,
    pub(super) stop_signal: BoxFuture<'static, ()>,
    persistence: Option<Box<dyn Persistence<A>>>,
    handler_timeout: Duration,
}

impl<A: Actor> Activation<A> {
    /// Constructs the actor, loads its state and runs [`Actor::started`].
    pub(super) async fn start(
        spec: &KindSpec<A>,
        mesh: Mesh,
        key: Arc<str>,
        myself: ActorSender<A>,
    ) -> Result<Self, RpcError> {
        let starting = async {
            let mut actor = (spec.constructor)(&key);
            let mut persistence = spec.persistence.as_ref().map(|create| create(&key));
            if let Some(persistence) = &mut persistence {
                persistence.load(&mut actor).await?;
            }

            let mut context = ActorContext::new(mesh, key, myself);
            actor.started(&mut context).await?;
            if let Some(persistence) = &mut persistence {
                persistence.save(&mut actor).await?;
            }
            Ok(Self {
                stop_signal: (spec.stop_signal)(&actor),
                actor,
                context,
                persistence,
                handler_timeout: spec.handler_timeout,
            })
        };
        let started = isolate(spec.handler_timeout, starting).await?;
        started.map_err(from_handler)
    }

    /// Returns whether the state in memory is the latest saved one. A node that was frozen or cut
    /// off cannot tell from membership alone.
    pub(super) async fn is_current(&mut self) -> Result<bool, RpcError> {
        match &mut self.persistence {
            Some(persistence) => persistence.is_current().await,
            None => Ok(true),
        }
    }

    /// Runs the handler, and saves the state before it responds.
    pub(super) async fn handle(&mut self, envelope: Envelope<A>) -> Result<(), Deactivation> {
        let (turn, responder) = envelope.open();
        let transaction = async {
            let result = turn.run(&mut self.actor, &mut self.context).await;
            match (&mut self.persistence, result.is_ok()) {
                (Some(persistence), true) => persistence.save(&mut self.actor).await?,
                (Some(persistence), false) => persistence.roll_back(&mut self.actor)?,
                (None, _) => {}
            }
            let result = result.map(|outcome| outcome.map_errors(from_handler));
            Ok(result.map_err(from_handler))
        };

        let finished = isolate(self.handler_timeout, transaction).await;
        match finished.and_then(|committed| committed) {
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

    pub(super) async fn stop(mut self, reason: Deactivation) {
        if reason != Deactivation::Failed
            && let Err(error) = isolate(self.handler_timeout, self.actor.stopped()).await
        {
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
