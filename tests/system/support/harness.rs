//! Process harness: starts nodes, sends client requests and kills the nodes when the test ends.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use futures::StreamExt;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::Value;
use starling::config::DEFAULT_MODEL;
use starling_hub::RepoCache;
use starling_metrics::Metric;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};

/// Ends a test that hangs. No passing test should come close to it, even on a slow machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Makes a [`held_request`] outlast [`WAIT_TIMEOUT`], until the test clears the fault or the request
/// moves to another worker.
pub(crate) const HOLD_REQUESTS: &str = "--fault=slow=100";

/// Keeps a router from moving requests off a slow worker.
pub(crate) const NO_MECHANISMS: &str = "--mechanisms=all=off";

/// Timeouts that a slow machine or a held request must not trigger. A test's flags override them.
const DISABLED_TIMEOUTS: [(&str, &str); 5] = [
    ("STARLING_BODY_TIMEOUT_SECS", "3600"),
    ("STARLING_ENGINE_STALL_TIMEOUT_SECS", "3600"),
    ("STARLING_HEADER_TIMEOUT_SECS", "3600"),
    ("STARLING_QUEUE_TIMEOUT_SECS", "86400"),
    ("STARLING_WRITE_TIMEOUT_SECS", "3600"),
];

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Returns the path of the binary under test.
pub(crate) fn binary() -> OsString {
    std::env::var_os("STARLING_TEST_BINARY")
        .unwrap_or_else(|| env!("CARGO_BIN_EXE_starling").into())
}

/// Returns the path of the real test model.
pub(crate) fn model_path() -> PathBuf {
    let configured = std::env::var_os("STARLING_TEST_MODEL").map(PathBuf::from);
    let cached = || {
        let cache = PathBuf::from(std::env::var_os("HOME")?).join(".cache/huggingface/hub");
        RepoCache::new(&cache, &DEFAULT_MODEL.parse().ok()?).cached_snapshot("main")
    };
    configured
        .or_else(cached)
        .filter(|path| path.exists())
        .expect("test model not found; run `make model`")
}

/// A temporary directory that holds the cluster key and each node's data and log.
#[derive(Debug)]
pub(crate) struct Cluster {
    dir: tempfile::TempDir,
}

impl Cluster {
    /// Creates the directory and the cluster key.
    pub(crate) async fn new() -> Self {
        let cluster = Self {
            dir: tempfile::tempdir().unwrap(),
        };
        let key = cluster.key_path();
        let keygen = cluster.run(&["keys", "new", key.to_str().unwrap()]).await;
        assert!(
            keygen.status.success(),
            "{}",
            String::from_utf8_lossy(&keygen.stderr)
        );
        cluster
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Prints the tail of each log, and keeps the directory if `STARLING_TEST_KEEP` is set.
    fn show_logs(&mut self) {
        for entry in std::fs::read_dir(self.path())
            .into_iter()
            .flatten()
            .flatten()
        {
            let path = entry.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                eprintln!("--- {}\n{}", path.display(), log_tail(&path));
            }
        }
        if std::env::var_os("STARLING_TEST_KEEP").is_some() {
            self.dir.disable_cleanup(true);
        }
    }

    pub(crate) fn key_path(&self) -> PathBuf {
        self.path().join("cluster.key")
    }

    pub(crate) fn data_dir(&self, name: &str) -> PathBuf {
        self.path().join(name)
    }

