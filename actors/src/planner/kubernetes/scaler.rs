//! Applies scale requests through the Kubernetes API.
//!
//! Needs `get` and `patch` on `deployments/scale` or `leaderworkersets/scale`, and `list` and
//! `delete` on `pods`.

use std::time::Duration;

use futures::future::BoxFuture;
use itertools::Itertools;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams,
};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use starling_cluster::discovery::InstanceKind;
use starling_cluster::mesh::Mesh;
use starling_ids::{ModelId, NodeId, WorkerId};
use thiserror::Error;

use super::change::{
    DeploymentChange, DeploymentState, PodState, RemovalError, added_workers, group_ordinal,
    is_pod_of,
};
use super::target::{DeploymentTarget, WorkloadKind};
use crate::planner::policy::ReplicaCounts;
use crate::planner::scaler::{ScaleRequest, Scaler, ScalerError};

/// Deadline for reading and changing one Deployment.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Deadline for the check before a drain, during which the planner evaluates no model.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Error)]
enum ScaleError {
    #[error("{}", describe(.0))]
    Client(#[from] kube::Error),
    #[error("the API server did not respond within {0:?}")]
    Timeout(Duration),
    #[error(transparent)]
    Removal(#[from] RemovalError),
    #[error("the drained node {0} has no pod; stop its process")]
    PodNotFound(NodeId),
    #[error("the API server reported no pod selector")]
    NoSelector,
    #[error(
        "the drained pod was deleted, but a rollout or a newer group prevents lowering the replica count"
    )]
    NotLowered,
}

fn describe(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) if status.is_forbidden() => format!(
            "{}; grant get and patch on deployments/scale or leaderworkersets/scale, and list and delete on pods",
            status.message
        ),
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

/// Scales workloads in the client's default namespace.
#[derive(derive_more::Debug)]
#[debug("KubernetesScaler({targets:?})")]
pub(super) struct KubernetesScaler {
    mesh: Mesh,
    deployments: Api<DynamicObject>,
    leader_worker_sets: Api<DynamicObject>,
    pods: Api<Pod>,
    targets: Vec<DeploymentTarget>,
}

impl KubernetesScaler {
    pub(super) fn new(client: Client, mesh: &Mesh, targets: &[DeploymentTarget]) -> Self {
        Self {
            mesh: mesh.clone(),
            deployments: workload_api(client.clone(), WorkloadKind::Deployment),
            leader_worker_sets: workload_api(client.clone(), WorkloadKind::LeaderWorkerSet),
            pods: Api::default_namespaced(client),
            targets: targets.to_vec(),
        }
    }

    fn api(&self, target: &DeploymentTarget) -> &Api<DynamicObject> {
        match target.kind {
            WorkloadKind::Deployment => &self.deployments,
            WorkloadKind::LeaderWorkerSet => &self.leader_worker_sets,
        }
    }

    /// Returns whether a group with a higher ordinal than that of `worker` runs a worker.
    fn has_later_group(&self, target: &DeploymentTarget, worker: &WorkerId) -> bool {
        let ordinal = |node: &NodeId| group_ordinal(target, node.as_str());
        let snapshot = self.mesh.snapshot();
        let mut workers = snapshot.instances(InstanceKind::Worker);
        workers.any(|(view, _)| ordinal(&view.record.node) > ordinal(&worker.node))
    }

    fn targets_of(&self, model: &ModelId) -> Vec<&DeploymentTarget> {
        let targets = self.targets.iter();
        targets.filter(|target| target.model == *model).collect()
    }

    fn target_of(&self, model: &ModelId, worker: &WorkerId) -> Option<&DeploymentTarget> {
        let mut targets = self.targets_of(model).into_iter();
        targets.find(|target| is_pod_of(target, worker.node.as_str()))
    }

