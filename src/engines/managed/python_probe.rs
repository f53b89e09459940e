//! Runs a script in the engine's Python environment.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use super::plan::EngineCommand;

/// Allows for wrappers such as `uv run`, which first update the environment.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the exit code of `script`, or `None` if the interpreter is unknown or does not finish.
pub(super) async fn run_probe(command: &EngineCommand, script: &str) -> Option<i32> {
    let interpreter = command.interpreter()?;
    let (program, args) = interpreter.split_first()?;
    let status = Command::new(program)
        .args(args)
        .args(["-c", script])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .status();
    tokio::time::timeout(PROBE_TIMEOUT, status)
        .await
        .ok()?
        .ok()?
        .code()
}
