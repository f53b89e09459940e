//! `starling up -- COMMAND`: startup, restart and shutdown of an engine that the node supervises.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;

use rustix::process::{Pid, Signal, getpgid, kill_process};
use serde::Deserialize;
use serde_json::Value;

use crate::support::harness::{
    Cluster, StartingNode, WAIT_TIMEOUT, fixed_length_request, model_path, wait_until,
};

pub(crate) const FAKE_VLLM: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/system/support/fake_vllm.py"
);

/// Starts a node with the fake engine. The engine's `starling` package has no connector unless
/// [`install_connector`] ran first.
fn launch(cluster: &Cluster, node_flags: &[&str], engine_flags: &[&str]) -> StartingNode {
    launch_with_env(cluster, node_flags, &[], engine_flags)
}

fn launch_with_env(
    cluster: &Cluster,
    node_flags: &[&str],
    env: &[&str],
    engine_flags: &[&str],
) -> StartingNode {
    let program = cluster.path().join("vllm");
    symlink(FAKE_VLLM, &program).unwrap();
    fs::create_dir_all(cluster.path().join("starling")).unwrap();
    fs::write(cluster.path().join("starling/__init__.py"), "").unwrap();
    let python_path = format!("PYTHONPATH={}", cluster.path().display());
    let model = model_path();
    let wrapper = ["--", "env", &python_path];
    let engine = [program.to_str().unwrap(), "serve", model.to_str().unwrap()];
    let up = ["up", "--bind", "127.0.0.1:0", "--http", "127.0.0.1:0"];
    cluster.launch(
        "a",
        &up,
        &[node_flags, &wrapper, env, &engine, engine_flags].concat(),
    )
}

pub(crate) fn install_connector(cluster: &Cluster, vllm_version: &str) {
    let write = |dir: &str, name: &str, text: &str| {
        let dir = cluster.path().join(dir);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(name), text).unwrap();
    };
    let module = include_str!("../../python/src/starling/vllm/releases.py");
    write("starling/vllm", "releases.py", module);
    let module = include_str!("../../python/src/starling/connector/errors.py");
    write("starling/connector", "errors.py", module);
    let metadata = format!("Name: vllm\nVersion: {vllm_version}\n");
    write("vllm-0.dist-info", "METADATA", &metadata);
}

fn read_log(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.path().join("a.log")).unwrap()
}

/// What the fake engine recorded at its latest start.
#[derive(Deserialize)]
struct EngineRun {
    /// The top process and its subprocess.
    pids: [i32; 2],
    /// The names of the environment variables.
    env: Vec<String>,
    uds: Option<PathBuf>,
    port: Option<u16>,
    api_key: Option<String>,
    kv_events_config: Value,
    kv_transfer_config: Value,
}

impl EngineRun {
    fn read(cluster: &Cluster) -> Self {
        serde_json::from_slice(&fs::read(cluster.path().join("engine.json")).unwrap()).unwrap()
    }

    fn runtime_dir(&self) -> PathBuf {
        let endpoint = self.kv_events_config["endpoint"].as_str().unwrap();
        PathBuf::from(endpoint.strip_prefix("ipc://").unwrap()).with_file_name("")
    }

    async fn wait_for_exit(&self) {
        // A zombie has no executable.
        let has_exited = |pid: &i32| fs::read_link(format!("/proc/{pid}/exe")).is_err();
        wait_until("the engine's processes exit", WAIT_TIMEOUT, async || {
            self.pids.iter().all(has_exited)
        })
        .await;
    }
}

#[tokio::test]
async fn node_drains_before_it_stops_the_engine() {
    let cluster = Cluster::new().await;
    let mut node = launch(&cluster, &[], &[]).ready().await;
    let engine = EngineRun::read(&cluster);
    assert_ne!(
        getpgid(Pid::from_raw(engine.pids[0])).unwrap(),
        getpgid(Pid::from_raw(node.pid.cast_signed())).unwrap(),
        "a terminal's Ctrl-C must not reach the engine"
    );
    let hold = cluster.path().join("hold");
    fs::write(&hold, "").unwrap();
    let mut stream = node
        .stream(&fixed_length_request(&node.model, "Hi", 8))
        .await;
    stream.first_text().await;
    node.signal("INT").await;
    wait_until("the drain starts", WAIT_TIMEOUT, async || {
        read_log(&cluster).contains("shutting down gracefully")
    })
    .await;
    fs::remove_file(hold).unwrap();

    assert_eq!(stream.read_to_end().await.finish_reason.unwrap(), "length");
    let status = tokio::time::timeout(WAIT_TIMEOUT, node.child.wait()).await;
    assert!(status.unwrap().unwrap().success());
    let log = read_log(&cluster);
    assert!(log.find("node stopped").unwrap() < log.find("received SIGTERM").unwrap());
    engine.wait_for_exit().await;
    assert!(!engine.runtime_dir().exists());
}