    /// Builds a command with a clean environment, isolated from the developer's settings.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        self.command_in(None, args)
    }

    /// Builds a command that runs in `namespace`, if given. `ip netns exec` replaces itself with
    /// the binary, so the child's PID is still the node's.
    fn command_in(&self, namespace: Option<&str>, args: &[&str]) -> Command {
        let mut command = match namespace {
            Some(namespace) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace]).arg(binary());
                command
            }
            None => Command::new(binary()),
        };
        command
            .args(args)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command
            .env("HOME", self.path())
            .env("RUST_BACKTRACE", "1")
            .kill_on_drop(true)
            .stdin(Stdio::null());
        command
    }

    /// Runs a subcommand to completion.
    pub(crate) async fn run(&self, args: &[&str]) -> Output {
        self.run_in(None, args).await
    }

    /// Runs a subcommand to completion in a network namespace.
    pub(crate) async fn run_in(&self, namespace: Option<&str>, args: &[&str]) -> Output {
        let running = self.command_in(namespace, args).output();
        tokio::time::timeout(WAIT_TIMEOUT, running)
            .await
            .expect("command timed out")
            .expect("failed to spawn starling")
    }

    /// Runs `starling up` and waits for readiness. The engine defaults to `simulated`.
    pub(crate) async fn up(&self, name: &str, args: &[&str]) -> Node {
        let mut full_args = vec!["up", "--bind", "127.0.0.1:0"];
        if !args.contains(&"--http") {
            full_args.extend(["--http", "127.0.0.1:0"]);
        }
        self.start(name, &full_args, args).await
    }

    /// Runs `starling join` and waits for readiness.
    pub(crate) async fn join(&self, name: &str, seeds: &[&str], args: &[&str]) -> Node {
        let mut full_args = vec!["join"];
        full_args.extend(seeds);
        self.start(name, &full_args, args).await
    }

    /// Starts a node and does not wait for it.
    pub(crate) fn launch(&self, name: &str, subcommand: &[&str], args: &[&str]) -> StartingNode {
        self.launch_in(None, name, subcommand, args)
    }

    /// Like [`Self::launch`], in a network namespace.
    pub(crate) fn launch_in(
        &self,
        namespace: Option<&str>,
        name: &str,
        subcommand: &[&str],
        args: &[&str],
    ) -> StartingNode {
        let dir = self.data_dir(name);
        let key = self.key_path();

        let mut full_args: Vec<&str> = subcommand.to_vec();
        full_args.extend(["--data-dir", dir.to_str().unwrap()]);
        if !args.contains(&"--name") {
            full_args.extend(["--name", name]);
        }
        if !args.contains(&"--key-file") {
            full_args.extend(["--key-file", key.to_str().unwrap()]);
        }

        let selects_engine = |arg: &&str| matches!(*arg, "--" | "--engine" | "--engine-url");
        if !args.iter().any(selects_engine) {
            full_args.extend(["--engine", "simulated"]);
        }

        let level = std::env::var_os("STARLING_TEST_LOG_LEVEL").unwrap_or_else(|| "info".into());
        let level = level
            .to_str()
            .expect("log level should be UTF-8")
            .to_owned();
        if !args.contains(&"--log-level") {
            full_args.extend(["--log-level", &level]);
        }
        full_args.extend(args);

        let log = self.path().join(format!("{name}.log"));
        let mut child = self
            .command_in(namespace, &full_args)
            .env("STARLING_ENABLE_DEBUG_COMMANDS", "on")
            .env("STARLING_DRAIN_DELAY_SECS", "0")
            .envs(DISABLED_TIMEOUTS)
            .stdout(Stdio::piped())
            .stderr(open_log(&log))
            .spawn()
            .expect("failed to spawn starling");

        let stdout = BufReader::new(child.stdout.take().unwrap());
        StartingNode { child, stdout, log }
    }

    async fn start(&self, name: &str, subcommand: &[&str], args: &[&str]) -> Node {
        self.launch(name, subcommand, args).ready().await
    }

    /// Runs an inspection subcommand against `node`. Returns its JSON output, or null on failure.
    pub(crate) async fn inspect(&self, subcommand: &str, node: &Node) -> Value {
        let key = self.key_path();
        let mut args: Vec<_> = subcommand.split(' ').collect();
        args.extend(["--json", "--node", &node.address]);
        args.extend(["--key-file", key.to_str().unwrap()]);

        let out = self.run(&args).await;
        if !out.status.success() {
            return Value::Null;
        }
        serde_json::from_slice(&out.stdout).expect("--json prints JSON")
    }

    /// Runs `starling fault` against `node`, asserts success and returns its stdout.
    pub(crate) async fn inject_fault(&self, node: &Node, worker: &str, fault: &str) -> String {
        let key = self.key_path();
        let mut args = vec!["fault", worker, fault, "--node", &node.address];
        args.extend(["--key-file", key.to_str().unwrap()]);

        let output = self.run(&args).await;
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns whether `observer` lists any endpoint instance on `node_name`. A failed query
    /// returns `true`, so that it is not mistaken for the node's removal.
    pub(crate) async fn lists_instances_of(&self, node_name: &str, observer: &Node) -> bool {
        let rows = self.inspect("instances", observer).await;
        rows.as_array()
            .is_none_or(|rows| rows.iter().any(|row| row["node"] == node_name))
    }

    /// Counts the workers of `node_name` that `observer` can route to.
    pub(crate) async fn serving_workers(&self, node_name: &str, observer: &Node) -> usize {
        let rows = self.inspect("instances", observer).await;
        let rows = rows.as_array().cloned().unwrap_or_default();
        let serving = |row: &&Value| {
            row["node"] == node_name && row["kind"] == "worker" && row["routable"] == "yes"
        };
        rows.iter().filter(serving).count()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.show_logs();
        }
    }
}

