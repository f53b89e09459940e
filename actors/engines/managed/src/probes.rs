//! Finds out what the engine's Python environment supports, by running scripts in it.

use std::process::Stdio;
use std::time::Duration;

use starling_backend_remote::{ConnectorProbe, ServerCommand};
use tokio::process::Command;

use super::resources::RuntimeDir;
use super::search_paths::clean_search_paths;

/// Allows for wrappers such as `uv run`, which first update the environment.
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a warning with the remedy unless the KV connector is installed and usable.
pub(super) async fn find_connector_obstacle(
    command: &ServerCommand,
    probe: ConnectorProbe,
) -> Option<&'static str> {
    if probe.conflict.is_some() {
        return probe.conflict;
    }

    let code = run_probe(command, probe.script).await;
    let known = probe
        .obstacles
        .iter()
        .find(|(known, _)| Some(*known) == code);
    match (code, known) {
        (Some(0), _) => None,
        (_, Some((_, warning))) => Some(warning),
        (Some(3), _) => Some(
            "KV transfer and offloading are unavailable: the engine's environment lacks the `starling` Python package; run `pip install` with Starling's wheel in that environment, or pass --kv-connector off",
        ),
        _ => Some(
            "KV transfer and offloading are unavailable: cannot run the engine's Python interpreter to look for the `starling` package; pass --kv-connector on if the package is installed",
        ),
    }
}

/// Returns the command's optional flag if the installed release is known to support it.
pub(super) async fn find_optional_flag(command: &ServerCommand) -> Option<&'static str> {
    let flag = command.optional_flag()?;
    (run_probe(command, flag.probe).await == Some(0)).then_some(flag.name)
}

/// Returns whether the engine is known to be able to load Starling's guard for its routes.
pub(super) async fn has_guard(command: &ServerCommand) -> bool {
    match command.guard_probe() {
        Some(script) => run_probe(command, script).await == Some(0),
        None => false,
    }
}

/// Returns the exit code of `script`, or `None` if the interpreter is unknown or does not finish.
async fn run_probe(command: &ServerCommand, script: &str) -> Option<i32> {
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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    #[ignore = "needs python3; `make test-all` runs it"]
    async fn scale_out_needs_a_release_with_the_flag() {
        let site = tempfile::tempdir().unwrap();
        let api = site.path().join("vllm/entrypoints/common");
        fs::create_dir_all(&api).unwrap();
        fs::write(site.path().join("vllm/__init__.py"), "").unwrap();

        let path = format!("PYTHONPATH={}", site.path().display());
        let argv = ["env", &path, "python3", "-m", "vllm.entrypoints.cli.main"];
        let command = ServerCommand::parse(argv.map(str::to_owned).to_vec(), None).unwrap();
        assert!(find_optional_flag(&command).await.is_none());
        fs::write(api.join("cli_args.py"), "enable_scale_out: bool").unwrap();
        assert!(find_optional_flag(&command).await.is_some());
    }

    #[tokio::test]
    #[ignore = "needs python3; `make test-all` runs it"]
    async fn incremental_streaming_needs_support_in_both_openai_endpoints() {
        let site = tempfile::tempdir().unwrap();
        let api = site.path().join("sglang/srt/entrypoints/openai");
        fs::create_dir_all(&api).unwrap();
        fs::write(site.path().join("sglang/__init__.py"), "").unwrap();
        fs::write(api.join("serving_completions.py"), "").unwrap();

        let path = format!("PYTHONPATH={}", site.path().display());
        let argv = ["env", &path, "python3", "-m", "sglang.launch_server"];
        let command = ServerCommand::parse(argv.map(str::to_owned).to_vec(), None).unwrap();
        for endpoint in ["serving_chat.py", "serving_completions.py"] {
            assert!(find_optional_flag(&command).await.is_none());
            fs::write(api.join(endpoint), "args.incremental_streaming_output").unwrap();
        }
        assert!(find_optional_flag(&command).await.is_some());
    }
}