#[tokio::test]
async fn engine_that_cannot_sleep_stays_stopped_until_it_is_requested() {
    let cluster = Cluster::new().await;
    let devices = format!("{}/gpu,min-stay-secs=1", cluster.path().display());
    let sharing = ["--shared-devices", devices.as_str()];
    let node = launch(&cluster, &sharing, &[]).ready().await;
    let first = EngineRun::read(&cluster);

    let simulated = ["--served-model-name", "other"];
    let _other = cluster
        .join(
            "b",
            &[&node.address],
            &[sharing.as_slice(), &simulated].concat(),
        )
        .await;
    first.wait_for_exit().await;
    wait_until("the worker is stopped", WAIT_TIMEOUT, async || {
        let report = cluster.inspect("workers", &node).await;
        report.to_string().contains("starts only for a request")
    })
    .await;

    // A start would take the devices when the other engine's stay of 1 s ends.
    let (status, body) = node.chat(&fixed_length_request("other", "Hi", 400)).await;
    assert_eq!(status, 200, "{body}");
    assert_eq!(EngineRun::read(&cluster).pids, first.pids);

    let (status, body) = node.chat(&fixed_length_request(&node.model, "Hi", 8)).await;
    assert_eq!(status, 200, "{body}");
    assert_ne!(EngineRun::read(&cluster).pids, first.pids);
}

#[tokio::test]
async fn crashed_engine_restarts_without_orphans() {
    let cluster = Cluster::new().await;
    let node = launch(&cluster, &[], &["--subprocess-ignores-sigterm"])
        .ready()
        .await;
    let engine = EngineRun::read(&cluster);
    kill_process(Pid::from_raw(engine.pids[0]).unwrap(), Signal::KILL).unwrap();
    engine.wait_for_exit().await;
    let request = fixed_length_request(&node.model, "Hi", 2);
    wait_until("the new engine serves", WAIT_TIMEOUT, async || {
        node.chat(&request).await.0 == 200
    })
    .await;
    let restarts = node.metric("starling_actor_restarts_total", "engine-process");
    assert_eq!(restarts.await, 1.0);
    assert!(engine.runtime_dir().exists());
}

#[tokio::test]
async fn hung_engine_is_killed_and_restarted() {
    let cluster = Cluster::new().await;
    let flags = ["--engine-stall-timeout-secs", "1"];
    let node = launch(&cluster, &flags, &[]).ready().await;
    let engine = EngineRun::read(&cluster);
    // Only this process hangs, and not its replacement.
    let hold = cluster.path().join(format!("hold-{}", engine.pids[0]));
    let request = fixed_length_request(&node.model, "Hi", 2);

    fs::write(hold, "").unwrap();
    let _stream = node.stream(&request).await;
    engine.wait_for_exit().await;

    wait_until("the new engine serves", WAIT_TIMEOUT, async || {
        node.chat(&request).await.0 == 200
    })
    .await;
}

#[tokio::test]
async fn node_exits_when_its_engine_cannot_restart() {
    let cluster = Cluster::new().await;
    let mut node = launch(&cluster, &[], &[]).ready().await;
    let engine = EngineRun::read(&cluster);

    fs::write(cluster.path().join("engine.broken"), "").unwrap();
    kill_process(Pid::from_raw(engine.pids[0]).unwrap(), Signal::KILL).unwrap();

    // The backoff between the starts adds up to 31 s.
    let status = tokio::time::timeout(2 * WAIT_TIMEOUT, node.child.wait()).await;
    assert_eq!(status.unwrap().unwrap().code(), Some(1));
    let log = read_log(&cluster);
    let (_, cause) = log.split_once("5 starts in a row failed").unwrap();
    assert!(cause.contains("CUDA out of memory"), "{log}");
}

