//! The actor that owns a node's [`Formation`] and the process of its rank.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_actors::worker::context::WorkerContext;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::FailureSignal;
use starling_metrics::Metric;
use starling_protocol::phase::WorkerPhase;
use tokio::sync::watch;

use super::directory;
use super::exit_probe::ExitProbes;
use super::formation::{
    Action, Allocator, Announcement, Formation, GroupRole, Member, Observation, Phase, StopReason,
    Ticket,
};
use crate::LaunchError;
use crate::monitor::{CHECK_INTERVAL, EngineMonitor};
use crate::options::env_var;
use crate::process::{ACTOR_KIND, ProcessSpec, RunningEngine, restart_policy};
use crate::resources::RendezvousPorts;
use crate::run_history::{Hang, Run};
use starling_backend_remote::{GroupPlan, RankAssignment};

/// State that the node shares with the actor, and that survives the actor's restarts.
pub(super) struct GroupContext {
    pub(super) plan: GroupPlan,
    pub(super) process: ProcessSpec,
    pub(super) monitor: Arc<EngineMonitor>,
    pub(super) workers: OnceLock<Vec<Arc<WorkerContext>>>,
    pub(super) is_leaving: AtomicBool,
    pub(super) status: watch::Sender<GroupStatus>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GroupStatus {
    pub(super) role: Option<GroupRole>,
    /// Whether the node has left the group and its rank has exited.
    pub(super) has_left: bool,
    pub(super) summary: String,
}

pub(super) enum GroupMsg {
    /// Rearmed only after it has been handled.
    Tick,
    /// The rank's main process exited with this status. Sent once per process.
    Exited(String),
}

impl ractor::Message for GroupMsg {}

pub(super) struct GroupActor {
    pub(super) mesh: Mesh,
    pub(super) context: Arc<GroupContext>,
}

pub(super) struct GroupState {
    formation: Formation,
    ports: RendezvousPorts,
    exit_probes: ExitProbes,
    engine: Option<RunningEngine>,
    run: Run,
    has_started: bool,
}

impl Allocator for RendezvousPorts {
    fn ticket(&mut self) -> Ticket {
        Ticket(rand::random())
    }

