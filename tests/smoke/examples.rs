//! Runs the examples as separate processes and checks their output.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use starling::{
    Actor, ActorContext, ActorEvent, CallError, DirectoryError, JoinConfig, Mesh, NodeId, RpcError,
};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::support::harness::{Cluster, WAIT_TIMEOUT, open_log, wait_until};

/// Returns `target/PROFILE/examples/NAME`.
fn example_path(name: &str) -> PathBuf {
    let binary = PathBuf::from(env!("CARGO_BIN_EXE_starling"));
    let path = binary.with_file_name("examples").join(name);
    assert!(
        path.exists(),
        "{} is missing: run `cargo build --examples`",
        path.display()
    );
    path
}

fn command(binary: &Path, dir: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(binary);
    command
        .args(args)
        .current_dir(dir)
        .env_clear()
        .env("HOME", dir)
        .kill_on_drop(true);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(open_log(&dir.join("examples.log")));
    command
}

/// A process that serves until it is dropped.
struct ServerProcess {
    address: String,
    child: Child,
    // Kept open because printing to a closed pipe would kill the child.
    _stdout: Lines<BufReader<ChildStdout>>,
    fields: Vec<String>,
}

/// Starts a process and waits for its `ready` line.
async fn spawn_server(binary: &Path, dir: &Path, args: &[&str]) -> ServerProcess {
    let mut child = command(binary, dir, args).spawn().expect("spawn process");
    let mut stdout = BufReader::new(child.stdout.take().expect("piped stdout")).lines();
    let ready = async {
        while let Some(line) = stdout.next_line().await.expect("read stdout") {
            if let Some(rest) = line.strip_prefix("ready ") {
                return rest.to_owned();
            }
        }
        panic!("{} {args:?} exited before it was ready", binary.display());
    };
    let line = timeout(WAIT_TIMEOUT, ready)
        .await
        .expect("timed out waiting for the ready line");
    let fields: Vec<String> = line.split(' ').map(str::to_owned).collect();
    ServerProcess {
        address: fields[0].clone(),
        child,
        _stdout: stdout,
        fields,
    }
}

impl ServerProcess {
    fn field(&self, name: &str) -> &str {
        let found = self
            .fields
            .iter()
            .find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
        found.unwrap_or_else(|| panic!("no {name}= in {:?}", self.fields))
    }
}

/// Runs a process to completion and returns its output lines.
async fn run(binary: &Path, dir: &Path, args: &[&str], input: &str) -> Vec<String> {
    let mut child = command(binary, dir, args)
        .stdin(Stdio::piped())
        .spawn()
        .expect("spawn process");
    let mut stdin = child.stdin.take().expect("piped stdin");
    let work = async {
        stdin
            .write_all(input.as_bytes())
            .await
            .expect("write stdin");
        drop(stdin);
        child.wait_with_output().await.expect("wait for process")
    };
    let output = timeout(WAIT_TIMEOUT, work)
        .await
        .unwrap_or_else(|_| panic!("{args:?} timed out"));
    assert!(output.status.success(), "{args:?}: {}", output.status);
    String::from_utf8(output.stdout)
        .expect("UTF-8 output")
        .lines()
        .map(str::to_owned)
        .collect()
}

#[tokio::test]
async fn echo_responds_across_processes() {
    let cluster = Cluster::new().await;
    let echo = example_path("echo");
    let server = spawn_server(&echo, cluster.path(), &["serve"]).await;
    let output = run(
        &echo,
        cluster.path(),
        &["say", &server.address, "hello out there"],
        "",
    )
    .await;
    assert_eq!(output, ["hello out there"]);
}

#[tokio::test]
async fn word_count_streams_between_two_processes() {
    let cluster = Cluster::new().await;
    let words = example_path("word_count");
    let server = spawn_server(&words, cluster.path(), &["serve"]).await;
    let text = "The sea, the sea.\n\nNobody owns it\n";
    let output = run(&words, cluster.path(), &["feed", &server.address], text).await;
    let expected = [
        "line of 4",
        "line of 0",
        "line of 3",
        "2 sea",
        "2 the",
        "1 it",
        "1 nobody",
        "1 owns",
    ];
    assert_eq!(output, expected);
    // Send more lines than the stream's flow control window holds, to exercise backpressure.
    let long_input = "a b c\n".repeat(5_000);
    let output = run(
        &words,
        cluster.path(),
        &["feed", &server.address],
        &long_input,
    )
    .await;
    assert_eq!(output.len(), 5_003);
    assert_eq!(output.last().map(String::as_str), Some("5000 c"));
}