#[tokio::test]
async fn node_exits_when_its_engine_hangs_while_starting() {
    let cluster = Cluster::new().await;
    fs::write(cluster.path().join("loading"), "").unwrap();

    let node = launch(&cluster, &["--engine-start-timeout-secs", "1"], &[]);

    let (code, log) = node.try_ready().await.unwrap_err();
    assert_eq!(code, Some(1));
    assert!(log.contains("did not start within 1s"), "{log}");
}

#[tokio::test]
async fn killed_node_leaves_no_processes_or_files() {
    let cluster = Cluster::new().await;
    let node = launch(&cluster, &[], &["--subprocess-ignores-sigterm"])
        .ready()
        .await;
    let engine = EngineRun::read(&cluster);
    node.signal("KILL").await;
    engine.wait_for_exit().await;
    assert!(!engine.runtime_dir().exists());
}

#[tokio::test]
async fn api_key_is_used_and_kept_private() {
    let cluster = Cluster::new().await;
    let node = launch(
        &cluster,
        &["--allow-unauthenticated"],
        &["--api-key=hunter2"],
    )
    .ready()
    .await;
    let (status, body) = node.chat(&fixed_length_request(&node.model, "Hi", 2)).await;
    assert_eq!(status, 200, "{body}");
    let log = read_log(&cluster);
    assert!(log.contains("--api-key=[redacted]") && !log.contains("hunter2"));

    let engine = EngineRun::read(&cluster);
    let dir = engine.runtime_dir();
    assert_eq!(dir.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    assert!(engine.uds.unwrap().starts_with(dir) && engine.port.is_none());
}

#[tokio::test]
async fn program_that_takes_the_port_during_a_restart_is_sent_nothing() {
    let cluster = Cluster::new().await;
    // No other test binds this address, so the port stays free.
    let free = TcpListener::bind("127.0.0.77:0").unwrap().local_addr();
    let address = free.unwrap();
    let port = address.port().to_string();
    let flags = ["--host", "127.0.0.77", "--port", &port];
    let node = launch(&cluster, &[], &flags).ready().await;
    let engine = EngineRun::read(&cluster);

    let loading = cluster.path().join("loading");
    fs::write(&loading, "").unwrap();
    kill_process(Pid::from_raw(engine.pids[0]).unwrap(), Signal::KILL).unwrap();
    engine.wait_for_exit().await;
    let stranger = TcpListener::bind(address).unwrap();
    stranger.set_nonblocking(true).unwrap();

    wait_until("the node rejects the listener", WAIT_TIMEOUT, async || {
        let rejections = node.metric("starling_engine_foreign_listeners_total", "");
        let is_rejected = rejections.await > 0.0;
        assert!(stranger.accept().is_err(), "the node connected");
        is_rejected
    })
    .await;

    drop(stranger);
    fs::remove_file(loading).unwrap();
    let request = fixed_length_request(&node.model, "Hi", 2);
    wait_until("the new engine serves", WAIT_TIMEOUT, async || {
        node.chat(&request).await.0 == 200
    })
    .await;
    assert!(!read_log(&cluster).contains(&engine.api_key.unwrap()));
}

#[tokio::test]
async fn nothing_in_the_working_directory_runs() {
    let cluster = Cluster::new().await;
    let program = cluster.path().join("vllm");
    symlink(FAKE_VLLM, &program).unwrap();
    let folder = cluster.path().join("download");
    let marker = cluster.path().join("ran");
    let module = format!("open('{}', 'w')", marker.display());
    let script = format!("#!/bin/sh\n: > {}", marker.display());
    fs::create_dir(&folder).unwrap();
    for (name, text) in [
        ("starling.py", &module),
        ("pathlib.py", &module),
        ("sitecustomize.py", &module),
        ("env", &script),
        ("python3", &script),
    ] {
        fs::write(folder.join(name), text).unwrap();
        fs::set_permissions(folder.join(name), fs::Permissions::from_mode(0o700)).unwrap();
    }

    let line = format!(
        "up --bind 127.0.0.1:0 --http 127.0.0.1:0 -- env INSPECT_MODEL=1 {} serve . --fail",
        program.display()
    );
    let mut command = cluster.command(&Vec::from_iter(line.split(' ')));
    command
        .current_dir(folder)
        .env(
            "PATH",
            format!(".:{}", std::env::var_os("PATH").unwrap().display()),
        )
        .env("PYTHONPATH", ":/missing");
    let output = tokio::time::timeout(WAIT_TIMEOUT, command.output()).await;

    assert!(!marker.exists());
    let log = String::from_utf8(output.unwrap().unwrap().stderr).unwrap();
    assert!(log.contains("CUDA out of memory"), "{log}");
}

#[tokio::test]
async fn dry_run_promises_no_cache_feature_without_a_prefix_cache() {
    let cluster = Cluster::new().await;
    let line = "up --dry-run -- vllm serve org/name --no-enable-prefix-caching";
    let mut command = cluster.command(&Vec::from_iter(line.split(' ')));
    let output = tokio::time::timeout(WAIT_TIMEOUT, command.output()).await;

    let table = String::from_utf8(output.unwrap().unwrap().stdout).unwrap();
    for capability in ["exact-routing", "offloading"] {
        let row = table.lines().find(|row| row.contains(capability));
        let is_off = row.is_some_and(|row| row.contains("prefix cache is off"));
        assert!(is_off, "{table}");
    }
}

#[tokio::test]
async fn engine_with_an_api_key_is_not_exposed_through_a_gateway_without_keys() {
    let cluster = Cluster::new().await;
    let keys = cluster.path().join("keys");
    fs::write(&keys, "client-key").unwrap();
    let with_keys = format!("--http 0.0.0.0:8000 --api-keys-file {}", keys.display());
    let with_engine_key = format!("--engine-api-key-file {}", keys.display());

    for (flags, engine_flag, exit_code, is_reported) in [
        ("--http 0.0.0.0:8000", "--api-key=secret", 2, true),
        ("--http 127.0.0.1:8000", "--api-key=secret", 2, true),
        ("--allow-unauthenticated", "--api-key=secret", 0, false),
        (&with_keys, "--api-key=secret", 0, false),
        (&with_engine_key, "--port=8001", 2, true),
        ("--http 0.0.0.0:8000", "--port=8001", 2, true),
        ("--http 127.0.0.1:8000", "--port=8001", 0, false),
        ("--http 127.0.0.1:8000", "--api-key=", 0, false),
    ] {
        let line = format!("up --dry-run {flags} -- vllm serve org/name {engine_flag}");
        let mut command = cluster.command(&Vec::from_iter(line.split(' ')));
        let output = tokio::time::timeout(WAIT_TIMEOUT, command.output()).await;

        let output = output.unwrap().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(exit_code), "{line}: {text}");
        assert_eq!(text.contains("--api-keys-file"), is_reported, "{line}");
    }
}

