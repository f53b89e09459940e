//! Launcher operations for the CLI and Python, which are not cluster members themselves.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_ids::{LabelSelector, NodeId};
use starling_sdk::{LaunchedWorker, LauncherStatus, Mesh, RpcError};

/// An operation on the cluster's launchers.
#[derive(Debug, Serialize, Deserialize)]
pub enum LauncherCommand {
    /// Lists the launchers with their profiles and workers.
    List,
    /// Starts a worker on the node that has the most room.
    Start {
        /// The name of the worker's profile.
        profile: String,
        /// Restricts the nodes by their labels.
        selector: Option<String>,
        /// How long to wait for the worker to be ready. Zero does not wait.
        wait_ms: u32,
    },
    /// Drains and stops the worker with this node name.
    Stop(NodeId),
}

/// The result of a [`LauncherCommand`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct LauncherReport {
    /// Set by `List`.
    pub launchers: Vec<LauncherStatus>,
    /// The launchers that did not respond to `List`, and why.
    pub missing: Vec<(NodeId, String)>,
    /// Set by `Start`.
    pub started: Option<LaunchedWorker>,
}

impl LauncherCommand {
    /// Runs the command from the node of `mesh`.
    pub async fn execute(self, mesh: &Mesh) -> Result<LauncherReport, RpcError> {
        let launcher = mesh.launcher();
        let mut report = LauncherReport::default();
        match self {
            Self::List => {
                for (node, status) in launcher.list().await {
                    match status {
                        Ok(status) => report.launchers.push(status),
                        Err(error) => report.missing.push((node, error.to_string())),
                    }
                }
            }
            Self::Start {
                profile,
                selector,
                wait_ms,
            } => {
                let worker = launcher
                    .start(&profile, &parse_selector(selector.as_deref())?)
                    .await?;
                if wait_ms > 0 {
                    launcher
                        .wait_until_ready(&worker, Duration::from_millis(wait_ms.into()))
                        .await?;
                }
                report.started = Some(worker);
            }
            Self::Stop(node) => launcher.stop(&node).await?,
        }
        Ok(report)
    }
}

/// Parses a caller's label selector. `None` matches every node.
pub fn parse_selector(text: Option<&str>) -> Result<LabelSelector, RpcError> {
    let selector = text.map(LabelSelector::parse).transpose();
    let invalid = |error| RpcError::invalid(format!("the label selector {error}"));
    Ok(selector.map_err(invalid)?.unwrap_or_default())
}
