//! Computes the change to one Deployment that a scale request calls for.
//!
//! A lower replica count alone does not select a pod: the ReplicaSet controller treats
//! `pod-deletion-cost` as a hint, which ranks below readiness. So the drained pod is deleted by
//! name first. The count is then lowered to the number of started pods, which leaves the controller
//! only pods that are still starting to delete, such as the replacement that it has just created.
//!
//! A LeaderWorkerSet counts groups, each represented by its leader pod, and always removes the one
//! with the highest ordinal. Only that group is drained, and lowering the count deletes it.
//!
//! Counts derive from the pods, not from the previous count, so a repeated request changes nothing.

use itertools::Itertools;
use starling_ids::{NodeId, WorkerId};
use starling_protocol::disagg::WorkerRole;
use thiserror::Error;

use super::target::{DeploymentTarget, WorkloadKind};
use crate::planner::scaler::ScaleRequest;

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
    #[error("a LeaderWorkerSet removes its last group first, and {0} does not lead that group")]
    NotLast(NodeId),
}

impl DeploymentState {
    /// Checks that deleting the pod of `worker` would shrink the Deployment.
    pub(super) fn check_removal(&self, worker: &WorkerId) -> Result<(), RemovalError> {
        let Some(pod) = self.pods.iter().find(|pod| pod.runs_any([worker])) else {
            return Err(RemovalError::NoPod(worker.node.clone()));
        };

        let is_later = |other: &PodState| other.is_ready && other.ordinal > pod.ordinal;
        if self.is_rolling_out() {
            Err(RemovalError::RollingOut)
        } else if self.pods.iter().any(is_later) {
            Err(RemovalError::NotLast(worker.node.clone()))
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
    /// The index of the pod's group in a LeaderWorkerSet. `None` in a Deployment.
    pub(super) ordinal: Option<u32>,
    /// Identifies the revision of the pod's template.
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
        let started = kept.iter().filter(|pod| pod.is_ready || is_worker(pod));
        let first_drained = drained.iter().filter_map(|pod| pod.ordinal).min();

        let replicas = if added > 0 {
            state.replicas.max(num_workers.saturating_add(added))
        } else if drained.is_empty() || state.is_rolling_out() {
            state.replicas
        } else if let Some(first_drained) = first_drained {
            let needed = started.filter_map(|pod| pod.ordinal?.checked_add(1));
            state.replicas.min(needed.fold(first_drained, u32::max))
        } else {
            state.replicas.min(count(started))
        };

        // A drained group that the count retains is deleted, so that a new one replaces it.
        let delete = drained
            .iter()
            .filter(|pod| pod.ordinal.is_none_or(|ordinal| ordinal < replicas));
        Self {
            delete: delete.map(|pod| pod.name.clone()).collect(),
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

/// Returns whether `pod` has the form `DEPLOYMENT-HASH-SUFFIX`, or leads a group of `target`.
pub(super) fn is_pod_of(target: &DeploymentTarget, pod: &str) -> bool {
    match target.kind {
        WorkloadKind::Deployment => pod.rsplitn(3, '-').nth(2) == Some(&target.name),
        WorkloadKind::LeaderWorkerSet => group_ordinal(target, pod).is_some(),
    }
}

/// Parses the name of a LeaderWorkerSet's leader pod, which is `SET-ORDINAL`.
pub(super) fn group_ordinal(target: &DeploymentTarget, pod: &str) -> Option<u32> {
    let (set, ordinal) = pod.rsplit_once('-')?;
    let is_leader = target.kind == WorkloadKind::LeaderWorkerSet && set == target.name;
    ordinal.parse().ok().filter(|_| is_leader)
}

#[cfg(test)]
mod tests {
    use starling_ids::{Incarnation, ModelId};

    use super::*;
    use crate::planner::policy::{ReplicaCounts, WorkerObservation};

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
            ordinal: name
                .strip_prefix("set-")
                .map(|ordinal| ordinal.parse().unwrap()),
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
        assert!(state.has_pod(&worker_id("b")) && !state.has_pod(&unlisted));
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
            kind: WorkloadKind::Deployment,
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
    fn leader_worker_set_shrinks_from_its_last_started_group() {
        let state = deployment(&["set-0", "set-1"], &["set-2"]);
        assert_eq!(state.check_removal(&worker_id("set-1")), Ok(()));
        let first = worker_id("set-0");
        assert_eq!(
            state.check_removal(&first),
            Err(RemovalError::NotLast(first.node.clone()))
        );

        let remove = |request| DeploymentChange::new(&state, &request, 0);
        assert_eq!(remove(request(&["set-0"], &["set-1"])), change(&[], 1));
        assert_eq!(
            remove(request(&["set-0", "set-2"], &["set-1"])),
            change(&["set-1"], 3)
        );
    }

    #[test]
    fn pods_are_matched_to_their_workload_by_name() {
        let mut target = DeploymentTarget {
            kind: WorkloadKind::Deployment,
            name: "pool".to_owned(),
            role: WorkerRole::Both,
            model: ModelId::new("m").unwrap(),
        };
        assert!(is_pod_of(&target, "pool-5d8f7c9b6d-x2x7q"));
        for other in ["pool-big-5d8f7c9b6d-x2x7q", "pool-0", "pools-5d8f-x2x7q"] {
            assert!(!is_pod_of(&target, other), "{other}");
        }

        target.kind = WorkloadKind::LeaderWorkerSet;
        assert!(is_pod_of(&target, "pool-10") && !is_pod_of(&target, "pool-10-1"));
    }
}
