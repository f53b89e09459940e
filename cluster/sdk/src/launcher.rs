//! Starts and stops workers on other nodes.
//!
//! A node with `--worker-profiles` runs a launcher. A request can only name one of the profiles that
//! the node's operator has configured. Each worker is a child process that joins as its own node.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use itertools::Itertools;
use serde::{Deserialize, Serialize};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{EndpointName, LabelSelector, NodeId, suggest};
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::discovery::initial_sync::InitialSync;
use crate::endpoint::Endpoint;
use crate::error::{CallError, RequestError};

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A request to a launcher, which responds with its [`LauncherStatus`] afterwards.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum LauncherRequest {
    /// Changes nothing.
    Status,
    /// Starts a worker, unless one with this `id` exists.
    Start {
        /// The name of one of the launcher's profiles.
        profile: String,
        /// Becomes [`LaunchedWorker::id`].
        id: u64,
    },
    /// Drains and stops the worker that runs as this node.
    Stop(NodeId),
}

impl LauncherRequest {
    /// Returns the endpoint of launchers.
    pub fn endpoint() -> EndpointName {
        EndpointName::new("starling/launcher/workers").expect("the name is valid")
    }
}

/// What one node can start, and what it has started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LauncherStatus {
    /// The launcher's node.
    pub node: NodeId,
    /// That node's labels.
    pub labels: BTreeMap<String, String>,
    /// The profiles, sorted by name.
    pub profiles: Vec<ProfileStatus>,
    /// The workers that run, and the latest failure of each profile.
    pub workers: Vec<LaunchedWorker>,
}

/// A way to start a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProfileStatus {
    /// The profile's name.
    pub name: String,
    /// The model name that its workers serve.
    pub model: String,
    /// `both`, `prefill` or `decode`.
    pub role: String,
    /// How many more of its workers fit on the node.
    pub available: usize,
}

/// A worker that a launcher has started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchedWorker {
    /// Chosen by the caller that started the worker.
    pub id: u64,
    /// The node that the worker joins as. A later worker may reuse the name.
    pub node: NodeId,
    /// The node that supervises the process.
    pub launcher: NodeId,
    /// The profile's name.
    pub profile: String,
    /// The state of the process.
    pub state: WorkerState,
}

/// The state of a launched worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
pub enum WorkerState {
    /// The worker loads its model, or restarts after a crash.
    #[display("starting")]
    Starting,
    /// The worker has joined the cluster.
    #[display("ready")]
    Ready,
    /// The worker drains.
    #[display("stopping")]
    Stopping,
    /// The worker kept exiting, for this reason. It no longer takes up room on its node.
    #[display("failed: {_0}")]
    Failed(String),
}

/// A client for the launchers of all nodes. Cheap to clone.
#[derive(Debug, Clone)]
pub struct WorkerLauncher {
    mesh: Mesh,
    client: Client<LauncherRequest, LauncherStatus>,
}

impl WorkerLauncher {
    pub(crate) fn new(mesh: &Mesh) -> Self {
        let client = Endpoint::new(mesh, LauncherRequest::endpoint()).client();
        Self {
            mesh: mesh.clone(),
            client: client.deadline(CALL_TIMEOUT),
        }
    }

    /// Returns the status of every launcher, or the error of one that did not respond.
    pub async fn list(&self) -> Vec<(NodeId, Result<LauncherStatus, CallError>)> {
        InitialSync::wait(&self.mesh).await;
        let instances = self.client.instances().into_iter();
        let query = async |node: NodeId| {
            let status = self.call(&node, LauncherRequest::Status).await;
            (node, status)
        };
        join_all(instances.map(|instance| query(instance.id.node))).await
    }

