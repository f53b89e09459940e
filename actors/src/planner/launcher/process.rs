//! Runs one worker's process, and restarts it when it crashes.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use futures::FutureExt;
use itertools::Itertools;
use rustix::process::{Pid, Signal, kill_process};
use starling_cluster::supervision::RestartPolicy;
use starling_ids::NodeId;
use starling_platform::process_group::ProcessGroup;
use starling_sdk::{Mesh, WorkerState};
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::Command;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::profiles::WorkerProfile;
use super::slots::Slot;

/// Time for a worker to stop its engine after the drain.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(30);
/// A ready worker that is not a member for this long is frozen, and is killed.
const MAX_ABSENCE: Duration = Duration::from_secs(20);
const MAX_CONSECUTIVE_FAILURES: u32 = 3;
/// The exit code of a configuration error, which a restart cannot fix.
const USAGE_ERROR: i32 = 2;

/// What a worker takes from the launcher's node.
#[derive(Debug, Clone)]
pub struct ParentNode {
    /// The cluster address, through which the worker joins.
    pub address: SocketAddr,
    /// The file with the cluster key.
    pub key_file: PathBuf,
    /// The directory under which each worker gets its own.
    pub data_dir: PathBuf,
    /// The node's labels.
    pub labels: BTreeMap<String, String>,
}

/// How a worker's process ended.
#[derive(derive_more::Display)]
enum Exit {
    Status(ExitStatus),
    #[display("killed because it was not ready within `start-timeout-secs` ({_0:?})")]
    StartTimeout(Duration),
    #[display("killed because it was not a member of the cluster for {MAX_ABSENCE:?}")]
    Absent,
}

impl Exit {
    fn can_restart(&self) -> bool {
        match self {
            Self::Status(status) => status.code() != Some(USAGE_ERROR),
            // Another attempt would hold the GPUs for as long again.
            Self::StartTimeout(_) => false,
            Self::Absent => true,
        }
    }
}

pub(super) struct WorkerProcess {
    pub(super) mesh: Mesh,
    pub(super) parent: ParentNode,
    pub(super) slot: Slot,
    pub(super) profile: WorkerProfile,
    /// Becomes true when the worker must stop.
    pub(super) stop: watch::Receiver<bool>,
}

impl WorkerProcess {
    /// Returns once the worker has stopped or failed for good.
    pub(super) async fn supervise(mut self, report: impl Fn(WorkerState)) {
        let policy = RestartPolicy {
            min_backoff: Duration::from_secs(1),
            ..RestartPolicy::default()
        };
        let mut failures = 0;

        loop {
            let mut ready_at = None;
            let on_ready = || {
                ready_at = Some(Instant::now());
                report(WorkerState::Ready);
            };
            let (can_restart, reason) = match self.run(on_ready).await {
                Ok((Exit::Status(status), _)) if status.success() => return,
                Ok((exit, last_line)) => (exit.can_restart(), format!("{exit}: {last_line}")),
                Err(error) => (true, error.to_string()),
            };
            if *self.stop.borrow() {
                return;
            }

            let was_healthy = ready_at.is_some_and(|at| at.elapsed() > policy.healthy_after);
            failures = if was_healthy { 1 } else { failures + 1 };
            tracing::warn!(worker = %self.slot.worker.node, reason, "launched worker exited");
            if !can_restart || failures >= MAX_CONSECUTIVE_FAILURES {
                return report(WorkerState::Failed(reason));
            }

            report(WorkerState::Starting);
            tokio::select! {
                () = sleep(policy.delay(failures)) => {}
                _ = self.stop.changed() => return,
            }
        }
    }