#[tokio::test]
async fn engine_inherits_no_api_key() {
    let cluster = Cluster::new().await;
    let program = cluster.path().join("vllm");
    symlink(FAKE_VLLM, &program).unwrap();
    let keys = cluster.path().join("keys");
    fs::write(&keys, "client-key").unwrap();

    let line = format!(
        "up --bind 127.0.0.1:0 --http 127.0.0.1:0 --kv-connector off -- {} serve {} --fail",
        program.display(),
        model_path().display()
    );
    let mut command = cluster.command(&Vec::from_iter(line.split(' ')));
    command
        .env("STARLING_API_KEY", "client-key")
        .env("STARLING_API_KEYS_FILE", keys);
    tokio::time::timeout(WAIT_TIMEOUT, command.output())
        .await
        .unwrap()
        .unwrap();

    let names = EngineRun::read(&cluster).env;
    assert!(
        !names
            .iter()
            .any(|name| name.starts_with("STARLING_API_KEY")),
        "{names:?}"
    );
}

#[tokio::test]
async fn early_exit_fails_startup_with_the_log_tail() {
    let cluster = Cluster::new().await;
    let node = launch(&cluster, &["--log-level", "error"], &["--fail"]);
    let (code, log) = node.try_ready().await.unwrap_err();
    assert_eq!(code, Some(1));
    assert!(log.contains("exit status: 1") && log.contains("CUDA out of memory"));
    EngineRun::read(&cluster).wait_for_exit().await;
}

#[tokio::test]
async fn connector_is_added_if_installed_and_not_disabled() {
    for (installed, mode, added) in [
        (true, "auto", true),
        (true, "off", false),
        (false, "auto", false),
    ] {
        let cluster = Cluster::new().await;
        if installed {
            install_connector(&cluster, "0.36.0");
        }
        let node = launch(&cluster, &["--kv-connector", mode], &["--fail"]);
        node.try_ready().await.unwrap_err();
        assert_eq!(read_log(&cluster).contains("StarlingConnector"), added);
        assert_eq!(read_log(&cluster).contains("pip install"), !installed);
    }
}