/// A process that may not be ready yet.
#[derive(Debug)]
pub(crate) struct StartingNode {
    child: Child,
    stdout: BufReader<ChildStdout>,
    log: PathBuf,
}

impl StartingNode {
    pub(crate) fn log_tail(&self) -> String {
        log_tail(&self.log)
    }

    /// Waits for readiness. If the process exits first, returns its exit code and log tail.
    pub(crate) async fn try_ready(mut self) -> Result<Node, (Option<i32>, String)> {
        let mut output = String::new();
        let readable = async {
            // EOF means that the process exited.
            while self.stdout.read_line(&mut output).await.unwrap_or(0) > 0
                && !output.contains("ready ")
            {}
        };
        tokio::time::timeout(WAIT_TIMEOUT, readable)
            .await
            .expect("the node should become ready or exit");
        if let Some(ready) = output.lines().find(|line| line.starts_with("ready ")) {
            return Ok(self.into_node(ready));
        }
        let exit_status = tokio::time::timeout(WAIT_TIMEOUT, self.child.wait())
            .await
            .expect("the process should exit")
            .unwrap();
        Err((exit_status.code(), log_tail(&self.log)))
    }

    /// Waits for the `ready` line.
    pub(crate) async fn ready(mut self) -> Node {
        let mut line = String::new();
        let wait = async {
            loop {
                line.clear();
                if self.stdout.read_line(&mut line).await.unwrap_or(0) == 0 {
                    panic!("node exited before it was ready:\n{}", log_tail(&self.log));
                }
                if line.starts_with("ready ") {
                    break line.trim().to_owned();
                }
            }
        };
        let Ok(line) = tokio::time::timeout(WAIT_TIMEOUT, wait).await else {
            panic!(
                "no `ready` line within {WAIT_TIMEOUT:?}:\n{}",
                log_tail(&self.log)
            );
        };
        self.into_node(&line)
    }

    /// Parses the `ready` line.
    fn into_node(self, line: &str) -> Node {
        let field = |name: &str| {
            let found = line
                .split(' ')
                .find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
            found
                .unwrap_or_else(|| panic!("no {name}= in {line}"))
                .to_owned()
        };
        let name = field("name");
        let address = field("node");
        let http = field("http");
        let model = field("model");
        Node {
            pid: self.child.id().unwrap(),
            child: self.child,
            name,
            address,
            http,
            model,
            log: self.log,
            _stdout: self.stdout,
        }
    }
}

/// A running node.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) address: String,
    /// HTTP address, or `-` if the node has no HTTP server.
    pub(crate) http: String,
    pub(crate) model: String,
    pub(crate) pid: u32,
    pub(crate) child: Child,
    log: PathBuf,
    // Kept open: a closed pipe would end a process that prints.
    _stdout: BufReader<ChildStdout>,
}

