//! Runs a script in the engine's Python environment.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use super::plan::EngineCommand;
use super::resources::RuntimeDir;
use super::search_paths::clean_search_paths;

/// Allows for wrappers such as `uv run`, which first update the environment.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the exit code of `script`, or `None` if the interpreter is unknown or does not finish.
pub(super) async fn run_probe(command: &EngineCommand, script: &str) -> Option<i32> {
    let interpreter = command.interpreter()?;
    let (program, args) = interpreter.split_first()?;

    // A script imports from its own directory, whereas `python -c` would from the working directory.
    let dir = RuntimeDir::create().ok()?;
    let path = format!("{}/probe.py", dir.path);
    std::fs::write(&path, script).ok()?;

    let status = Command::new(program)
        .args(args)
        .arg(path)
        .envs(clean_search_paths())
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
