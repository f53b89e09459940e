//! Runs the operator's scaling hook, an executable that starts and stops workers.
//!
//! The hook runs once per scaling request, without a shell or arguments, and inherits the node's
//! environment. It reads one JSON document from stdin and should exit with 0 after applying or
//! forwarding the desired replica counts. Its stderr is logged. Requests may repeat, so the hook
//! must be idempotent.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use serde::Serialize;
use starling_ids::{ModelId, NodeId};
use starling_protocol::disagg::WorkerRole;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::policy::{Observation, ReplicaCounts, ScalingAction, ScalingDecision};

/// JSON schema version. Adding a field keeps the version; changing a field's meaning bumps it.
pub const VERSION: u32 = 1;

/// Bytes of standard error that are logged.
pub const MAX_STDERR_BYTES: u64 = 16 * 1024;

/// How long to keep reading stderr after the hook exits.
const STDERR_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// An executable that applies desired replica counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScalingHook {
    /// Path to the executable.
    pub path: PathBuf,
    /// Time after which the hook is killed.
    pub time_limit: Duration,
}

/// The hook's input. The JSON field names are an external contract; see [`Self::to_json`].
#[derive(Debug, Clone, Serialize)]
pub(super) struct ScaleRequest {
    version: u32,
    id: String,
    model: String,
    leader: String,
    reason: String,
    roles: Vec<RoleReplicas>,
    remove: Vec<String>,
    workers: Vec<HookWorker>,
    #[serde(skip)]
    pub(super) is_running: bool,
}

#[derive(Debug, Clone, Serialize)]
struct RoleReplicas {
    role: WorkerRole,
    #[serde(rename = "now")]
    current: u32,
    #[serde(rename = "wanted")]
    desired: u32,
}

#[derive(Debug, Clone, Serialize)]
struct HookWorker {
    worker: String,
    role: WorkerRole,
    #[serde(rename = "sound")]
    healthy: bool,
}

impl ScaleRequest {
    pub(super) fn new(
        model: &ModelId,
        leader: &NodeId,
        decision: &ScalingDecision,
        observation: &Observation,
        sequence: u64,
    ) -> Self {
        let current = ReplicaCounts::from_workers(&observation.workers);
        let (desired, remove) = match &decision.action {
            ScalingAction::Scale { desired, remove } => (*desired, remove.as_slice()),
            _ => (current, &[][..]),
        };
        let count = |role: WorkerRole| RoleReplicas {
            role,
            current: current.count(role),
            desired: desired.count(role),
        };
        let workers = observation.workers.iter().map(|worker| HookWorker {
            worker: worker.id.to_string(),
            role: worker.role,
            healthy: worker.healthy,
        });
        Self {
            version: VERSION,
            id: format!("{leader}-{sequence}"),
            model: model.to_string(),
            leader: leader.to_string(),
            reason: decision.reason.clone(),
            roles: [WorkerRole::Both, WorkerRole::Prefill, WorkerRole::Decode]
                .map(count)
                .into(),
            remove: remove.iter().map(ToString::to_string).collect(),
            workers: workers.collect(),
            is_running: false,
        }
    }

    /// Serializes the request.
    ///
    /// | field | meaning |
    /// |---|---|
    /// | `version` | [`VERSION`] |
    /// | `id` | request ID, unique until the leader's planner restarts |
    /// | `model`, `leader` | the model and the deciding node |
    /// | `reason` | human-readable explanation |
    /// | `roles` | current (`now`) and desired (`wanted`) replicas for `both`, `prefill`, `decode` |
    /// | `remove` | drained workers to stop, as `NODE/INDEX`; each has a dedicated process |
    /// | `workers` | workers accepting requests: `worker`, `role`, `sound` (healthy) |
    pub(super) fn to_json(&self) -> Result<String, String> {
        serde_json::to_string(self).map_err(|error| error.to_string())
    }
}

impl ScalingHook {
    /// Runs the hook with `document` on stdin.
    pub(super) async fn run(&self, document: Result<String, String>) -> Result<(), String> {
        let document = document?;
        let path = self.path.display();
        // `kill_on_drop` stops the hook on timeout or planner shutdown.
        let child = Command::new(&self.path)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| format!("failed to start {path}: {error}"))?;
        let result = timeout(self.time_limit, communicate(child, &document)).await;
        let (code, stderr_output) = result
            .map_err(|_| format!("{path} timed out after {} s", self.time_limit.as_secs()))??;
        let mut last_line = "no stderr output";
        for line in stderr_output.lines().filter(|line| !line.trim().is_empty()) {
            tracing::info!(hook = %path, "{line}");
            last_line = line;
        }
        match code {
            Some(0) => Ok(()),
            Some(code) => Err(format!("{path} exited with code {code}: {last_line}")),
            None => Err(format!("{path} was killed by a signal")),
        }
    }
}

/// Writes `document` to the child's stdin and returns its exit code and stderr.
async fn communicate(mut child: Child, document: &str) -> Result<(Option<i32>, String), String> {
    let stdin = child.stdin.take();
    let stderr = child.stderr.take();
    let write = async {
        if let Some(mut stdin) = stdin {
            // A hook may ignore stdin; only its exit code matters.
            stdin.write_all(document.as_bytes()).await.ok();
            stdin.write_all(b"\n").await.ok();
        }
    };
    let mut stderr_output = Vec::new();
    let wait_for_exit = async {
        let reading = async {
            if let Some(mut stderr) = stderr {
                let mut head = (&mut stderr).take(MAX_STDERR_BYTES);
                head.read_to_end(&mut stderr_output).await.ok();
                // Discard the rest so the hook never blocks on a full pipe.
                tokio::io::copy(&mut stderr, &mut tokio::io::sink())
                    .await
                    .ok();
            }
        };
        tokio::pin!(reading);
        let mut all_read = false;
        let status = loop {
            tokio::select! {
                status = child.wait() => break status,
                () = &mut reading, if !all_read => all_read = true,
            }
        };
        if !all_read {
            // The hook's children may hold stderr open indefinitely.
            timeout(STDERR_DRAIN_TIMEOUT, &mut reading).await.ok();
        }
        status
    };
    let ((), status) = tokio::join!(write, wait_for_exit);
    let code = status.map_err(|error| error.to_string())?.code();
    Ok((code, String::from_utf8_lossy(&stderr_output).into_owned()))
}
