//! The Kubernetes workloads that `--planner-deployments` names.

use starling_ids::ModelId;
use starling_protocol::disagg::WorkerRole;

/// The kinds of Kubernetes workload that the planner scales.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum WorkloadKind {
    /// A replica is a pod.
    Deployment,
    /// A replica is an engine group, whose leader pod runs the worker.
    LeaderWorkerSet,
}

/// A Kubernetes workload whose replicas each run one worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeploymentTarget {
    /// Kind of the workload.
    pub kind: WorkloadKind,
    /// Name of the workload.
    pub name: String,
    /// Role in which its workers start.
    pub role: WorkerRole,
    /// Model that its workers serve.
    pub model: ModelId,
}

impl DeploymentTarget {
    /// Parses `[lws/]NAME[:ROLE]=MODEL`. The model comes last because it may contain `:`.
    pub fn parse(text: &str) -> Option<Self> {
        let (deployment, model) = text.split_once('=')?;
        let (name, role) = deployment.split_once(':').unwrap_or((deployment, "both"));
        let (kind, name) = match name.strip_prefix("lws/") {
            Some(name) => (WorkloadKind::LeaderWorkerSet, name),
            None => (WorkloadKind::Deployment, name),
        };
        let is_valid = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
        if name.is_empty() || !name.bytes().all(is_valid) {
            return None;
        }
        Some(Self {
            kind,
            name: name.to_owned(),
            role: role.parse().ok()?,
            model: ModelId::new(model).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deployment_target_has_an_optional_role_and_any_model_name() {
        let parse = |text| {
            DeploymentTarget::parse(text)
                .map(|target| format!("{} {} {}", target.name, target.role, target.model))
        };
        assert_eq!(parse("pool=org/m:8b").unwrap(), "pool both org/m:8b");
        assert_eq!(parse("p-1:prefill=m").unwrap(), "p-1 prefill m");
        let set = DeploymentTarget::parse("lws/pool:decode=m").unwrap();
        assert_eq!(
            (set.kind, &*set.name),
            (WorkloadKind::LeaderWorkerSet, "pool")
        );
        for text in ["pool", "=m", "pool=", "pool:encode=m", "../pods=m"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
