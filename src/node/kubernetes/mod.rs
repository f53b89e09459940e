//! Lets the planner scale Kubernetes Deployments and LeaderWorkerSets. The API client needs the
//! `kubernetes` feature.

#[cfg(feature = "kubernetes")]
mod change;
#[cfg(feature = "kubernetes")]
mod ownership;
#[cfg(feature = "kubernetes")]
mod scaler;

#[cfg(feature = "kubernetes")]
pub use ownership::{DisownError, disown_replicas};
use starling_actors::planner::PlannerOptions;
use starling_cluster::mesh::Mesh;
use thiserror::Error;

use crate::config::Config;

/// No usable Kubernetes credentials were found.
#[derive(Debug, Error)]
#[error(
    "planner-deployments: {0}; run the router in a pod that mounts a service account token, or set KUBECONFIG"
)]
pub struct KubernetesError(Box<dyn std::error::Error + Send + Sync>);

/// Returns the planner's options, with a Kubernetes scaler if this is a router with Deployments to
/// scale. Sends no request, so that a node can start while the API server is down.
#[cfg_attr(not(feature = "kubernetes"), expect(unused_variables))]
pub(super) async fn planner_options(
    config: &Config,
    mesh: &Mesh,
) -> Result<PlannerOptions, KubernetesError> {
    let options = config.planner_options();

    #[cfg(feature = "kubernetes")]
    if config.roles.router && !config.planner_deployments.is_empty() {
        let client = Box::pin(kube::Client::try_default()).await;
        let client = client.map_err(|error| KubernetesError(error.into()))?;
        let scaler = scaler::KubernetesScaler::new(client, mesh, &config.planner_deployments);
        return Ok(PlannerOptions {
            scaler: Some(std::sync::Arc::new(scaler)),
            ..options
        });
    }
    Ok(options)
}
