//! A process group that does not outlive the node.
//!
//! A separate group keeps a terminal's Ctrl-C away from the engine while the node drains. The
//! group's leader is a watchdog that reads a pipe from the node, and kills the group when the pipe
//! closes. Unlike `PR_SET_PDEATHSIG`, this also reaches the engine's own subprocesses.

use std::io;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

const WATCHDOG: &str = r#"trap '' HUP INT TERM; read -r _; rm -rf -- "$1"; kill -KILL 0"#;

/// Kills all its members when dropped.
#[derive(Debug)]
pub struct ProcessGroup {
    id: Pid,
    /// Not reaped before the drop, so the kernel cannot reuse `id`.
    _watchdog: Child,
}

impl ProcessGroup {
    /// Creates a group whose watchdog also removes `runtime_dir` if the node dies.
    pub fn new(runtime_dir: Option<&str>) -> io::Result<Self> {
        let watchdog = Command::new("/bin/sh")
            .args([
                "-c",
                WATCHDOG,
                "engine-watchdog",
                runtime_dir.unwrap_or_default(),
            ])
            // `PATH` may name the working directory.
            .current_dir("/")
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| io::Error::other(format!("/bin/sh: {error}")))?;
        let id = watchdog.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        Ok(Self {
            id: id.ok_or_else(|| io::Error::other("the watchdog has no process ID"))?,
            _watchdog: watchdog,
        })
    }

    /// Starts `command` as a member of the group.
    pub fn spawn(&self, command: &mut Command) -> io::Result<Child> {
        command
            .process_group(self.id.as_raw_nonzero().get())
            .spawn()
    }

    /// Sends `signal` to all members, and logs a failure.
    pub fn signal(&self, signal: Signal) {
        if let Err(error) = kill_process_group(self.id, signal) {
            tracing::warn!(%error, "failed to signal the engine's process group");
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}
