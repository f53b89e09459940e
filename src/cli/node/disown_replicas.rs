//! `starling disown-replicas`, the Helm chart's hook for a change of a replica count's owner.

use clap::Args;

use crate::cli::error::CliError;
use crate::config::WorkloadKind;
use crate::node::disown_replicas;

/// Leave the replica counts of Kubernetes workloads without a field manager.
#[derive(Debug, Args)]
pub(crate) struct DisownReplicasArgs {
    /// A Deployment in the current namespace.
    #[arg(long, value_name = "NAME")]
    deployment: Vec<String>,
    /// A LeaderWorkerSet in the current namespace.
    #[arg(long, value_name = "NAME")]
    leader_worker_set: Vec<String>,
}

impl DisownReplicasArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        for (kind, names) in [
            (WorkloadKind::Deployment, self.deployment),
            (WorkloadKind::LeaderWorkerSet, self.leader_worker_set),
        ] {
            for name in names {
                Box::pin(disown_replicas(kind, &name))
                    .await
                    .map_err(|error| CliError::Failed(format!("{kind} {name}: {error}")))?;
            }
        }
        Ok(())
    }
}