    fn port(&mut self) -> Option<u16> {
        let port = self.advance();
        port.inspect_err(|error| tracing::error!(%error, "cannot start the engine group"))
            .ok()
    }
}

impl Actor for GroupActor {
    type Msg = GroupMsg;
    type State = GroupState;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<GroupMsg>,
        (): (),
    ) -> Result<GroupState, ActorProcessingErr> {
        let local = Member {
            node: self.mesh.node().clone(),
            address: self.mesh.address(),
            state: Announcement {
                spec: self.context.plan.spec,
                rank: self.context.plan.rank,
                role: self.context.status.borrow().role,
                phase: Phase::Stopped,
                is_serving: false,
                is_leaving: false,
                is_busy: false,
                omits_connector: self.context.monitor.fallback.has_stepped_down(),
                has_failed_start: false,
            },
        };

        let silence_timeout = self.context.monitor.history.timeouts.hang;
        myself.send_after(Duration::ZERO, || GroupMsg::Tick);
        Ok(GroupState {
            formation: Formation::new(local, restart_policy(), silence_timeout),
            exit_probes: ExitProbes::default(),
            ports: RendezvousPorts::new(),
            engine: None,
            run: Run::default(),
            has_started: false,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<GroupMsg>,
        message: GroupMsg,
        state: &mut GroupState,
    ) -> Result<(), ActorProcessingErr> {
        let mut peers = directory::members(&self.mesh.snapshot(), &self.context.plan.name);
        peers.retain(|member| member.node != *self.mesh.node());

        let action = match message {
            GroupMsg::Tick => {
                myself.send_after(CHECK_INTERVAL, || GroupMsg::Tick);
                self.step(state, &peers)
            }
            GroupMsg::Exited(status) => state
                .formation
                .stop(StopReason::Exited(status), Instant::now()),
        };

        // Published first, so that routers and the other ranks react while this rank terminates.
        let summary = state.formation.status(&peers);
        self.publish(&state.formation, &summary);

        match action {
            Some(Action::Start(assignment)) => self.start_rank(&myself, state, assignment),
            Some(Action::Stop(reason)) => {
                let tail = stop_rank(state, &reason).await;
                if self.steps_down(&state.formation, &reason) {
                    state.formation.omit_connector();
                } else {
                    self.record_failure(&state.run, reason, tail);
                }
            }
            None => {}
        }

        self.report(state.formation.announcement(), summary);
        Ok(())
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<GroupMsg>,
        state: &mut GroupState,
    ) -> Result<(), ActorProcessingErr> {
        stop_rank(state, &StopReason::Drained).await;
        Ok(())
    }
}

impl GroupActor {
    fn workers(&self) -> &[Arc<WorkerContext>] {
        self.context.workers.get().map_or(&[], Vec::as_slice)
    }

    fn step(&self, state: &mut GroupState, peers: &[Member]) -> Option<Action> {
        if self.context.is_leaving.load(Ordering::Relaxed) {
            state.formation.leave();
        }
        if self.context.plan.has_local_ranks && state.formation.announcement().role.is_some() {
            state.formation.pin_rank();
        }

        if let Some(hang) = self.find_hang(state) {
            return state.formation.stop(StopReason::Hung(hang), Instant::now());
        }

        let exited = state.exit_probes.take_exited();
        let silent = state.formation.silent_members();
        state.exit_probes.start(silent.map(|member| member.address));

        let workers = self.workers();
        let observation = Observation {
            now: Instant::now(),
            peers,
            exited: &exited,
            is_engine_up: !workers.is_empty()
                && !workers
                    .iter()
                    .any(|worker| worker.phase() == WorkerPhase::Down),
            in_flight: workers.iter().map(|worker| worker.num_in_flight()).sum(),
        };
        state.formation.step(&observation, &mut state.ports)
    }

    fn find_hang(&self, state: &mut GroupState) -> Option<Hang> {
        let monitor = &self.context.monitor;
        let engine = state.engine.as_ref()?;
        let announcement = state.formation.announcement();
        if matches!(announcement.phase, Phase::Leading(_)) || !self.workers().is_empty() {
            monitor.check(&mut state.run, engine.take_has_printed())
        } else {
            monitor.check_follower(&mut state.run, announcement.is_serving)
        }
    }

    /// Any rank may be the first to refuse the connector, so the leader counts the loss of each.
    fn steps_down(&self, formation: &Formation, reason: &StopReason) -> bool {
        let monitor = &self.context.monitor;
        let announcement = formation.announcement();
        if announcement.role != Some(GroupRole::Leader)
            || announcement.omits_connector
            || !monitor.is_first_start()
            || *reason == StopReason::Drained
        {
            return false;
        }

        // This node may already have stepped down under an earlier leader.
        monitor.fallback.step_down(reason);
        monitor.fallback.has_stepped_down()
    }

    /// Counts only this node's own failures, so that healthy members stay up.
    fn record_failure(&self, run: &Run, reason: StopReason, tail: String) {
        let error = match reason {
            StopReason::Exited(status) => LaunchError::Exited { status, tail },
            StopReason::Hung(hang) => LaunchError::Hung { hang, tail },
            StopReason::RankLost(_) | StopReason::Drained => return,
        };
        self.context.monitor.record_failure(run, error);
    }

    fn publish(&self, formation: &Formation, summary: &str) {
        for worker in self.workers() {
            worker.set_suspended(!formation.admits_requests());
        }
        let plan = &self.context.plan;
        directory::publish(&self.mesh, plan, formation.announcement(), summary);
    }

    fn report(&self, announcement: &Announcement, summary: String) {
        let status = GroupStatus {
            role: announcement.role,
            has_left: announcement.is_leaving && !announcement.is_running(),
            summary,
        };
        if *self.context.status.borrow() != status {
            tracing::info!(
                "{}",
                directory::describe(&self.context.plan.name, &status.summary)
            );
            self.context.status.send_replace(status);
        }
    }

    fn start_rank(
        &self,
        myself: &ActorRef<GroupMsg>,
        state: &mut GroupState,
        assignment: RankAssignment,
    ) {
        let plan = &self.context.plan;
        let args = plan.rank_args(assignment);
        tracing::info!(added_flags = %args.join(" "), "starting the engine");
        state.run = Run::default();
        if std::mem::replace(&mut state.has_started, true) {
            metrics::counter!(Metric::ActorRestarts.name(), "kind" => ACTOR_KIND).increment(1);
        }

        let fallback = &self.context.monitor.fallback;
        let omits_connector = state.formation.announcement().omits_connector;
        if omits_connector {
            fallback.step_down(&"the group's first start failed");
        }

        let mut spec = fallback.select(&self.context.process, omits_connector);
        spec.args.extend(args);
        for &name in plan.address_variables() {
            if env_var(name).is_none() {
                spec.env.push((name, self.mesh.address().ip().to_string()));
            }
        }

        let actor = myself.clone();
        let on_exit = move |status| drop(actor.send_message(GroupMsg::Exited(status)));
        match RunningEngine::spawn(&spec, &FailureSignal::new(myself), on_exit.clone()) {
            Ok(engine) => state.engine = Some(engine),
            Err(error) => {
                tracing::error!("{}", LaunchError::Spawn(spec.program, error));
                on_exit("the command could not be run".to_owned());
            }
        }
    }
}

/// Terminates the rank with a short grace period, because its peers are stopping too and its
/// requests fail over only once it has exited. Returns its last output.
async fn stop_rank(state: &mut GroupState, reason: &StopReason) -> String {
    let Some(mut engine) = state.engine.take() else {
        return String::new();
    };

    if *reason == StopReason::Drained {
        tracing::info!(%reason, "stopping the engine");
    } else {
        tracing::warn!(%reason, "stopping the engine to restart its group");
    }
    engine.abort().await
}
