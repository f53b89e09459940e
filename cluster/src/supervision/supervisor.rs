//! One-for-one supervisor actor: starts children, restarts failed ones and stops them in reverse
//! order.
//!
//! Exceeding the restart limit fails the supervisor, which escalates to its parent or, at the root,
//! stops the node. A failed supervisor's children are killed. After a restart it recreates the
//! permanent and transient children from their specifications.

use std::sync::Arc;
use std::time::Instant;

use ractor::{Actor, ActorCell, ActorProcessingErr, ActorRef, SupervisionEvent};
use starling_metrics::Metric;
use tokio::task::JoinSet;

use super::restart_policy::FailureLog;
use super::supervisor_handle::{Reply, SupervisorError, SupervisorMsg, SupervisorShared, stop};
use super::{ActorState, ChildSpec, Restart};

pub(crate) struct Supervisor;

pub(crate) struct State {
    shared: Arc<SupervisorShared>,
    children: Vec<Child>,
    failures: FailureLog,
    /// Restart timers and child shutdown tasks.
    tasks: JoinSet<()>,
}

struct Child {
    spec: ChildSpec,
    cell: Option<ActorCell>,
    started: Instant,
    consecutive_failures: u32,
    /// Incremented for each scheduled restart, so that stale restart timers are ignored.
    epoch: u64,
    /// `Some` while the child is being removed.
    removal_waiters: Option<Vec<Reply>>,
}

impl Actor for Supervisor {
    type Msg = SupervisorMsg;
    type State = State;
    type Arguments = Arc<SupervisorShared>;

    async fn pre_start(
        &self,
        myself: ActorRef<SupervisorMsg>,
        shared: Arc<SupervisorShared>,
    ) -> Result<State, ActorProcessingErr> {
        // Temporary children do not survive a supervisor restart.
        let (restartable, temporary): (Vec<_>, Vec<_>) = shared
            .specs()
            .iter()
            .cloned()
            .partition(|spec| spec.restart != Restart::Temporary);
        temporary.iter().for_each(|spec| shared.unregister(spec));
        let mut state = State {
            shared,
            children: Vec::new(),
            failures: FailureLog::default(),
            tasks: JoinSet::new(),
        };
        for spec in restartable {
            spec.stats.record_restart();
            state.start(&myself, spec).await?;
        }
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<SupervisorMsg>,
        message: SupervisorMsg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        while state.tasks.try_join_next().is_some() {}
        match message {
            SupervisorMsg::Add(spec, reply) => {
                let result = state.add(&myself, *spec).await;
                reply.send(result).ok();
            }
            SupervisorMsg::Remove(name, reply) => state.remove(&name, reply),
            SupervisorMsg::Restart { name, epoch } => {
                return state.restart(&myself, &name, epoch).await;
            }
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<SupervisorMsg>,
        event: SupervisionEvent,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match event {
            SupervisionEvent::ActorFailed(cell, error) => {
                state.on_child_exit(&myself, &cell, Some(error.to_string()))
            }
            SupervisionEvent::ActorTerminated(cell, last_state, reason) => {
                // Release the child's resources before its replacement starts.
                drop(last_state);
                state.on_child_exit(&myself, &cell, reason.filter(|reason| reason == "killed"))
            }
            _ => Ok(()),
        }
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<SupervisorMsg>,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        state.tasks.abort_all();
        for child in state.children.drain(..).rev() {
            if let Some(cell) = &child.cell {
                stop(cell, state.shared.policy.stop_timeout).await;
            }
            state.shared.unregister(&child.spec);
        }
        Ok(())
    }
}

impl State {
    fn child_index(&self, name: &str) -> Option<usize> {
        self.children
            .iter()
            .position(|child| child.spec.name == name)
    }

    async fn add(
        &mut self,
        myself: &ActorRef<SupervisorMsg>,
        spec: ChildSpec,
    ) -> Result<(), SupervisorError> {
        let path = self.shared.child_path(&spec.name);
        if self.child_index(&spec.name).is_some() {
            return Err(SupervisorError::Duplicate(path));
        }
        self.shared.specs().push(spec.clone());
        let started = self.start(myself, spec.clone()).await;
        started.map_err(|error| {
            self.shared.unregister(&spec);
            SupervisorError::Start {
                path,
                reason: error.to_string(),
            }
        })
    }

    async fn start(
        &mut self,
        myself: &ActorRef<SupervisorMsg>,
        spec: ChildSpec,
    ) -> Result<(), ActorProcessingErr> {
        let path = self.shared.child_path(&spec.name);
        spec.stats.set_path(&path);
        spec.stats.set_state(ActorState::Starting);
        let cell = (spec.start)(myself.get_cell()).await?;
        self.shared
            .registry
            .insert(&path, spec.kind, spec.stats.clone(), cell.clone());
        let started = Instant::now();
        self.children.push(Child {
            spec,
            cell: Some(cell),
            started,
            consecutive_failures: 0,
            epoch: 0,
            removal_waiters: None,
        });
        Ok(())
    }