impl Node {
    pub(crate) fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.http)
    }

    /// Sends a signal by name. After `STOP` or `KILL`, waits until the signal has taken effect.
    pub(crate) async fn signal(&self, name: &str) {
        send_signal(self.pid, name);

        let state = match name {
            "STOP" => WaitIdOptions::STOPPED,
            "KILL" => WaitIdOptions::EXITED,
            _ => return,
        };
        let pid = Pid::from_raw(self.pid.cast_signed()).unwrap();
        let options = state | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let has_changed = async || waitid(WaitId::Pid(pid), options).unwrap().is_some();
        wait_until("the signal takes effect", WAIT_TIMEOUT, has_changed).await;
    }

    pub(crate) async fn wait_for_status(&self, path: &str, status: u16) {
        let responds =
            async || client().get(self.url(path)).send().await.unwrap().status() == status;
        wait_until(&format!("{path} returns {status}"), WAIT_TIMEOUT, responds).await;
    }

    pub(crate) async fn wait_for_log(&self, text: &str) {
        let is_logged = async || std::fs::read_to_string(&self.log).unwrap().contains(text);
        wait_until(&format!("{text:?} is logged"), WAIT_TIMEOUT, is_logged).await;
    }

    pub(crate) fn log_tail(&self) -> String {
        log_tail(&self.log)
    }

    /// Sum over all series of a metric whose line contains `filter`.
    pub(crate) async fn metric(&self, name: &str, filter: &str) -> f64 {
        // An absent series sums to zero, so a misspelled name would pass a test unnoticed.
        let is_known = Metric::ALL.iter().any(|metric| {
            matches!(
                name.strip_prefix(metric.name()),
                Some("" | "_count" | "_sum" | "_bucket")
            )
        });
        assert!(is_known, "unknown metric {name}");

        let text = client()
            .get(self.url("/metrics"))
            .send()
            .await
            .unwrap()
            .text()
            .await
            .unwrap();

        let series = text
            .lines()
            .filter(|line| line.starts_with(name) && line.contains(filter));
        let named =
            series.filter(|line| matches!(line.as_bytes().get(name.len()), Some(b' ' | b'{')));
        named
            .filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok())
            .sum()
    }

    /// Resident memory in KiB.
    pub(crate) fn resident_kib(&self) -> u64 {
        self.memory_kib("VmRSS")
    }

    /// A memory field of `/proc/PID/status`, in KiB.
    pub(crate) fn memory_kib(&self, field: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap();
        let line = status
            .lines()
            .find(|line| line.starts_with(field))
            .expect(field);
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    }

    /// Sends a unary chat request and returns the status and body.
    pub(crate) async fn chat(&self, body: &Value) -> (u16, Value) {
        post(&self.url("/v1/chat/completions"), body).await
    }

    /// Starts a streaming chat request.
    pub(crate) async fn stream(&self, body: &Value) -> SseStream {
        open_stream(&self.url("/v1/chat/completions"), body).await
    }
}

/// Sends `CONT`, `HUP`, `INT`, `KILL`, `STOP` or `TERM` to a process.
pub(crate) fn send_signal(pid: u32, name: &str) {
    let signal = match name {
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        _ => panic!("unknown signal {name}"),
    };
    kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
}

/// Posts `body` with streaming enabled and asserts a 200 status.
pub(crate) async fn open_stream(url: &str, body: &Value) -> SseStream {
    let mut body = body.clone();
    body["stream"] = true.into();
    let response = client().post(url).json(&body).send().await.unwrap();
    assert_eq!(
        response.status().as_u16(),
        200,
        "{}",
        response.text().await.unwrap()
    );
    SseStream::from(response)
}

/// Opens a log for appending. A failed test prints each `*.log` in its cluster's directory.
pub(crate) fn open_log(path: &Path) -> std::fs::File {
    std::fs::File::options()
        .create(true)
        .append(true)
        .open(path)
        .unwrap()
}

fn log_tail(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(40)..].join("\n")
}

/// A client that uses no proxy.
pub(crate) fn client() -> reqwest::Client {
    reqwest::Client::builder()
        .no_proxy()
        .tls_certs_only([])
        .timeout(5 * WAIT_TIMEOUT)
        .build()
        .unwrap()
}

/// Posts JSON and returns the status and body.
pub(crate) async fn post(url: &str, body: &Value) -> (u16, Value) {
    let response = client()
        .post(url)
        .json(body)
        .send()
        .await
        .expect("the gateway should respond");
    let status = response.status().as_u16();
    let text = response
        .text()
        .await
        .expect("failed to read the response body");
    (
        status,
        serde_json::from_str(&text).unwrap_or(Value::String(text)),
    )
}