    /// Runs the process once. Returns how it ended and the last line of its log.
    async fn run(&mut self, mut on_ready: impl FnMut()) -> io::Result<(Exit, String)> {
        let group = ProcessGroup::new(None)?;
        let mut child = group.spawn(&mut self.command())?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let worker = &self.slot.worker.node;
        tracing::info!(%worker, profile = self.slot.worker.profile, pid = child.id(), "launched a worker");

        let is_ready = Notify::new();
        let mut last_line = String::new();
        let stdout = for_each_line(child.stdout.take(), |line| {
            if line.starts_with("ready ") {
                is_ready.notify_one();
                on_ready();
            }
        });
        let stderr = for_each_line(child.stderr.take(), |line| {
            tracing::info!(%worker, "{line}");
            last_line = line;
        });
        let stuck = async {
            let limit = self.profile.start_timeout;
            if timeout(limit, is_ready.notified()).await.is_err() {
                return Exit::StartTimeout(limit);
            }
            wait_for_absence(&self.mesh, worker).await;
            Exit::Absent
        };
        let exited = async {
            let stuck = tokio::select! {
                status = child.wait() => return status.map(Exit::Status),
                exit = stuck => Some(exit),
                _ = self.stop.wait_for(|stop| *stop) => None,
            };
            if let Some(exit) = stuck {
                child.kill().await?;
                return Ok(exit);
            }

            if let Some(pid) = pid {
                kill_process(pid, Signal::TERM)?;
            }
            if timeout(self.profile.drain_timeout + SHUTDOWN_MARGIN, child.wait())
                .await
                .is_err()
            {
                child.start_kill()?;
            }
            child.wait().await.map(Exit::Status)
        };

        // A descendant that outlives the worker would keep the pipes open.
        let exited = exited.inspect(|_| drop(group));
        let (exit, (), ()) = tokio::join!(exited, stdout, stderr);
        Ok((exit?, last_line))
    }

    fn command(&self) -> Command {
        // The same release as this node, even if the file has been replaced.
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("starling")
            .args(["join", &self.parent.address.to_string()]);
        if !self.profile.command.is_empty() {
            command.arg("--").args(&self.profile.command);
        }

        // The launcher's own settings, such as its ports, must not apply to the worker.
        let inherited = std::env::vars_os().map(|(name, _)| name);
        for name in inherited.filter(|name| name.as_encoded_bytes().starts_with(b"STARLING_")) {
            command.env_remove(name);
        }
        command.envs(&self.profile.env).env("NO_COLOR", "1");
        command.envs(self.settings());
        if !self.slot.gpus.is_empty() {
            command.env("CUDA_VISIBLE_DEVICES", self.slot.gpus.join(","));
        }

        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Returns the worker's settings as environment variables.
    fn settings(&self) -> BTreeMap<&str, OsString> {
        let worker = &self.slot.worker;
        let configured = self.profile.settings.iter();
        let mut settings: BTreeMap<_, _> = configured
            .map(|(key, text)| (key.as_str(), text.into()))
            .collect();

        let labels = &self.parent.labels;
        let inherited = labels.iter().map(|(key, value)| format!("{key}={value}"));
        let own = settings
            .remove("STARLING_LABEL")
            .map(|text: OsString| text.to_string_lossy().into_owned());

        if let Some(stay) = self.profile.min_stay {
            let root = self.parent.data_dir.join("devices");
            let root = std::path::absolute(&root).unwrap_or(root);
            let dir = |gpu| format!("{}/{gpu}", root.display());
            let dirs = self.slot.gpus.iter().map(dir).join(",");
            let value = format!("{dirs},min-stay-secs={}", stay.as_secs());
            settings.insert("STARLING_SHARED_DEVICES", value.into());
        }

        let data_dir = self
            .parent
            .data_dir
            .join("workers")
            .join(self.slot.number.to_string());
        let labels = inherited.chain(own).join(",");
        if !labels.is_empty() {
            settings.insert("STARLING_LABEL", labels.into());
        }
        settings.extend([
            ("STARLING_NAME", worker.node.as_str().into()),
            ("STARLING_DATA_DIR", data_dir.into()),
            ("STARLING_KEY_FILE", self.parent.key_file.clone().into()),
        ]);
        settings
    }
}

async fn wait_for_absence(mesh: &Mesh, node: &NodeId) {
    let mut absence = Duration::ZERO;
    // Counts checks rather than elapsed time, which would include a pause of the whole machine.
    let interval = Duration::from_secs(1);
    while absence < MAX_ABSENCE {
        sleep(interval).await;
        absence = match mesh.snapshot().node(node) {
            Some(_) => Duration::ZERO,
            None => absence + interval,
        };
    }
}

async fn for_each_line(pipe: Option<impl AsyncRead + Unpin>, mut handle: impl FnMut(String)) {
    let Some(pipe) = pipe else {
        return;
    };
    let mut lines = BufReader::new(pipe).split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        handle(String::from_utf8_lossy(&line).into_owned());
    }
}
