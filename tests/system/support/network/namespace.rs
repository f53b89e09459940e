//! RAII guards for `ip netns` network namespaces.

use std::io::Write;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// Namespaces are named `PREFIX-PID-NETWORK-INDEX`.
const PREFIX: &str = "starling-test";

/// A network namespace. Dropping it kills its processes and deletes it.
#[derive(Debug)]
pub(crate) struct Namespace {
    name: String,
}

impl Namespace {
    /// Creates a namespace with only a loopback interface.
    pub(crate) fn new(network: u16, index: usize) -> Result<Self, String> {
        let name = format!("{PREFIX}-{}-{network}-{index}", std::process::id());
        ip(&["netns", "add", &name])?;
        let namespace = Self { name };
        namespace.configure(&["link set lo up"])?;
        Ok(namespace)
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Runs a batch of `ip` commands in the namespace.
    pub(crate) fn configure(&self, lines: &[&str]) -> Result<(), String> {
        let mut child = Command::new("ip")
            .args(["-n", &self.name, "-batch", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| error.to_string())?;
        if let Some(mut input) = child.stdin.take() {
            input
                .write_all(lines.join("\n").as_bytes())
                .map_err(|error| error.to_string())?;
        }
        let out = child
            .wait_with_output()
            .map_err(|error| error.to_string())?;
        if out.status.success() {
            Ok(())
        } else {
            Err(String::from_utf8_lossy(&out.stderr).trim().to_owned())
        }
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        delete(&self.name);
    }
}

/// Runs `ip` and returns its stdout, or the first line of stderr on failure.
pub(crate) fn ip(args: &[&str]) -> Result<String, String> {
    let out = Command::new("ip")
        .args(args)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("ip: {error}"))?;
    if out.status.success() {
        return Ok(String::from_utf8_lossy(&out.stdout).into_owned());
    }
    let error = String::from_utf8_lossy(&out.stderr);
    Err(format!(
        "ip {}: {}",
        args.join(" "),
        error.lines().next().unwrap_or_default()
    ))
}

/// Deletes namespaces leaked by test processes that have exited.
pub(crate) fn delete_stale() {
    let Ok(listed) = ip(&["netns", "list"]) else {
        return;
    };
    for name in listed.lines().filter_map(|line| line.split(' ').next()) {
        let Some(owner) = name
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').nth(1))
        else {
            continue;
        };
        if !std::path::Path::new("/proc").join(owner).exists() {
            delete(name);
        }
    }
}

/// Kills the processes in a namespace and deletes it.
fn delete(name: &str) {
    let pid_list = ip(&["netns", "pids", name]).unwrap_or_default();
    let pids = pid_list.split_whitespace();
    for pid in pids.filter_map(|pid| Pid::from_raw(pid.parse().ok()?)) {
        // The process may have exited since.
        kill_process(pid, Signal::KILL).ok();
    }

    if let Err(error) = ip(&["netns", "delete", name]) {
        eprintln!("{error}");
    }
}