/// Builds a greedy chat request with one user message.
pub(crate) fn chat_request(model: &str, text: &str, max_tokens: u32) -> Value {
    serde_json::json!({
        "model": model,
        "messages": [{"role": "user", "content": text}],
        "max_tokens": max_tokens,
        "temperature": 0,
    })
}

/// Builds a chat request that ignores EOS and so generates exactly `max_tokens` tokens.
pub(crate) fn fixed_length_request(model: &str, text: &str, max_tokens: u32) -> Value {
    let mut body = chat_request(model, text, max_tokens);
    body["ignore_eos"] = true.into();
    body
}

/// Builds a request that takes the simulated engine longer than [`WAIT_TIMEOUT`] on any machine.
pub(crate) fn endless_request(model: &str, text: &str) -> Value {
    fixed_length_request(model, text, 30_000)
}

/// Builds a request that is short, unless its worker was started with [`HOLD_REQUESTS`].
pub(crate) fn held_request(model: &str, text: &str) -> Value {
    fixed_length_request(model, text, 200)
}

/// The server-sent events of a streaming response.
pub(crate) struct SseStream {
    bytes: futures::stream::BoxStream<'static, reqwest::Result<bytes::Bytes>>,
    pending: Vec<u8>,
}

impl From<reqwest::Response> for SseStream {
    fn from(response: reqwest::Response) -> Self {
        Self {
            bytes: response.bytes_stream().boxed(),
            pending: Vec::new(),
        }
    }
}

/// The accumulated result of a stream.
#[derive(Debug, Default, Clone, PartialEq)]
pub(crate) struct StreamOutput {
    pub(crate) text: String,
    /// `finish_reason` of the first choice.
    pub(crate) finish_reason: Option<String>,
    pub(crate) error: Option<Value>,
    /// `[DONE]` was seen.
    pub(crate) done: bool,
}

impl SseStream {
    /// Returns the next event's data, or `None` on EOF or a transport error.
    pub(crate) async fn next(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.pending.windows(2).position(|pair| pair == b"\n\n") {
                let event: Vec<u8> = self.pending.drain(..end + 2).collect();
                let text = String::from_utf8(event).expect("events are UTF-8");
                if let Some(data) = text.lines().find_map(|line| line.strip_prefix("data:")) {
                    return Some(data.trim().to_owned());
                }
                continue;
            }
            let Some(Ok(bytes)) = self.bytes.next().await else {
                return None;
            };
            self.pending.extend_from_slice(&bytes);
        }
    }

    /// Returns the first non-empty content delta.
    pub(crate) async fn first_text(&mut self) -> String {
        while let Some(data) = self.next().await {
            let event: Value = serde_json::from_str(&data).unwrap_or_default();
            if let Some(text) = event["choices"][0]["delta"]["content"]
                .as_str()
                .filter(|text| !text.is_empty())
            {
                return text.to_owned();
            }
        }
        panic!("the stream ended without text");
    }

    pub(crate) async fn read_to_end(mut self) -> StreamOutput {
        let mut output = StreamOutput::default();
        while let Some(data) = self.next().await {
            if data == "[DONE]" {
                output.done = true;
                continue;
            }
            let event: Value = serde_json::from_str(&data).expect("events are JSON");
            if event.get("error").is_some() {
                output.error = Some(event["error"].clone());
            }
            output.text += event["choices"][0]["delta"]["content"]
                .as_str()
                .unwrap_or_default();
            if let Some(reason) = event["choices"][0]["finish_reason"].as_str() {
                output.finish_reason = Some(reason.to_owned());
            }
        }
        output
    }
}

/// Polls until `condition` holds and returns the elapsed time. Panics after `timeout`.
pub(crate) async fn wait_until<F: Future<Output = bool>>(
    description: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> F,
) -> Duration {
    let started = Instant::now();
    loop {
        if condition().await {
            return started.elapsed();
        }
        assert!(
            started.elapsed() < timeout,
            "timed out after {timeout:?} waiting until {description}"
        );

        // Many conditions spawn the CLI, so a long wait backs off to leave the CPU to other tests.
        let interval = (started.elapsed() / 8).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        tokio::time::sleep(interval).await;
    }
}
