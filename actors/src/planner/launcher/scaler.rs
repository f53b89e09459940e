//! Lets the planner start and stop workers through the cluster's launchers.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use starling_ids::{ModelId, NodeId, WorkerId};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::status::NodeStatus;
use starling_sdk::{
    CallError, LaunchedWorker, LauncherRequest, LauncherStatus, Mesh, ProfileStatus, RpcErrorKind,
    WorkerState,
};

use crate::planner::policy::ReplicaCounts;
use crate::planner::scaler::{ScaleRequest, Scaler, ScalerError};

const ROLES: [WorkerRole; 3] = [WorkerRole::Both, WorkerRole::Prefill, WorkerRole::Decode];
/// A worker that fails within this time fails the action, so the planner soon tries another node.
/// Other models wait for it.
const EARLY_FAILURE_WINDOW: Duration = Duration::from_secs(15);

/// Scales the models for which a launcher has a profile.
#[derive(Debug)]
pub struct ProfileScaler {
    /// The planner's node.
    pub mesh: Mesh,
    /// Models that count as scalable even before a launcher that offers them has joined.
    pub expected_models: BTreeSet<ModelId>,
}

impl ProfileScaler {
    /// Returns whether the published status of any node with a launcher satisfies `holds`.
    fn any_launcher(&self, holds: impl FnMut(NodeStatus) -> bool) -> bool {
        let snapshot = self.mesh.snapshot();
        let endpoint = LauncherRequest::endpoint();
        let records = snapshot.nodes.iter().map(|view| &view.record);
        records
            .filter(|record| record.instance(&endpoint).is_some())
            .filter_map(|record| NodeStatus::decode(&record.status).ok())
            .any(holds)
    }

    fn is_offered(&self, model: &ModelId, role: WorkerRole) -> bool {
        let offer = (model.clone(), role);
        self.any_launcher(|status| status.profiles.values().any(|profile| *profile == offer))
    }

    async fn launchers(&self) -> Vec<LauncherStatus> {
        let statuses = self.mesh.launcher().list().await.into_iter();
        statuses.filter_map(|(_, status)| status.ok()).collect()
    }

    async fn apply(&self, request: &ScaleRequest) -> Result<(), ScalerError> {
        let client = self.mesh.launcher();
        for worker in &request.remove {
            let stopped = client.stop(&worker.node).await;
            stopped.or_else(ignore(RpcErrorKind::NotFound))?;
        }

        let model = &request.model;
        let mut started = Vec::new();
        for role in missing_roles(request, &self.launchers().await) {
            // Asks again, because the previous worker took room from every profile of its node.
            let (node, profile) = choose(&self.launchers().await, model, role).ok_or_else(|| {
                format!("no node with --worker-profiles has room for a worker of {model} with role {role}")
            })?;
            started.push(client.start_on(&node, &profile).await?);
        }

        let watch = |worker| client.wait_until_ready(worker, EARLY_FAILURE_WINDOW);
        for result in join_all(started.iter().map(watch)).await {
            result.or_else(ignore(RpcErrorKind::DeadlineExceeded))?;
        }
        Ok(())
    }
}

impl Scaler for ProfileScaler {
    fn initial_replicas(&self, model: &ModelId) -> Option<ReplicaCounts> {
        let none = ReplicaCounts::default();
        match ROLES.map(|role| self.is_offered(model, role)) {
            [false, true, true] => Some(
                none.with_added(WorkerRole::Prefill)
                    .with_added(WorkerRole::Decode),
            ),
            [false, false, false] if !self.expected_models.contains(model) => None,
            _ => Some(none.with_added(WorkerRole::Both)),
        }
    }

    fn can_remove(&self, _model: &ModelId, worker: &WorkerId) -> bool {
        self.any_launcher(|status| status.launched.contains(&worker.node))
    }

    fn scale<'a>(&'a self, request: &'a ScaleRequest) -> BoxFuture<'a, Result<(), ScalerError>> {
        Box::pin(self.apply(request))
    }
}

fn ignore(kind: RpcErrorKind) -> impl Fn(CallError) -> Result<(), CallError> {
    move |error| match error.rpc_error() {
        Some(error) if error.kind == kind => Ok(()),
        _ => Err(error),
    }
}

/// Returns the role of each worker to start. Workers that are still starting count, so a repeated
/// request starts nothing.
fn missing_roles(request: &ScaleRequest, launchers: &[LauncherStatus]) -> Vec<WorkerRole> {
    let current = request.current();
    let shortfall = |role| (current.count(role)..request.desired.count(role)).map(move |_| role);
    let mut missing: Vec<_> = ROLES.into_iter().flat_map(shortfall).collect();

    let observed = request
        .workers
        .iter()
        .map(|worker| &worker.id)
        .chain(&request.draining);
    let observed: BTreeSet<_> = observed.map(|worker| &worker.node).collect();
    let is_pending = |worker: &&LaunchedWorker| {
        matches!(worker.state, WorkerState::Starting | WorkerState::Ready)
            && !observed.contains(&worker.node)
    };

    for launcher in launchers {
        for worker in launcher.workers.iter().filter(is_pending) {
            let profile = launcher
                .profiles
                .iter()
                .find(|profile| profile.name == worker.profile);
            let fills = |role: &WorkerRole| {
                profile.is_some_and(|profile| serves(profile, &request.model, *role))
            };
            if let Some(index) = missing.iter().position(fills) {
                missing.remove(index);
            }
        }
    }
    missing
}

/// An aggregated worker can stand in for either phase, and the planner can switch its role.
fn serves(profile: &ProfileStatus, model: &ModelId, role: WorkerRole) -> bool {
    let has_role = |role: WorkerRole| profile.role == role.to_string();
    profile.model == model.as_str() && (has_role(role) || has_role(WorkerRole::Both))
}

/// Picks a launcher and a profile. Prefers a node on which the profile has not failed, then the
/// exact role, then the most room.
fn choose(
    launchers: &[LauncherStatus],
    model: &ModelId,
    role: WorkerRole,
) -> Option<(NodeId, String)> {
    let offers = launchers.iter().flat_map(|launcher| {
        launcher
            .profiles
            .iter()
            .map(move |profile| (launcher, profile))
    });
    let usable =
        offers.filter(|(_, profile)| profile.available > 0 && serves(profile, model, role));

    let (launcher, profile) = usable.min_by_key(|(launcher, profile)| {
        let has_failed = launcher.workers.iter().any(|worker| {
            worker.profile == profile.name && matches!(worker.state, WorkerState::Failed(_))
        });
        (
            has_failed,
            profile.role != role.to_string(),
            Reverse(profile.available),
        )
    })?;
    Some((launcher.node.clone(), profile.name.clone()))
}