#[tokio::test]
async fn remote_actor_panics_restarts_and_stops() {
    let cluster = Cluster::new().await;
    let binary = example_path("remote_spawn");
    let host = spawn_server(&binary, cluster.path(), &["host"]).await;
    let output = run(&binary, cluster.path(), &["spawn", &host.address], "").await;
    let expected = [
        "Some(Started)",
        "balance 105",
        "rejected: internal: the actor panicked; see its node's log",
        "Some(Restarted { restarts: 1 })",
        "balance 101",
        "Some(Stopped(Requested))",
    ];
    assert_eq!(output, expected);
}

#[tokio::test]
async fn keyed_counter_keeps_one_count_per_key_across_callers() {
    let cluster = Cluster::new().await;
    let seed = cluster.up("seed", &["--role", "router"]).await;
    let counter = example_path("counter");
    let _host = command(&counter, cluster.path(), &[&seed.address])
        .spawn()
        .unwrap();
    wait_until("the counters have a host", WAIT_TIMEOUT, async || {
        let instances = cluster.inspect("instances", &seed).await;
        instances.to_string().contains("starling/actors/counter")
    })
    .await;

    for (key, count) in [("visits", "1"), ("visits", "2"), ("likes", "1")] {
        let output = run(&counter, cluster.path(), &[&seed.address, key], "").await;
        assert_eq!(output, [count], "{key}");
    }
}

/// The subset of the `remote_spawn` example's request type that this test uses.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
enum AccountRequest {
    Deposit(i64),
}

struct Account;

impl Actor for Account {
    type Request = AccountRequest;
    type Reply = i64;