    /// Stops the child in a task to keep the supervisor responsive. [`Self::on_child_exit`]
    /// completes the removal.
    fn remove(&mut self, name: &str, reply: Reply) {
        let Some(index) = self.child_index(name) else {
            let error = SupervisorError::Unknown(self.shared.child_path(name));
            reply.send(Err(error)).ok();
            return;
        };
        let child = &mut self.children[index];
        let Some(cell) = child.cell.clone() else {
            let child = self.children.remove(index);
            self.shared.unregister(&child.spec);
            reply.send(Ok(())).ok();
            return;
        };
        child.spec.stats.set_state(ActorState::Stopping);
        if let Some(waiters) = child.removal_waiters.as_mut() {
            waiters.push(reply);
            return;
        }
        child.removal_waiters = Some(vec![reply]);
        let timeout = self.shared.policy.stop_timeout;
        self.tasks.spawn(async move { stop(&cell, timeout).await });
    }

    fn on_child_exit(
        &mut self,
        myself: &ActorRef<SupervisorMsg>,
        cell: &ActorCell,
        failure: Option<String>,
    ) -> Result<(), ActorProcessingErr> {
        let has_cell = |child: &Child| child.cell.as_ref() == Some(cell);
        let Some(index) = self.children.iter().position(has_cell) else {
            return Ok(());
        };
        let child = &mut self.children[index];
        child.cell = None;

        let should_restart = match child.spec.restart {
            Restart::Permanent => true,
            Restart::Transient => failure.is_some(),
            Restart::Temporary => false,
        };

        if child.removal_waiters.is_some() || !should_restart {
            let child = self.children.remove(index);
            self.shared.unregister(&child.spec);
            if let Some(reason) = failure {
                tracing::warn!(actor = %child.spec.stats.path(), reason, "actor failed");
            }
            for reply in child.removal_waiters.into_iter().flatten() {
                reply.send(Ok(())).ok();
            }
            return Ok(());
        }

        let reason = failure.as_deref().unwrap_or("exited normally");
        self.schedule_restart(myself, index, reason)
    }

    /// Schedules a restart, or fails the supervisor if the restart limit is exceeded.
    fn schedule_restart(
        &mut self,
        myself: &ActorRef<SupervisorMsg>,
        index: usize,
        reason: &str,
    ) -> Result<(), ActorProcessingErr> {
        let now = Instant::now();
        let policy = self.shared.policy;
        let child = &mut self.children[index];
        let path = child.spec.stats.path();
        child.spec.stats.set_state(ActorState::Restarting);

        if self.failures.record(now, &policy) {
            tracing::error!(actor = %path, reason, "restart limit exceeded; failing the supervisor");
            return Err(format!(
                "{} failures within {:?}, most recently in {path}: {reason}",
                policy.max_failures + 1,
                policy.window
            )
            .into());
        }

        let healthy = now.saturating_duration_since(child.started) >= policy.healthy_after;
        child.consecutive_failures = if healthy {
            1
        } else {
            child.consecutive_failures.saturating_add(1)
        };
        child.epoch += 1;
        let delay = policy.delay(child.consecutive_failures);
        tracing::warn!(actor = %path, reason, delay_ms = delay.as_millis() as u64, "actor failed, will be restarted");

        let myself = myself.clone();
        let name = child.spec.name.clone();
        let epoch = child.epoch;
        self.tasks.spawn(async move {
            tokio::time::sleep(delay).await;
            myself
                .send_message(SupervisorMsg::Restart { name, epoch })
                .ok();
        });
        Ok(())
    }

    async fn restart(
        &mut self,
        myself: &ActorRef<SupervisorMsg>,
        name: &str,
        epoch: u64,
    ) -> Result<(), ActorProcessingErr> {
        let due =
            |child: &Child| child.spec.name == name && child.epoch == epoch && child.cell.is_none();
        let Some(index) = self.children.iter().position(due) else {
            return Ok(());
        };

        let spec = self.children[index].spec.clone();
        spec.stats.record_restart();
        metrics::counter!(Metric::ActorRestarts.name(), "kind" => spec.kind).increment(1);

        let started = (spec.start)(myself.get_cell()).await;
        self.children[index].started = Instant::now();
        let cell = match started {
            Ok(cell) => cell,
            Err(error) => return self.schedule_restart(myself, index, &error.to_string()),
        };

        let registry = &self.shared.registry;
        registry.insert(&spec.stats.path(), spec.kind, spec.stats, cell.clone());
        self.children[index].cell = Some(cell);
        Ok(())
    }
}