#[tokio::test]
async fn engine_that_refuses_the_connector_serves_without_it_and_the_status_shows_why() {
    let cluster = Cluster::new().await;
    install_connector(&cluster, "0.36.0");
    let node = launch(&cluster, &[], &["--refuse-connector", "0"]);
    let node = node.ready().await;

    let request = fixed_length_request(&node.model, "Hi", 2);
    let response = node.stream(&request).await.read_to_end().await;
    assert_eq!(response.finish_reason.unwrap(), "length");
    assert!(EngineRun::read(&cluster).kv_transfer_config.is_null());
    assert!(!read_log(&cluster).contains("no KV connector has registered"));

    wait_until("the status has the reason", WAIT_TIMEOUT, async || {
        let status = cluster.inspect("status", &node).await;
        let reason = status["problems"][0]["reason"].as_str().unwrap_or_default();
        reason.starts_with("no-connector: the engine failed to start with the connector")
    })
    .await;
}

#[tokio::test]
async fn node_lists_the_flags_of_its_engine() {
    let cluster = Cluster::new().await;
    let node = launch(&cluster, &[], &["--max-num-batched-tokens", "512"]);
    let node = node.ready().await;

    wait_until("the node lists the flag", WAIT_TIMEOUT, async || {
        let nodes = cluster.inspect("nodes", &node).await;
        nodes[0]["status"]["engine-flag.max-num-batched-tokens"] == "512"
    })
    .await;
}

#[tokio::test]
async fn only_automatic_mode_repeats_a_start_and_the_last_error_is_reported() {
    for (mode, error) in [
        ("auto", "CUDA out of memory"),
        ("on", "support KV transfer"),
    ] {
        let cluster = Cluster::new().await;
        install_connector(&cluster, "0.36.0");
        let flags = ["--kv-connector", mode, "--log-level", "error"];
        let node = launch(&cluster, &flags, &["--refuse-connector", "0", "--fail"]);

        let (code, log) = node.try_ready().await.unwrap_err();
        assert_eq!(code, Some(1));
        assert!(log.trim_end().ends_with(error), "{log}");
    }
}

#[tokio::test]
async fn amd_gets_the_connector_only_on_request() {
    for (mode, added) in [("auto", false), ("on", true)] {
        let cluster = Cluster::new().await;
        install_connector(&cluster, "0.36.0");
        let torch = cluster.path().join("torch");
        fs::create_dir(&torch).unwrap();
        fs::write(torch.join("__init__.py"), "").unwrap();
        fs::write(torch.join("version.py"), "hip = '7.0'").unwrap();

        let node = launch(&cluster, &["--kv-connector", mode], &["--fail"]);
        node.try_ready().await.unwrap_err();
        assert_eq!(read_log(&cluster).contains("StarlingConnector"), added);
        assert_eq!(read_log(&cluster).contains("on AMD GPUs"), !added);
    }
}

#[tokio::test]
async fn connector_is_skipped_if_the_engine_cannot_use_it() {
    for (version, allocator, flags, warning) in [
        ("0.35.0", "", "--fail", "this vLLM version"),
        (
            "0.36.0",
            "expandable_segments:True",
            "--fail",
            "do not work with expandable_segments",
        ),
        (
            "0.36.0",
            "",
            "--fail --disable-log-stats",
            "hides vLLM's block size",
        ),
    ] {
        let cluster = Cluster::new().await;
        install_connector(&cluster, version);
        let env = format!("PYTORCH_CUDA_ALLOC_CONF={allocator}");

        let node = launch_with_env(&cluster, &[], &[&env], &Vec::from_iter(flags.split(' ')));
        node.try_ready().await.unwrap_err();

        let log = read_log(&cluster);
        assert!(
            log.contains(warning) && !log.contains("StarlingConnector"),
            "{log}"
        );
    }
}

#[tokio::test]
async fn launch_errors_name_their_cause() {
    let cluster = Cluster::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    for (command, cause) in [
        (
            "up -- /missing/llama-server",
            "cannot run `/missing/llama-server`",
        ),
        (&format!("up -- llama-server --port {port}"), "is in use"),
        ("join a:1 --role router -- llama-server", "worker role"),
    ] {
        let command = command.replace(" -- ", " --bind 127.0.0.1:0 --http 127.0.0.1:0 -- ");
        let output = cluster.run(&command.split(' ').collect::<Vec<_>>()).await;
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(cause), "{error}");
    }
}