    /// Starts a worker on the node that has the most room for `profile` among those whose labels
    /// match `selector`. Returns once the process runs; see [`Self::wait_until_ready`].
    ///
    /// The worker runs until it is stopped or its launcher exits, and restarts if it crashes.
    ///
    /// # Errors
    /// `NotFound` if no such node has the profile, and `Overloaded` if none has room.
    pub async fn start(
        &self,
        profile: &str,
        selector: &LabelSelector,
    ) -> Result<LaunchedWorker, CallError> {
        let (mut launchers, silent) = self.responsive().await;
        launchers.retain(|launcher| selector.matches(&launcher.labels));

        let room = |launcher: &LauncherStatus| {
            let offered = launcher
                .profiles
                .iter()
                .find(|offered| offered.name == profile)?;
            Some((Reverse(offered.available), launcher.node.clone()))
        };
        let mut candidates: Vec<_> = launchers.iter().filter_map(room).collect();
        if candidates.is_empty() {
            let profiles = launchers.iter().flat_map(|launcher| &launcher.profiles);
            let names = profiles.map(|offered| offered.name.as_str());
            let hint = suggest::hint(profile, names, "; start a node with --worker-profiles");
            let message = format!("no node with matching labels has the profile {profile:?}{hint}");
            return Err(not_found(message, &silent));
        }

        candidates.sort();
        for (_, node) in candidates {
            match self.start_on(&node, profile).await {
                Err(error) if is_full(&error) => {}
                result => return result,
            }
        }
        let message = format!("no node has room for the profile {profile:?}; stop a worker first");
        Err(RpcError::overloaded(message).into())
    }

    /// Like [`Self::start`], on one node.
    pub async fn start_on(
        &self,
        node: &NodeId,
        profile: &str,
    ) -> Result<LaunchedWorker, CallError> {
        let id = rand::random();
        let profile = profile.to_owned();
        let status = self
            .call(node, LauncherRequest::Start { profile, id })
            .await?;

        let worker = status.workers.into_iter().find(|worker| worker.id == id);
        worker.ok_or_else(|| RpcError::internal("the launcher did not start the worker").into())
    }

    /// Waits until `worker` has loaded its model and joined the cluster.
    ///
    /// # Errors
    /// `Unavailable` if the worker failed or was stopped, and `DeadlineExceeded` after `timeout`.
    pub async fn wait_until_ready(
        &self,
        worker: &LaunchedWorker,
        timeout: Duration,
    ) -> Result<(), CallError> {
        let started = Instant::now();
        let node = &worker.node;
        loop {
            let status = match self.call(&worker.launcher, LauncherRequest::Status).await {
                Err(CallError::Request(RequestError::Deadline)) if started.elapsed() < timeout => {
                    continue;
                }
                status => status?,
            };
            let current = status
                .workers
                .into_iter()
                .find(|other| other.id == worker.id);
            let error = match current.map(|current| current.state) {
                Some(WorkerState::Ready) => return Ok(()),
                Some(WorkerState::Starting) if started.elapsed() < timeout => {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                Some(WorkerState::Starting) => {
                    RpcError::deadline_exceeded(format!("{node} is still starting"))
                }
                Some(WorkerState::Failed(reason)) => {
                    RpcError::unavailable(format!("{node} failed to start: {reason}"))
                }
                Some(WorkerState::Stopping) | None => {
                    RpcError::unavailable(format!("{node} was stopped"))
                }
            };
            return Err(error.into());
        }
    }

    /// Has the worker that runs as `node` drain and exit. Does not wait for that.
    ///
    /// # Errors
    /// `NotFound` if no launcher runs such a worker.
    pub async fn stop(&self, node: &NodeId) -> Result<(), CallError> {
        let (launchers, silent) = self.responsive().await;
        let mut workers = launchers.iter().flat_map(|launcher| &launcher.workers);
        let Some(worker) = workers.find(|worker| worker.node == *node) else {
            let message =
                format!("no launcher runs a worker named {node}; see `starling workers profiles`");
            return Err(not_found(message, &silent));
        };

        let request = LauncherRequest::Stop(node.clone());
        self.call(&worker.launcher, request).await.map(drop)
    }

    /// Returns the statuses, and the launchers that did not respond.
    async fn responsive(&self) -> (Vec<LauncherStatus>, Vec<NodeId>) {
        let statuses = self.list().await.into_iter();
        statuses
            .map(|(node, status)| status.map_err(|_| node))
            .partition_result()
    }

    async fn call(
        &self,
        node: &NodeId,
        request: LauncherRequest,
    ) -> Result<LauncherStatus, CallError> {
        self.client.clone().on_node(node).unary(&request).await
    }
}

/// What was not found may be on a launcher that did not respond.
fn not_found(message: String, silent: &[NodeId]) -> CallError {
    if silent.is_empty() {
        return RpcError::not_found(message).into();
    }
    RpcError::unavailable(format!(
        "{message}; no response from {}",
        silent.iter().join(", ")
    ))
    .into()
}

fn is_full(error: &CallError) -> bool {
    let kind = error.rpc_error().map(|error| error.kind);
    matches!(
        kind,
        Some(RpcErrorKind::Overloaded | RpcErrorKind::Draining)
    )
}
