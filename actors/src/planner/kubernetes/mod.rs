//! Lets the planner scale Kubernetes Deployments and LeaderWorkerSets. The API client needs the
//! `kubernetes` feature.

// Needs no client, so its tests run in every build.
#[cfg(any(test, feature = "kubernetes"))]
mod change;
#[cfg(feature = "kubernetes")]
mod ownership;
#[cfg(feature = "kubernetes")]
mod scaler;
mod target;

#[cfg(feature = "kubernetes")]
pub use ownership::{DisownError, disown_replicas};
pub use target::{DeploymentTarget, WorkloadKind};
use thiserror::Error;

/// No usable Kubernetes credentials were found.
#[derive(Debug, Error)]
#[error(
    "planner-deployments: {0}; run the router in a pod that mounts a service account token, or set KUBECONFIG"
)]
pub struct KubernetesError(Box<dyn std::error::Error + Send + Sync>);

/// Returns a scaler for `targets`. Sends no request, so that a node can start while the API server
/// is down.
#[cfg(feature = "kubernetes")]
pub async fn create_scaler(
    mesh: &starling_cluster::mesh::Mesh,
    targets: &[DeploymentTarget],
) -> Result<std::sync::Arc<dyn crate::planner::scaler::Scaler>, KubernetesError> {
    let client = Box::pin(kube::Client::try_default()).await;
    let client = client.map_err(|error| KubernetesError(error.into()))?;
    Ok(std::sync::Arc::new(scaler::KubernetesScaler::new(
        client, mesh, targets,
    )))
}
