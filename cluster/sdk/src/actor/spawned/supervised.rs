//! Puts a spawned actor's task in the node's supervision tree, as `sdk/NAME`.
//!
//! The [`Shell`] is the supervisor's child, and receives none of the actor's requests. It ends when
//! the activation does, so the supervisor's restart policy decides whether another one starts. No
//! user code runs in `pre_start`: the supervisor waits for that, so a `started` that called a
//! restarting sibling would keep the sibling from restarting.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use ractor::{ActorProcessingErr, ActorRef};
use starling_cluster::mesh::WeakMesh;
use starling_cluster::supervision::{ChildSpec, FailureSignal, Handle, Restart, child};
use starling_cluster::transport::stream::RpcError;
use starling_ids::{LabelSelector, NodeId};
use tokio::sync::{Mutex, Notify, OwnedMutexGuard, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::lifecycle::{ActorStatus, StopReason};
use super::link_owners::{ActorIdentity, with_actor_identity};
use super::registry::RegistrationGuard;
use crate::actor::activation::{Activation, Deactivation};
use crate::actor::definition::Actor;
use crate::actor::mailbox::Mailbox;
use crate::actor::run_loop::{Pinned, serve};
use crate::actor::spec::{ActorSpec, Constructor};

/// Stands for the kind of every spawned actor in metrics, spans and call cycles.
pub(super) const KIND: &str = "sdk";
/// Time allowed for the constructor and `started`.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// What outlives the activations of a spawned actor.
pub(super) struct SpawnedActor<A: Actor> {
    pub(super) mesh: WeakMesh,
    pub(super) node: NodeId,
    pub(super) name: Arc<str>,
    pub(super) constructor: Arc<Constructor<A>>,
    /// Locked by each activation, because the task of a killed one ends only when it next yields.
    pub(super) mailbox: Arc<Mutex<Mailbox<A>>>,
    pub(super) status: Arc<watch::Sender<ActorStatus>>,
}

/// An activation that has started. It is dropped before the next one gets the mailbox.
struct Started<A: Actor> {
    activation: Activation<A>,
    mailbox: OwnedMutexGuard<Mailbox<A>>,
}

impl<A: Actor> SpawnedActor<A> {
    /// Starts the first activation, and returns the child that runs it and its successors.
    pub(super) async fn start_child(
        self,
        restart: Restart,
        handle: &Handle<Exited>,
        registration: RegistrationGuard,
    ) -> Result<ChildSpec, RpcError> {
        let actor = Arc::new(self);
        let epoch = actor.begin_epoch();
        let starting = actor.activate(epoch.stop.clone());
        let started = with_actor_identity(epoch.identity.clone(), Box::pin(starting)).await?;

        let name = actor.name.to_string();
        let mut first = Some((epoch, Some(started)));
        let next_run = move || {
            let _owned_by_child_spec = &registration;
            let (epoch, started) = first.take().unwrap_or_else(|| (actor.begin_epoch(), None));
            (Shell(actor.clone()), Run { epoch, started })
        };
        Ok(child(name, "sdk-actor", restart, handle, next_run))
    }

    fn begin_epoch(&self) -> Epoch {
        let mut epoch = 0;
        self.status
            .send_modify(|status| epoch = status.begin_epoch());
        Epoch {
            identity: Arc::new(ActorIdentity {
                node: self.node.clone(),
                name: self.name.clone(),
                epoch,
            }),
            stop: Arc::default(),
            status: self.status.clone(),
            outcome: StopReason::Failed,
        }
    }

    async fn activate(&self, stop: Arc<Notify>) -> Result<Started<A>, RpcError> {
        let mesh = self.mesh.upgrade();
        let mesh = mesh.ok_or_else(|| RpcError::unavailable("the node has shut down"))?;
        let mut spec = ActorSpec::new(&mesh, KIND, self.constructor.clone());
        spec.stop_signal = Box::new(move |_| {
            let stop = stop.clone();
            async move { stop.notified().await }.boxed()
        });
        let spec = Arc::new(spec);

        let starting = async {
            let mailbox = self.mailbox.clone().lock_owned().await;
            let name = self.name.clone();
            let selector = LabelSelector::default();
            let activation = Activation::start(&spec, name, selector, None, &mailbox).await?;
            Ok::<_, RpcError>(Started {
                activation: activation.expect("only a durable actor can skip its start"),
                mailbox,
            })
        };
        let started = timeout(START_TIMEOUT, starting).await.map_err(|_| {
            RpcError::deadline_exceeded(format!("the actor did not start within {START_TIMEOUT:?}"))
        })??;

        self.status.send_modify(|status| status.starts += 1);
        Ok(started)
    }

    /// Runs one activation to its end, after starting it if need be.
    async fn run(&self, started: Option<Started<A>>, stop: Arc<Notify>) -> Deactivation {
        let started = match started {
            Some(started) => Ok(started),
            None => Box::pin(self.activate(stop)).await,
        };
        let mut started = match started {
            Ok(started) => started,
            Err(error) => {
                tracing::warn!(actor = %self.name, %error, "failed to restart an actor");
                return Deactivation::Failed;
            }
        };

        let Err(reason) = serve(&mut started.activation, &mut started.mailbox, &mut Pinned).await;
        Box::pin(started.activation.stop(reason, &mut Vec::new())).await;
        reason
    }
}

/// One attempt to start and run the actor. Dropping it reports the exit to monitors.
struct Epoch {
    identity: Arc<ActorIdentity>,
    /// Ends the activation after its current request.
    stop: Arc<Notify>,
    status: Arc<watch::Sender<ActorStatus>>,
    /// `Failed` until the shell has stopped gracefully, because a killed shell runs no code.
    outcome: StopReason,
}

impl Drop for Epoch {
    fn drop(&mut self) {
        self.status
            .send_modify(|status| status.end_epoch(self.identity.epoch, self.outcome));
    }
}

/// The ractor actor that stands for a spawned actor.
struct Shell<A: Actor>(Arc<SpawnedActor<A>>);

struct Run<A: Actor> {
    epoch: Epoch,
    /// `None` for a restart.
    started: Option<Started<A>>,
}

struct ShellState {
    task: JoinSet<()>,
    epoch: Epoch,
}

/// The task's report that its activation has ended.
pub(super) struct Exited(Deactivation);

impl ractor::Message for Exited {}

impl<A: Actor> ractor::Actor for Shell<A> {
    type Msg = Exited;
    type State = ShellState;
    type Arguments = Run<A>;

    async fn pre_start(
        &self,
        myself: ActorRef<Exited>,
        run: Run<A>,
    ) -> Result<ShellState, ActorProcessingErr> {
        let Run { epoch, started } = run;
        let failure = FailureSignal::new(&myself.get_cell());
        let actor = self.0.clone();
        let stop = epoch.stop.clone();
        let running = with_actor_identity(epoch.identity.clone(), async move {
            let reason = Box::pin(actor.run(started, stop)).await;
            myself.send_message(Exited(reason)).ok();
        });

        let mut task = JoinSet::new();
        task.spawn(failure.monitor(running));
        Ok(ShellState { task, epoch })
    }

    async fn handle(
        &self,
        myself: ActorRef<Exited>,
        exited: Exited,
        _: &mut ShellState,
    ) -> Result<(), ActorProcessingErr> {
        if exited.0 == Deactivation::Failed {
            return Err("the actor panicked or failed to start".into());
        }
        myself.stop(None);
        Ok(())
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<Exited>,
        state: &mut ShellState,
    ) -> Result<(), ActorProcessingErr> {
        state.epoch.stop.notify_one();
        state.task.join_next().await;
        state.epoch.outcome = StopReason::Finished;
        Ok(())
    }
}
