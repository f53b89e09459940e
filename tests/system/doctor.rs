//! `starling doctor` reports each misconfiguration with its remedy, and nothing else.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Output;

use axum::Router;
use axum::routing::get;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::task::JoinSet;

use crate::support::harness::{Cluster, binary};
use crate::support::ports::free_addresses;
use crate::support::server::Server;

/// Runs the doctor in the cluster's directory, with at most 1,024 open files. The defaults are
/// environment variables, so the flags in `line` override them.
async fn doctor(cluster: &Cluster, line: &str) -> Output {
    let mut command = Command::new("sh");
    command
        .args(["-c", "ulimit -n 1024 && exec \"$@\"", "sh"])
        .arg(binary())
        .arg("doctor")
        .args(line.split_whitespace())
        .current_dir(cluster.path())
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .env("HOME", cluster.path())
        .env("STARLING_BIND", "127.0.0.1:0")
        .env("STARLING_HTTP", "127.0.0.1:0")
        .env("STARLING_KEY_FILE", "cluster.key")
        .env("STARLING_MAX_CONNECTIONS", "100")
        .kill_on_drop(true);
    command.output().await.unwrap()
}

/// Returns the warnings and errors, after checking that the exit status agrees with them.
async fn problems(cluster: &Cluster, line: &str) -> Vec<Value> {
    let output = doctor(cluster, &format!("--json {line}")).await;
    let mut findings: Vec<Value> = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{line}: {error}: {output:?}"));
    let has_error = findings.iter().any(|finding| finding["status"] == "error");
    assert_eq!(output.status.code(), Some(has_error.into()), "{line}");
    // These depend on the machine that runs the test.
    let machine_checks = ["shared-memory", "memlock", "cuda"];
    findings.retain(|finding| {
        finding["status"] != "ok"
            && !machine_checks
                .iter()
                .any(|check| finding["check"] == *check)
    });
    findings
}

/// Asserts that `line` has exactly one problem: `expected`, given as `STATUS CHECK`, whose message
/// contains `remedy`.
async fn assert_finds(cluster: &Cluster, line: &str, expected: &str, remedy: &str) {
    let problems = problems(cluster, line).await;
    let [problem] = &problems[..] else {
        panic!("{line}: expected one {expected}, got {problems:#?}");
    };
    let field = |name: &str| problem[name].as_str().unwrap();
    assert_eq!(
        format!("{} {}", field("status"), field("check")),
        expected,
        "{line}: {problem}"
    );
    assert!(field("message").contains(remedy), "{line}: {problem}");
}

