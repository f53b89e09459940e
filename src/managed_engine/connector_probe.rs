//! Checks that the engine's Python interpreter can find Starling's KV connector.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use super::plan::EngineCommand;

/// Exits with 3 if the module is missing. Importing the module would load vLLM, which is slow.
const PROBE: &str = "from importlib.util import find_spec; \
    raise SystemExit(0 if find_spec('starling') and find_spec('starling.vllm') else 3)";
/// Allows for wrappers such as `uv run`, which first update the environment.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a warning with the remedy unless the connector is installed.
pub(super) async fn check(command: &EngineCommand) -> Result<(), &'static str> {
    match run_probe(command).await {
        Some(0) => Ok(()),
        Some(3) => Err(
            "starting vLLM without KV transfer and offloading: its environment lacks the `starling` Python package; run `pip install ./python` from Starling's source tree in that environment, or pass --kv-connector off",
        ),
        _ => Err(
            "starting vLLM without KV transfer and offloading: cannot run its Python interpreter to look for the `starling` package; pass --kv-connector on if the package is installed",
        ),
    }
}

async fn run_probe(command: &EngineCommand) -> Option<i32> {
    let interpreter = command.interpreter()?;
    let (program, args) = interpreter.split_first()?;
    let status = Command::new(program)
        .args(args)
        .args(["-c", PROBE])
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
