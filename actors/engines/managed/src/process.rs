//! One run of an engine: its process group, its output and its termination.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use starling_backend_remote::HTTP_SOCKET;
use starling_cluster::supervision::{FailureSignal, RestartPolicy};
use starling_platform::process_group::ProcessGroup;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::log::EngineLog;
use super::search_paths::clean_search_paths;

/// Time between SIGTERM and SIGKILL at shutdown.
pub(super) const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
/// Time between SIGTERM and SIGKILL for the processes that remain of a failed engine.
const ORPHAN_GRACE: Duration = Duration::from_secs(2);
/// How long to wait for killed processes to release their memory and ports.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The `kind` under which the engine's restarts are counted.
pub(super) const ACTOR_KIND: &str = "engine-process";

pub(super) fn restart_policy() -> RestartPolicy {
    RestartPolicy {
        min_backoff: Duration::from_secs(1),
        max_backoff: Duration::from_secs(60),
        // Uptime includes loading the model, which can take minutes.
        healthy_after: Duration::from_secs(600),
        stop_timeout: SHUTDOWN_GRACE + 2 * KILL_TIMEOUT,
        ..RestartPolicy::without_escalation()
    }
}

/// How to start an engine. Not `Debug`, because it may contain API keys.
#[derive(Clone)]
pub(super) struct ProcessSpec {
    pub(super) program: String,
    pub(super) args: Vec<String>,
    /// Variables to add to the node's environment.
    pub(super) env: Vec<(&'static str, String)>,
    pub(super) secrets: Vec<String>,
    pub(super) runtime_dir: String,
}

/// Kills the engine when dropped.
pub(super) struct RunningEngine {
    group: ProcessGroup,
    /// One task waits for the main process, and one reads the output until every process has closed
    /// the pipe. Both finish when the whole engine has exited.
    tasks: JoinSet<()>,
    log_tail: oneshot::Receiver<String>,
    has_printed: Arc<AtomicBool>,
    /// Requests SIGTERM for the main process. Closes when that process has exited.
    stop: mpsc::Sender<()>,
}

impl RunningEngine {
    /// Starts the engine. `on_exit` receives the exit status of its main process.
    pub(super) fn spawn(
        spec: &ProcessSpec,
        failure: &FailureSignal,
        on_exit: impl FnOnce(String) + Send + 'static,
    ) -> io::Result<Self> {
        // An engine cannot bind the socket that its previous run left behind.
        std::fs::remove_file(format!("{}/{HTTP_SOCKET}", spec.runtime_dir)).ok();

        let group = ProcessGroup::new(Some(&spec.runtime_dir))?;
        let (reader, writer) = io::pipe()?;
        let mut output = pipe::Receiver::from_owned_fd(reader.into())?;
        let child = group.spawn(
            Command::new(&spec.program)
                .args(&spec.args)
                .envs([("PYTHONUNBUFFERED", "1"), ("NO_COLOR", "1")])
                // An engine parses untrusted input, and API keys work from outside the cluster.
                .env_remove("STARLING_API_KEY")
                .env_remove("STARLING_API_KEYS_FILE")
                .envs(clean_search_paths())
                .envs(spec.env.iter().cloned())
                .stdin(Stdio::null())
                .stdout(writer.try_clone()?)
                .stderr(writer),
        )?;
        tracing::info!(pid = child.id(), "engine process started");

        let mut tasks = JoinSet::new();
        let mut log = EngineLog::new(spec.secrets.clone());
        let (tail_sender, log_tail) = oneshot::channel();
        let has_printed = Arc::new(AtomicBool::new(false));
        let printed = has_printed.clone();
        tasks.spawn(failure.monitor(async move {
            let mut buffer = vec![0; 8 << 10];
            while let Ok(length @ 1..) = output.read(&mut buffer).await {
                printed.store(true, Ordering::Relaxed);
                log.write(&buffer[..length], Instant::now());
            }
            tail_sender.send(log.finish()).ok();
        }));

        let (stop, stop_requested) = mpsc::channel(1);
        tasks.spawn(failure.monitor(async move {
            on_exit(match wait_for_exit(child, stop_requested).await {
                Ok(status) => status.to_string(),
                Err(error) => error.to_string(),
            });
        }));

        Ok(Self {
            group,
            tasks,
            log_tail,
            has_printed,
            stop,
        })
    }

    /// Whether [`Self::terminate`] has seen every process exit.
    pub(super) fn is_terminated(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Returns whether the engine has written any output since the last call.
    pub(super) fn take_has_printed(&self) -> bool {
        self.has_printed.swap(false, Ordering::Relaxed)
    }

    /// Terminates the engine with a short grace period, and returns the last lines of its output.
    pub(super) async fn abort(&mut self) -> String {
        self.terminate(ORPHAN_GRACE).await;
        self.log_tail.try_recv().unwrap_or_default()
    }

    /// Sends SIGTERM to every process, and SIGKILL after `grace`.
    pub(super) async fn terminate(&mut self, grace: Duration) {
        let graceful = async {
            // Stop the main process first: SGLang treats an earlier subprocess exit as a crash.
            self.stop.try_send(()).ok();
            self.stop.closed().await;
            self.group.signal(Signal::TERM);
            self.wait().await;
        };
        if timeout(grace, graceful).await.is_ok() {
            return;
        }
        tracing::warn!(
            "engine processes are still running {grace:?} after SIGTERM; sending SIGKILL"
        );
        self.group.signal(Signal::KILL);
        if timeout(KILL_TIMEOUT, self.wait()).await.is_err() {
            tracing::warn!("an engine process survived SIGKILL or left its process group");
        }
    }

    async fn wait(&mut self) {
        while self.tasks.join_next().await.is_some() {}
    }
}

/// Waits for `child`, and sends it SIGTERM on request.
async fn wait_for_exit(mut child: Child, mut stop: mpsc::Receiver<()>) -> io::Result<ExitStatus> {
    tokio::select! {
        status = child.wait() => return status,
        _ = stop.recv() => {}
    }
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        kill_process(pid, Signal::TERM)?;
    }
    child.wait().await
}