fn write_file(cluster: &Cluster, name: &str, text: &str, mode: u32) {
    let path = cluster.path().join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[tokio::test]
async fn valid_settings_pass_and_leave_no_trace() {
    let cluster = Cluster::new().await;
    let seed = cluster.up("seed", &[]).await;
    let engine = Server::start(&cluster);
    write_file(&cluster, "vllm", "#!/bin/sh\ntouch started\n", 0o700);
    let list_files = || fs::read_dir(cluster.path()).unwrap().count();
    let files_before = list_files();
    for line in [
        "--data-dir new --kv-disk-dir disk --kv-disk-size 1MiB".to_owned(),
        format!("{} --name b", seed.address),
        format!(
            "--engine vllm --engine-url {} --kv-events-endpoint {}",
            engine.url(),
            engine.events_endpoint()
        ),
        "--kv-connector off -- ./vllm serve org/name".to_owned(),
    ] {
        assert_eq!(problems(&cluster, &line).await, [] as [Value; 0], "{line}");
    }
    assert_eq!(list_files(), files_before);
    let members = cluster.inspect("nodes", &seed).await;
    assert_eq!(members.as_array().unwrap().len(), 1, "{members}");

    let table = String::from_utf8(doctor(&cluster, &seed.address).await.stdout).unwrap();
    let release = concat!("runs starling ", env!("CARGO_PKG_VERSION"));
    assert!(
        table.starts_with("STATUS") && table.contains(release),
        "{table}"
    );
}

#[tokio::test]
async fn settings_files_and_limits_are_checked() {
    let cluster = Cluster::new().await;
    let key = fs::read_to_string(cluster.key_path()).unwrap();
    write_file(&cluster, "public.key", &key, 0o644);
    write_file(&cluster, "empty", "", 0o600);
    write_file(&cluster, "typo.toml", "no-such-key = 2", 0o600);
    write_file(&cluster, "corrupt/incarnation", "x", 0o600);

    for (line, expected, remedy) in [
        ("--config typo.toml", "error config", "no-such-key"),
        ("--model missing.gguf", "error config", "does not exist"),
        ("--key-file public.key", "error key-file", "chmod"),
        ("--key-file missing.key", "error key-file", "keys new"),
        ("--api-keys-file empty", "error api-keys", "one per line"),
        ("--http 0.0.0.0:0", "error config", "--api-keys-file"),
        ("--data-dir empty/data", "error data-dir", "--data-dir"),
        ("--data-dir empty", "error data-dir", "move the file"),
        ("--data-dir corrupt", "error data-dir", "write a number"),
        ("--kv-disk-dir empty", "error kv-disk", "--kv-disk-dir"),
        (
            "--kv-disk-dir disk --kv-disk-size 1000TiB",
            "warning kv-disk",
            "--kv-disk-size",
        ),
        ("--kv-host-size 1000TiB", "error memory", "--kv-host-size"),
        ("--max-connections 5000", "warning open-files", "ulimit"),
        ("--ucx-lib /missing/libucp.so.0", "error ucx", "--ucx-lib"),
        ("--ucx-tls tcp", "error config", "must exclude tcp"),
    ] {
        assert_finds(&cluster, line, expected, remedy).await;
    }

    let all = problems(
        &cluster,
        "--key-file public.key --kv-disk-dir empty --model missing.gguf",
    )
    .await;
    assert_eq!(all.len(), 3, "{all:#?}");
}

#[tokio::test]
async fn running_node_is_examined_instead_of_reported_as_in_use() {
    let cluster = Cluster::new().await;
    let _node = cluster.up("one", &["--role", "gateway,router"]).await;
    assert_finds(
        &cluster,
        "--data-dir one",
        "warning cluster",
        "starling join",
    )
    .await;
}

#[tokio::test]
async fn ports_and_seeds_are_checked() {
    let cluster = Cluster::new().await;
    let seed = cluster.up("seed", &[]).await;
    let address = &seed.address;
    let [free, udp] = free_addresses();
    let _udp_socket = UdpSocket::bind(udp).unwrap();
    let other_key = cluster.path().join("other.key");
    cluster
        .run(&["keys", "new", other_key.to_str().unwrap()])
        .await;

    for (line, expected, remedy) in [
        (format!("--http {}", seed.http), "error ports", "--http"),
        (format!("--bind {udp}"), "error ports", "--bind"),
        (
            format!("--bind {free} --http {free}"),
            "error ports",
            "choose another",
        ),
        (
            "--bind 192.0.2.77:7400".into(),
            "error ports",
            "address of this machine",
        ),
        (
            format!("--http {free} --kv-port {}", free.port()),
            "error ports",
            "--kv-port",
        ),
        (
            "--tls-cert-file other.key --tls-key-file other.key".into(),
            "error tls",
            "PEM",
        ),
        (free.to_string(), "error seeds", "--bind address"),
        (
            format!("{free} {address}"),
            "warning seeds",
            "--bind address",
        ),
        ("file:missing".into(), "error seeds", "seed file"),
        (
            format!("{address} --key-file other.key"),
            "error seeds",
            "another cluster key",
        ),
        (format!("{address} --name seed"), "error seeds", "--name"),
    ] {
        assert_finds(&cluster, &line, expected, remedy).await;
    }
}

#[tokio::test]
async fn kv_port_is_checked_only_if_tcp_is_allowed() {
    let cluster = Cluster::new().await;
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();

    let tcp = format!("--kv-port {port} --kv-transport tcp");
    assert_finds(&cluster, &tcp, "error ports", "--kv-port").await;

    let shm = format!("--kv-port {port} --kv-transport shm");
    let found = problems(&cluster, &shm).await;
    assert!(found.is_empty(), "{found:?}");
}

#[tokio::test]
async fn running_engine_is_checked() {
    let cluster = Cluster::new().await;
    let engine = Server::start(&cluster);
    let [free] = free_addresses();

    let models = json!({"data": [{"id": "org/name", "owned_by": "vllm"}]});
    let metrics = "vllm:cache_config_info{block_size=\"16\",enable_prefix_caching=\"False\"} 1";
    let app = Router::new()
        .route("/v1/models", get(models.to_string()))
        .route("/metrics", get(metrics));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uncached = format!("--engine-url http://{}", listener.local_addr().unwrap());
    let mut tasks = JoinSet::new();
    tasks.spawn(axum::serve(listener, app).into_future());

    let vllm = format!("--engine vllm --engine-url {}", engine.url());
    let events = format!("--kv-events-endpoint {}", engine.events_endpoint());
    for (line, expected, remedy) in [
        (
            format!("--engine-url http://{free}"),
            "error engine",
            "start the engine",
        ),
        (
            format!("{uncached} --engine sglang"),
            "error engine",
            "--engine vllm",
        ),
        (
            format!("{uncached} {events}"),
            "warning engine-flags",
            "--enable-prefix-caching",
        ),
        (vllm.clone(), "warning kv-events", "--kv-events-config"),
        (
            format!("{vllm} --kv-events-endpoint tcp://{free}"),
            "error kv-events",
            "--kv-events-config",
        ),
        (
            format!("{vllm} {events} --worker-role prefill"),
            "error kv-connector",
            "install the starling-mesh wheel",
        ),
        (
            format!("{vllm} {events} --kv-connector-socket missing/socket"),
            "error kv-connector",
            "create it",
        ),
    ] {
        assert_finds(&cluster, &line, expected, remedy).await;
    }
}

#[tokio::test]
async fn engine_command_is_checked() {
    let cluster = Cluster::new().await;
    // Stands for an environment without the connector, for which the probe exits with 3.
    write_file(&cluster, "python", "#!/bin/sh\nexit 3\n", 0o700);
    symlink("python", cluster.path().join("vllm")).unwrap();
    symlink("python", cluster.path().join("llama-server")).unwrap();

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();

    let vllm = "--kv-connector off -- ./vllm serve org/name";
    for (line, expected, remedy) in [
        ("-- llama-server".to_owned(), "error engine", "PATH"),
        ("-- docker run vllm".into(), "error engine", "--engine-url"),
        (
            format!("-- ./llama-server --port {port}"),
            "error engine",
            "omit its --port",
        ),
        (
            format!("{vllm} --port 1"),
            "warning engine-flags",
            "private socket",
        ),
        (
            format!("{vllm} --no-enable-prefix-caching"),
            "warning engine-flags",
            "prefix cache",
        ),
        (
            format!("{vllm} --kv-events-config {{}}"),
            "warning engine-flags",
            "--kv-events-endpoint",
        ),
        (
            "-- ./vllm serve org/name".into(),
            "warning engine-flags",
            "pip install",
        ),
    ] {
        assert_finds(&cluster, &line, expected, remedy).await;
    }
}

#[tokio::test]
async fn bundled_ucx_is_loaded_unless_a_flag_names_another() {
    let cluster = Cluster::new().await;
    // The library is invalid, so the error shows which directory was chosen.
    write_file(&cluster, "prefix/ucx/lib/libucp.so.0", "", 0o644);
    let installed = cluster.path().join("prefix/bin/starling");
    let mut install = Command::new("install");
    install.arg("-D").arg(binary()).arg(&installed);
    assert!(install.status().await.unwrap().success());

    for (line, directory) in [
        ("--ucx-tls self", "/prefix/ucx/lib/"),
        ("--ucx-lib /missing/libucp.so.0", "/missing/"),
    ] {
        let mut command = Command::new(&installed);
        command
            .args(["doctor", "--json"])
            .args(["--bind", "127.0.0.1:0", "--http", "127.0.0.1:0"])
            .args(line.split_whitespace())
            .env_clear()
            .env("HOME", cluster.path());

        let report = String::from_utf8(command.output().await.unwrap().stdout).unwrap();
        assert!(report.contains(directory), "{line}: {report}");
    }
}

#[tokio::test]
async fn connector_is_skipped_with_the_reason_if_flags_rule_it_out() {
    let cluster = Cluster::new().await;
    write_file(&cluster, "vllm", "#!/bin/sh\n", 0o700);

    for (flags, reason) in [
        ("--nnodes 2", "several machines"),
        ("-n 2", "several machines"),
        ("--distributed-executor-backend=ray", "Ray may place"),
        ("-dpb ray", "Ray may place"),
    ] {
        let line = format!("--kv-events off -- ./vllm serve org/name {flags}");
        assert_finds(&cluster, &line, "warning engine-flags", reason).await;
    }
}