    /// Returns whether the pod existed.
    async fn delete_pod(&self, pod: &str) -> Result<bool, ScaleError> {
        match self.pods.delete(pod, &DeleteParams::default()).await {
            Ok(_) => {
                tracing::info!(pod, "deleted drained pod");
                Ok(true)
            }
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    async fn read_state(&self, target: &DeploymentTarget) -> Result<DeploymentState, ScaleError> {
        let scale = self.api(target).get_scale(&target.name).await?;
        let selector = scale.status.and_then(|status| status.selector);
        let params = ListParams::default().labels(&selector.ok_or(ScaleError::NoSelector)?);
        let pods = self.pods.list(&params).await?;
        // The API server omits a count of zero.
        let replicas = scale.spec.and_then(|spec| spec.replicas);
        Ok(DeploymentState {
            replicas: replicas.map_or(0, i32::unsigned_abs),
            pods: pods
                .iter()
                .filter_map(|pod| active_pod(target, pod))
                .collect(),
        })
    }

    async fn scale_deployment(
        &self,
        target: &DeploymentTarget,
        request: &ScaleRequest,
        added: u32,
    ) -> Result<(), ScaleError> {
        let name = target.name.as_str();
        let state = self.read_state(target).await?;
        let change = DeploymentChange::new(&state, request, added);

        for pod in &change.delete {
            self.delete_pod(pod).await?;
        }

        if change.replicas != state.replicas {
            let patch = Patch::Merge(json!({"spec": {"replicas": change.replicas}}));
            let params = PatchParams::default();
            self.api(target).patch_scale(name, &params, &patch).await?;
            tracing::info!(
                deployment = name,
                from = state.replicas,
                to = change.replicas,
                "scaled {}",
                target.kind
            );
        } else if !change.delete.is_empty() {
            return Err(ScaleError::NotLowered);
        }

        // A pod whose labels changed after the drain is not a replica any more, but still runs.
        for worker in &request.remove {
            let pod = worker.node.as_str();
            if is_pod_of(target, pod) && !state.has_pod(worker) && !self.delete_pod(pod).await? {
                return Err(ScaleError::PodNotFound(worker.node.clone()));
            }
        }

        Ok(())
    }
}

impl Scaler for KubernetesScaler {
    fn initial_replicas(&self, model: &ModelId) -> Option<ReplicaCounts> {
        let roles = self.targets_of(model).into_iter().map(|target| target.role);
        let replicas = roles.fold(ReplicaCounts::default(), ReplicaCounts::with_added);
        (replicas.total() > 0).then_some(replicas)
    }

    fn can_remove(&self, model: &ModelId, worker: &WorkerId) -> bool {
        let target = self.target_of(model, worker);
        target.is_some_and(|target| !self.has_later_group(target, worker))
    }

    fn check_removal<'a>(
        &'a self,
        model: &'a ModelId,
        worker: &'a WorkerId,
    ) -> BoxFuture<'a, Result<(), ScalerError>> {
        Box::pin(async move {
            let target = self.target_of(model, worker);
            let target = target.ok_or_else(|| format!("no Deployment runs worker {worker}"))?;
            let checking = async { Ok(self.read_state(target).await?.check_removal(worker)?) };
            with_timeout(target, CHECK_TIMEOUT, Box::pin(checking)).await
        })
    }

    fn scale<'a>(&'a self, request: &'a ScaleRequest) -> BoxFuture<'a, Result<(), ScalerError>> {
        Box::pin(async move {
            let targets = self.targets_of(&request.model);
            // One failing Deployment must not leave the drained pods of the others running.
            let mut errors = Vec::new();
            for target in &targets {
                let added = added_workers(target, &targets, request);
                let scaling = Box::pin(self.scale_deployment(target, request, added));
                errors.extend(with_timeout(target, TIMEOUT, scaling).await.err());
            }
            for worker in &request.remove {
                if self.target_of(&request.model, worker).is_none() {
                    errors.push(ScaleError::PodNotFound(worker.node.clone()).into());
                }
            }
            if errors.is_empty() {
                Ok(())
            } else {
                Err(errors.iter().join("; ").into())
            }
        })
    }
}

/// Returns the API of one kind of workload in the client's default namespace.
pub(super) fn workload_api(client: Client, kind: WorkloadKind) -> Api<DynamicObject> {
    let resource = match kind {
        WorkloadKind::Deployment => ApiResource::erase::<Deployment>(&()),
        WorkloadKind::LeaderWorkerSet => {
            let set = GroupVersionKind::gvk("leaderworkerset.x-k8s.io", "v1", "LeaderWorkerSet");
            ApiResource::from_gvk(&set)
        }
    };
    Api::default_namespaced_with(client, &resource)
}

/// Runs `operation` under a deadline, and names the Deployment in its error.
async fn with_timeout(
    target: &DeploymentTarget,
    limit: Duration,
    operation: BoxFuture<'_, Result<(), ScaleError>>,
) -> Result<(), ScalerError> {
    let result = tokio::time::timeout(limit, operation).await;
    let result = result.unwrap_or(Err(ScaleError::Timeout(limit)));
    result.map_err(|error| format!("{} {}: {error}", target.kind, target.name).into())
}

/// Returns the pod's state, or `None` if it no longer counts as a replica.
fn active_pod(target: &DeploymentTarget, pod: &Pod) -> Option<PodState> {
    let status = pod.status.as_ref();
    let phase = status.and_then(|status| status.phase.as_deref());
    if pod.metadata.deletion_timestamp.is_some() || matches!(phase, Some("Succeeded" | "Failed")) {
        return None;
    }
    let conditions = status.and_then(|status| status.conditions.as_deref());
    let mut conditions = conditions.unwrap_or_default().iter();
    let revision_label = match target.kind {
        WorkloadKind::Deployment => "pod-template-hash",
        WorkloadKind::LeaderWorkerSet => "leaderworkerset.sigs.k8s.io/template-revision-hash",
    };
    Some(PodState {
        name: pod.name_any(),
        ordinal: group_ordinal(target, &pod.name_any()),
        template_hash: pod.labels().get(revision_label).cloned(),
        is_ready: conditions
            .any(|condition| condition.type_ == "Ready" && condition.status == "True"),
    })
}
