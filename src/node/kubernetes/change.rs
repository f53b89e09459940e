//! Computes the change to one Deployment that a scale request calls for.
//!
//! A lower replica count alone does not select a pod: the ReplicaSet controller treats
//! `pod-deletion-cost` as a hint, which ranks below readiness. So the drained pod is deleted by
//! name first. The count is then lowered to the number of started pods, which leaves the controller
//! only pods that are still starting to delete, such as the replacement that it has just created.
//!
//! Counts derive from the pods, not from the previous count, so a repeated request changes nothing.

use itertools::Itertools;
use starling_actors::planner::scaler::ScaleRequest;
use starling_ids::{NodeId, WorkerId};
use starling_protocol::disagg::WorkerRole;
use thiserror::Error;

use crate::config::DeploymentTarget;

/// A Deployment's replica count and its pods that are neither terminating nor terminated.
#[derive(Debug)]
pub(super) struct DeploymentState {
    pub(super) replicas: u32,
    pub(super) pods: Vec<PodState>,
}

/// Why a worker must not be drained.
#[derive(Debug, PartialEq, Eq, Error)]
pub(super) enum RemovalError {
    #[error("a rollout is in progress; scale-down resumes once it is complete or undone")]
    RollingOut,
    #[error("the Deployment has no running pod named {0}; check the worker's --name and namespace")]
    NoPod(NodeId),
}

impl DeploymentState {
    /// Checks that deleting the pod of `worker` would shrink the Deployment.
    pub(super) fn check_removal(&self, worker: &WorkerId) -> Result<(), RemovalError> {
        if !self.has_pod(worker) {
            Err(RemovalError::NoPod(worker.node.clone()))
        } else if self.is_rolling_out() {
            Err(RemovalError::RollingOut)
        } else {
            Ok(())
        }
    }

    pub(super) fn has_pod(&self, worker: &WorkerId) -> bool {
        self.pods.iter().any(|pod| pod.runs_any([worker]))
    }

    /// During a rollout, a lower count is spread over the ReplicaSets and can hit a serving pod.
    fn is_rolling_out(&self) -> bool {
        !self.pods.iter().map(|pod| &pod.template_hash).all_equal()
    }
}

#[derive(Debug)]
pub(super) struct PodState {
    /// Also the name of the pod's Starling node.
    pub(super) name: String,
    /// Identifies the pod's ReplicaSet.
    pub(super) template_hash: Option<String>,
    pub(super) is_ready: bool,
}

/// Pods to delete, and the replica count to set afterwards.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DeploymentChange {
    pub(super) delete: Vec<String>,
    pub(super) replicas: u32,
}

impl DeploymentChange {
    /// Returns the change that adds `added` workers or removes the request's drained workers.
    pub(super) fn new(state: &DeploymentState, request: &ScaleRequest, added: u32) -> Self {
        let (drained, kept): (Vec<&PodState>, Vec<&PodState>) = state
            .pods
            .iter()
            .partition(|pod| pod.runs_any(&request.remove));
        let is_worker = |pod: &PodState| {
            let serving = request.workers.iter().map(|worker| &worker.id);
            pod.runs_any(serving.chain(&request.draining))
        };
        let num_workers = count(kept.iter().filter(|pod| is_worker(pod)));
        let num_started = count(kept.iter().filter(|pod| pod.is_ready || is_worker(pod)));
        let replicas = if added > 0 {
            state.replicas.max(num_workers.saturating_add(added))
        } else if drained.is_empty() || state.is_rolling_out() {
            state.replicas
        } else {
            state.replicas.min(num_started)
        };
        Self {
            delete: drained.iter().map(|pod| pod.name.clone()).collect(),
            replicas,
        }
    }
}

fn count(pods: impl Iterator) -> u32 {
    u32::try_from(pods.count()).unwrap_or(u32::MAX)
}

impl PodState {
    fn runs_any<'a>(&self, workers: impl IntoIterator<Item = &'a WorkerId>) -> bool {
        let mut workers = workers.into_iter();
        workers.any(|worker| worker.node.as_str() == self.name)
    }
}

/// Returns the number of workers that `target`, one of the model's `targets`, must add. The first
/// target also adds the workers of any role that has no Deployment; the planner can switch their
/// roles afterwards.
pub(super) fn added_workers(
    target: &DeploymentTarget,
    targets: &[&DeploymentTarget],
    request: &ScaleRequest,
) -> u32 {
    let current = request.current();
    let is_responsible = |role: &WorkerRole| {
        let dedicated = targets.iter().find(|other| other.role == *role);
        dedicated.or(targets.first()) == Some(&target)
    };
    [WorkerRole::Both, WorkerRole::Prefill, WorkerRole::Decode]
        .into_iter()
        .filter(is_responsible)
        .map(|role| {
            request
                .desired
                .count(role)
                .saturating_sub(current.count(role))
        })
        .sum()
}

/// Returns whether `pod` has the form `DEPLOYMENT-HASH-SUFFIX`.
pub(super) fn is_pod_of(deployment: &str, pod: &str) -> bool {
    pod.rsplitn(3, '-').nth(2) == Some(deployment)
}

