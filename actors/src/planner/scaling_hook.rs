//! Runs the operator's scaling hook, an executable that starts and stops workers.
//!
//! The hook runs once per scaling request, without a shell or arguments, and inherits the node's
//! environment. It reads one JSON document from stdin and should exit with 0 after applying or
//! forwarding the desired replica counts. Its stderr is logged. Requests may repeat, so the hook
//! must be idempotent.

use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use futures::future::BoxFuture;
use serde_json::{Value, json};
use starling_ids::{ModelId, WorkerId};
use starling_metrics::Metric;
use starling_protocol::disagg::WorkerRole;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::policy::{ReplicaCounts, WorkerObservation};
use super::scaler::{ScaleRequest, Scaler, ScalerError};

/// JSON schema version. Adding a field keeps the version; changing a field's meaning bumps it.
pub const VERSION: u32 = 2;

/// Bytes of standard error that are logged.
pub const MAX_STDERR_BYTES: u64 = 16 * 1024;

/// How long to keep reading stderr after the hook exits.
const STDERR_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub(super) enum HookError {
    #[error("failed to start {0}: {1}")]
    Spawn(PathBuf, io::Error),
    #[error(transparent)]
    Wait(#[from] io::Error),
    #[error("{0} timed out after {1} s")]
    Timeout(PathBuf, u64),
    #[error("{0} exited with code {1}: {2}")]
    Exit(PathBuf, i32, String),
    #[error("{0} was killed by a signal")]
    Signal(PathBuf),
}

/// An executable that applies desired replica counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScalingHook {
    /// Path to the executable.
    pub path: PathBuf,
    /// Time after which the hook is killed.
    pub time_limit: Duration,
}

impl Scaler for ScalingHook {
    fn initial_replicas(&self, _model: &ModelId) -> Option<ReplicaCounts> {
        Some(ReplicaCounts::default().with_added(WorkerRole::Both))
    }

    fn can_remove(&self, _model: &ModelId, _worker: &WorkerId) -> bool {
        true
    }

    fn scale<'a>(&'a self, request: &'a ScaleRequest) -> BoxFuture<'a, Result<(), ScalerError>> {
        Box::pin(async move {
            let result = self.run(hook_input(request).to_string()).await;
            let outcome = if result.is_ok() { "ok" } else { "failed" };
            metrics::counter!(Metric::PlannerHookRuns.name(), "outcome" => outcome).increment(1);
            Ok(result?)
        })
    }
}

/// Builds the hook's input. The field names are an external contract; see
/// `docs/guides/operate/autoscaling.md`.
pub(super) fn hook_input(request: &ScaleRequest) -> Value {
    let current = request.current();
    let role = |role: WorkerRole| json!({"role": role, "current": current.count(role), "desired": request.desired.count(role)});
    let roles = [WorkerRole::Both, WorkerRole::Prefill, WorkerRole::Decode].map(role);
    let worker = |worker: &WorkerObservation| json!({"worker": worker.id.to_string(), "role": worker.role, "healthy": worker.healthy});
    json!({
        "version": VERSION,
        "id": format!("{}-{}", request.leader, request.sequence),
        "model": request.model.as_str(),
        "leader": request.leader.as_str(),
        "reason": request.reason,
        "roles": roles,
        "remove": request.remove.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "workers": request.workers.iter().map(worker).collect::<Vec<_>>(),
    })
}

impl ScalingHook {
    /// Runs the hook with `document` on stdin.
    pub(super) async fn run(&self, document: String) -> Result<(), HookError> {
        let path = || self.path.clone();
        // `kill_on_drop` stops the hook on timeout or planner shutdown.
        let child = Command::new(&self.path)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| HookError::Spawn(path(), error))?;

        let result = timeout(self.time_limit, communicate(child, &document)).await;
        let (code, stderr_output) =
            result.map_err(|_| HookError::Timeout(path(), self.time_limit.as_secs()))??;

        let mut last_line = "no stderr output";
        for line in stderr_output.lines().filter(|line| !line.trim().is_empty()) {
            tracing::info!(hook = %self.path.display(), "{line}");
            last_line = line;
        }
        match code {
            Some(0) => Ok(()),
            Some(code) => Err(HookError::Exit(path(), code, last_line.to_owned())),
            None => Err(HookError::Signal(path())),
        }
    }
}

/// Writes `document` to the child's stdin and returns its exit code and stderr.
async fn communicate(mut child: Child, document: &str) -> io::Result<(Option<i32>, String)> {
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
    let code = status?.code();
    Ok((code, String::from_utf8_lossy(&stderr_output).into_owned()))
}
