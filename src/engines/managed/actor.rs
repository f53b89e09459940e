//! The actor that owns one run of the engine. It fails when the engine exits, so that its
//! supervisor restarts the actor and the engine.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use ractor::{Actor, ActorProcessingErr, ActorRef};
use rustix::process::{Pid, Signal, kill_process};
use starling_cluster::supervision::FailureSignal;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::LaunchError;
use super::log::EngineLog;
use super::process_group::ProcessGroup;

/// Time between SIGTERM and SIGKILL at shutdown.
pub(super) const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
/// Time between SIGTERM and SIGKILL for the subprocesses of an engine that has exited.
const ORPHAN_GRACE: Duration = Duration::from_secs(2);
/// How long to wait for killed processes to release their memory and ports.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct EngineProcess {
    pub(super) program: String,
    pub(super) args: Vec<String>,
    pub(super) secrets: Vec<String>,
    pub(super) runtime_dir: String,
    /// While this channel is open, an exit is reported to it and the engine is not restarted.
    pub(super) startup_failure: mpsc::Sender<LaunchError>,
}

/// The engine's main process exited. Sent at most once.
pub(super) struct EngineExited {
    status: String,
}

impl ractor::Message for EngineExited {}

pub(super) struct RunningEngine {
    group: ProcessGroup,
    /// One task waits for the main process, and one reads the output until every process has closed
    /// the pipe. Both finish when the whole engine has exited.
    tasks: JoinSet<()>,
    log_tail: oneshot::Receiver<String>,
    /// Requests SIGTERM for the main process. Closes when that process has exited.
    stop: mpsc::Sender<()>,
}

impl Actor for EngineProcess {
    type Msg = EngineExited;
    type State = RunningEngine;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<EngineExited>,
        (): (),
    ) -> Result<RunningEngine, ActorProcessingErr> {
        self.spawn(myself).map_err(|error| {
            let error = LaunchError::Spawn(self.program.clone(), error);
            let message = error.to_string();
            self.startup_failure.try_send(error).ok();
            message.into()
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<EngineExited>,
        EngineExited { status }: EngineExited,
        engine: &mut RunningEngine,
    ) -> Result<(), ActorProcessingErr> {
        engine.terminate(ORPHAN_GRACE).await;
        let tail = engine.log_tail.try_recv().unwrap_or_default();

        let failure = format!("the engine exited ({status})");
        let report = LaunchError::Exited { status, tail };
        self.startup_failure.try_send(report).map_err(|_| failure)?;
        myself.stop(None);
        Ok(())
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<EngineExited>,
        engine: &mut RunningEngine,
    ) -> Result<(), ActorProcessingErr> {
        if !engine.tasks.is_empty() {
            tracing::info!("stopping the engine");
            engine.terminate(SHUTDOWN_GRACE).await;
        }
        Ok(())
    }
}

impl EngineProcess {
    fn spawn(&self, myself: ActorRef<EngineExited>) -> io::Result<RunningEngine> {
        let group = ProcessGroup::new(&self.runtime_dir)?;
        let (reader, writer) = io::pipe()?;
        let mut output = pipe::Receiver::from_owned_fd(reader.into())?;
        let child = group.spawn(
            Command::new(&self.program)
                .args(&self.args)
                .envs([("PYTHONUNBUFFERED", "1"), ("NO_COLOR", "1")])
                .stdin(Stdio::null())
                .stdout(writer.try_clone()?)
                .stderr(writer),
        )?;
        tracing::info!(pid = child.id(), "engine process started");

        let failure = FailureSignal::new(&myself);
        let mut tasks = JoinSet::new();
        let mut log = EngineLog::new(self.secrets.clone());
        let (tail_sender, log_tail) = oneshot::channel();
        tasks.spawn(failure.monitor(async move {
            let mut buffer = vec![0; 8 << 10];
            while let Ok(length @ 1..) = output.read(&mut buffer).await {
                log.write(&buffer[..length], Instant::now());
            }
            tail_sender.send(log.finish()).ok();
        }));
        let (stop, stop_requested) = mpsc::channel(1);
        tasks.spawn(failure.monitor(async move {
            let status = match wait_for_exit(child, stop_requested).await {
                Ok(status) => status.to_string(),
                Err(error) => error.to_string(),
            };
            myself.send_message(EngineExited { status }).ok();
        }));
        Ok(RunningEngine {
            group,
            tasks,
            log_tail,
            stop,
        })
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

impl RunningEngine {
    /// Sends SIGTERM to every process, and SIGKILL after `grace`.
    async fn terminate(&mut self, grace: Duration) {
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