    async fn handle(
        &mut self,
        _request: AccountRequest,
        _: &mut ActorContext<Self>,
    ) -> Result<i64, RpcError> {
        unreachable!("the actor runs on the remote node")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn monitor_reports_node_down_when_host_is_killed() {
    let cluster = Cluster::new().await;
    let mut host = spawn_server(&example_path("remote_spawn"), cluster.path(), &["host"]).await;
    let config = JoinConfig::new("watcher")
        .key_file(cluster.path().join("cluster.key"))
        .seed(&host.address);
    let mesh = Mesh::join(config.data_dir(cluster.path().join("watcher")))
        .await
        .unwrap();

    let node = NodeId::new("host").unwrap();
    mesh.wait_for_node(&node, WAIT_TIMEOUT).await.unwrap();
    let account = mesh
        .spawn_on::<Account>(&node, "account", &1)
        .await
        .unwrap();
    assert_eq!(account.call(&AccountRequest::Deposit(1)).await.unwrap(), 2);

    let mut monitor = account.monitor();
    assert_eq!(
        timeout(WAIT_TIMEOUT, monitor.next()).await.unwrap(),
        Some(ActorEvent::Started)
    );

    host.child.kill().await.unwrap();
    assert_eq!(
        timeout(WAIT_TIMEOUT, monitor.next()).await.unwrap(),
        Some(ActorEvent::NodeDown)
    );
    assert_eq!(monitor.next().await, None);

    assert!(matches!(
        account.call(&AccountRequest::Deposit(1)).await.unwrap_err(),
        CallError::Directory(DirectoryError::Down(_))
    ));

    mesh.leave().await;
}

#[tokio::test]
async fn custom_worker_serves_through_gateway() {
    let cluster = Cluster::new().await;
    let starling = std::env::var_os("STARLING_TEST_BINARY")
        .unwrap_or_else(|| env!("CARGO_BIN_EXE_starling").into());
    let args = [
        "up",
        "--name",
        "front",
        "--bind",
        "127.0.0.1:0",
        "--http",
        "127.0.0.1:0",
        "--data-dir",
        "front",
    ];
    let roles = ["--role", "gateway", "--role", "router"];
    let gateway = spawn_server(
        Path::new(&starling),
        cluster.path(),
        &[&args[..], &roles[..]].concat(),
    )
    .await;
    let seed = gateway.field("node");
    let _worker = spawn_server(
        &example_path("custom_worker"),
        cluster.path(),
        &[seed, "front/cluster.key"],
    )
    .await;

    let client = reqwest::Client::builder()
        .no_proxy()
        .tls_certs_only([])
        .timeout(WAIT_TIMEOUT)
        .build()
        .unwrap();
    let url = format!("http://{}/v1/chat/completions", gateway.field("http"));
    let body =
        serde_json::json!({"model": "alphabet", "messages": [{"role": "user", "content": "Go"}]});
    let completion = async {
        loop {
            let response = client
                .post(&url)
                .json(&body)
                .send()
                .await
                .expect("gateway response");
            let status = response.status().as_u16();
            let completion: serde_json::Value = response.json().await.expect("JSON");
            if status == 200 {
                return completion;
            }
            // The model is unknown or unavailable until gossip reaches the gateway.
            assert!(matches!(status, 404 | 503), "{completion}");
            tokio::task::yield_now().await;
        }
    };
    let completion = timeout(WAIT_TIMEOUT, completion)
        .await
        .expect("timed out waiting for a completion");
    assert_eq!(
        completion["choices"][0]["message"]["content"], "abcdefghijklmnopqrstuvwxyz",
        "{completion}"
    );
    assert_eq!(completion["choices"][0]["finish_reason"], "stop");
}

#[tokio::test]
async fn custom_scorer_determines_routing() {
    let cluster = Cluster::new().await;
    let starling = std::env::var_os("STARLING_TEST_BINARY")
        .unwrap_or_else(|| env!("CARGO_BIN_EXE_starling").into());
    let starling = Path::new(&starling);
    let up = [
        "up",
        "--name",
        "grid",
        "--bind",
        "127.0.0.1:0",
        "--http",
        "127.0.0.1:0",
        "--data-dir",
        "grid",
    ];
    let simulated = ["--engine", "simulated", "--workers", "1"];
    let roles = [
        "--role",
        "gateway",
        "--role",
        "worker",
        "--label",
        "power=grid",
    ];
    let gateway = spawn_server(
        starling,
        cluster.path(),
        &[&up[..], &roles, &simulated].concat(),
    )
    .await;
    let seed = gateway.field("node");
    let key = "grid/cluster.key";
    let join = [
        "join",
        seed,
        "--key-file",
        key,
        "--name",
        "sun",
        "--data-dir",
        "sun",
        "--label",
        "power=sun",
    ];
    let _sun = spawn_server(starling, cluster.path(), &[&join[..], &simulated].concat()).await;
    let _router = spawn_server(&example_path("custom_scorer"), cluster.path(), &[seed, key]).await;

    let client = reqwest::Client::builder()
        .no_proxy()
        .tls_certs_only([])
        .timeout(WAIT_TIMEOUT)
        .build()
        .unwrap();
    let url = format!("http://{}/v1/chat/completions", gateway.field("http"));
    let body = serde_json::json!({
        "model": gateway.field("model"), "max_tokens": 2, "messages": [{"role": "user", "content": "Go"}]
    });
    let fetch_decision = async || {
        let request = client
            .post(&url)
            .header("x-starling-receipt", "1")
            .json(&body);
        let response = request.send().await.expect("gateway response");
        let record = response.headers().get("x-starling-receipt").cloned();
        let records: serde_json::Value = record.map_or(serde_json::Value::Null, |line| {
            serde_json::from_slice(line.as_bytes()).expect("JSON")
        });
        // The routing decision is null until the gateway discovers the router. Until then, the
        // gateway picks workers itself.
        records[0].clone()
    };
    let both_discovered = async {
        loop {
            let record = fetch_decision().await;
            if record["workers"] == 2 {
                return record;
            }
            tokio::task::yield_now().await;
        }
    };
    let mut record = timeout(WAIT_TIMEOUT, both_discovered)
        .await
        .expect("timed out waiting for the router to discover both workers");
    for _ in 0..8 {
        assert_eq!(record["policy"], "custom");
        let candidates = record["candidates"]
            .as_array()
            .expect("candidates should be an array");
        let chosen =
            &candidates[usize::try_from(record["chosen"].as_u64().expect("integer index"))
                .expect("index fits usize")];
        assert_eq!(chosen["worker"]["node"], "sun", "{record}");
        let grid = candidates
            .iter()
            .find(|candidate| candidate["worker"]["node"] == "grid")
            .expect("grid worker is a candidate");
        let terms = grid["terms"].as_array().expect("terms");
        assert!(
            terms
                .iter()
                .any(|term| term[0] == "grid" && term[1] == 2000.0),
            "{grid}"
        );
        record = fetch_decision().await;
    }
}