#[cfg(test)]
mod tests {
    use starling_actors::planner::policy::{ReplicaCounts, WorkerObservation};
    use starling_ids::{Incarnation, ModelId};

    use super::*;

    fn worker_id(node: &str) -> WorkerId {
        let node = NodeId::new(node).unwrap();
        WorkerId { node, index: 0 }
    }

    fn request(serving: &[&str], remove: &[&str]) -> ScaleRequest {
        let worker = |node: &&str| WorkerObservation {
            id: worker_id(node),
            incarnation: Incarnation(1),
            role: WorkerRole::Both,
            single_phase: false,
            healthy: true,
            removable: true,
            rates: None,
            max_num_seqs: 1,
            max_num_batched_tokens: 1,
            blocks: 1,
            blocks_pinned: 0,
            running: 0,
            waiting: 0,
            queued_tokens: 0,
            prefilled: 0,
            generated: 0,
        };

        let remove: Vec<_> = remove.iter().copied().map(worker_id).collect();
        ScaleRequest {
            model: ModelId::new("m").unwrap(),
            leader: NodeId::new("router").unwrap(),
            sequence: 1,
            reason: String::new(),
            desired: ReplicaCounts::default(),
            workers: serving.iter().map(worker).collect(),
            draining: remove.clone(),
            remove,
        }
    }

    fn deployment(ready: &[&str], unready: &[&str]) -> DeploymentState {
        let pod = |name: &&str| PodState {
            name: (*name).to_owned(),
            template_hash: None,
            is_ready: ready.contains(name),
        };
        DeploymentState {
            replicas: (ready.len() + unready.len()) as u32,
            pods: ready.iter().chain(unready).map(pod).collect(),
        }
    }

    fn change(delete: &[&str], replicas: u32) -> DeploymentChange {
        let delete = delete.iter().map(|name| (*name).to_owned()).collect();
        DeploymentChange { delete, replicas }
    }

    #[test]
    fn scale_up_counts_own_workers_and_never_lowers_replicas() {
        let mut request = request(&["a", "elsewhere"], &[]);
        let add_one = |state, request: &_| DeploymentChange::new(&state, request, 1);
        assert_eq!(add_one(deployment(&["a"], &[]), &request), change(&[], 2));
        assert_eq!(
            add_one(deployment(&["a"], &["b"]), &request),
            change(&[], 2)
        );
        assert_eq!(
            add_one(deployment(&["a"], &["b", "c"]), &request),
            change(&[], 3)
        );
        request.draining.push(worker_id("b"));
        assert_eq!(
            add_one(deployment(&["a", "b"], &[]), &request),
            change(&[], 3)
        );
    }

    #[test]
    fn removal_keeps_every_other_pod_that_is_ready_or_serving() {
        let state = deployment(&["drained", "a", "joining"], &["b", "unschedulable"]);
        let request = request(&["a", "b"], &["drained"]);
        assert_eq!(
            DeploymentChange::new(&state, &request, 0),
            change(&["drained"], 3)
        );
    }

    #[test]
    fn repeated_removal_does_not_cancel_a_cold_start() {
        let state = deployment(&[], &["starting"]);
        let request = request(&[], &["terminating"]);
        assert_eq!(DeploymentChange::new(&state, &request, 0), change(&[], 1));
    }

    #[test]
    fn removal_during_a_rollout_keeps_the_replica_count() {
        let mut state = deployment(&["drained", "a"], &[]);
        state.pods[1].template_hash = Some("new".to_owned());
        let request = request(&["a"], &["drained"]);
        assert_eq!(
            DeploymentChange::new(&state, &request, 0),
            change(&["drained"], 2)
        );
    }

    #[test]
    fn worker_is_drained_only_if_its_pod_is_listed_and_no_rollout_runs() {
        let mut state = deployment(&["a"], &["b"]);
        assert_eq!(state.check_removal(&worker_id("a")), Ok(()));
        let unlisted = worker_id("c");
        let error = RemovalError::NoPod(unlisted.node.clone());
        assert_eq!(state.check_removal(&unlisted), Err(error));
        state.pods[1].template_hash = Some("new".to_owned());
        let error = RemovalError::RollingOut;
        assert_eq!(state.check_removal(&worker_id("a")), Err(error));
    }

    #[test]
    fn added_workers_go_to_the_deployment_of_their_role() {
        let mut request = request(&[], &[]);
        request.desired = ReplicaCounts {
            both: 4,
            prefill: 1,
            decode: 2,
        };
        let targets = [WorkerRole::Decode, WorkerRole::Prefill].map(|role| DeploymentTarget {
            name: role.to_string(),
            role,
            model: request.model.clone(),
        });
        let targets = targets.each_ref();
        assert_eq!(
            targets.map(|target| added_workers(target, &targets, &request)),
            [6, 1]
        );
    }

    #[test]
    fn pods_are_matched_to_their_deployment_by_name() {
        assert!(is_pod_of("pool", "pool-5d8f7c9b6d-x2x7q"));
        for other in ["pool-big-5d8f7c9b6d-x2x7q", "pool-0", "pools-5d8f-x2x7q"] {
            assert!(!is_pod_of("pool", other), "{other}");
        }
    }
}
