//! A node takes its engine kind, model and data-parallel ranks from the remote engine.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use starling_fake_server::files;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, client, model_path, post, wait_until};

/// A vLLM server with two data-parallel ranks.
struct ServerState {
    status: StatusCode,
    /// The model's path or repository, unless it is the test model.
    root: Option<&'static str>,
    context_length: u32,
    block_size: u32,
    requested_ranks: BTreeSet<String>,
}

async fn respond(
    State(state): State<Arc<Mutex<ServerState>>>,
    request: Request,
) -> (StatusCode, String) {
    let (head, body) = request.into_parts();
    axum::body::to_bytes(body, 1 << 20).await.ok();

    let mut state = state.lock().unwrap();
    let body = match head.uri.path() {
        "/health" => String::new(),
        "/v1/models" => json!({"data": [{
            "id": "theirs", "owned_by": "vllm", "root": state.root.map_or_else(model_path, Into::into),
            "max_model_len": state.context_length,
        }]})
        .to_string(),
        "/metrics" => {
            let series = format!(
                "vllm:cache_config_info{{block_size=\"{}\"",
                state.block_size
            );
            format!("{series},engine=\"0\"}} 1\n{series},engine=\"1\"}} 1\n")
        }
        "/v1/completions" => {
            let rank = head.headers["x-data-parallel-rank"].to_str().unwrap();
            state.requested_ranks.insert(rank.to_owned());
            let event = json!({"choices": [{"token_ids": [100], "finish_reason": "length"}]});
            format!("data: {event}\n\ndata: [DONE]\n\n")
        }
        _ => return (StatusCode::NOT_FOUND, String::new()),
    };

    (state.status, body)
}

struct Server {
    url: String,
    state: Arc<Mutex<ServerState>>,
    _task: JoinSet<std::io::Result<()>>,
}

impl Server {
    async fn start(status: StatusCode) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(ServerState {
            status,
            root: None,
            context_length: 512,
            block_size: 32,
            requested_ranks: BTreeSet::new(),
        }));
        let app = Router::new().fallback(respond).with_state(state.clone());
        let mut task = JoinSet::new();
        task.spawn(axum::serve(listener, app).into_future());
        Self {
            url,
            state,
            _task: task,
        }
    }

    /// Fails health checks until the node notices, then recovers with `change` applied.
    async fn restart(&self, cluster: &Cluster, node: &Node, change: fn(&mut ServerState)) {
        wait_for_workers(cluster, node, 2).await;
        self.state.lock().unwrap().status = StatusCode::UNAUTHORIZED;
        wait_for_workers(cluster, node, 0).await;
        let mut state = self.state.lock().unwrap();
        change(&mut state);
        state.status = StatusCode::OK;
    }
}

async fn wait_for_workers(cluster: &Cluster, node: &Node, count: usize) {
    let matches = async || cluster.serving_workers(&node.name, node).await == count;
    wait_until("the serving workers change", WAIT_TIMEOUT, matches).await;
}

async fn wait_for_context_length(node: &Node, expected: u32) {
    wait_until("the context length is listed", WAIT_TIMEOUT, async || {
        let response = client().get(node.url("/v1/models")).send().await.unwrap();
        response.json::<Value>().await.unwrap()["data"][0]["max_model_len"] == expected
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_waits_for_the_engine_and_serves_its_model_on_every_rank() {
    let cluster = Cluster::new().await;
    let server = Server::start(StatusCode::SERVICE_UNAVAILABLE).await;
    let front = cluster
        .up(
            "front",
            &["--role", "router,gateway", "--policy", "round-robin"],
        )
        .await;
    let starting = cluster.launch(
        "a",
        &["join", &front.address],
        &["--engine-url", &server.url],
    );
    wait_until("the node reports progress", WAIT_TIMEOUT, async || {
        starting.log_tail().contains("waiting for the engine")
    })
    .await;
    server.state.lock().unwrap().status = StatusCode::OK;
    let _node = starting.ready().await;

    wait_for_context_length(&front, 512).await;
    let request = json!({"model": "theirs", "prompt": [5, 6], "max_tokens": 1});
    let both = BTreeSet::from(["0", "1"].map(String::from));
    wait_until("both ranks serve requests", WAIT_TIMEOUT, async || {
        let (status, _) = post(&front.url("/v1/completions"), &request).await;
        status == 200 && server.state.lock().unwrap().requested_ranks == both
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_follows_a_new_context_length_and_exits_on_a_new_block_size() {
    let cluster = Cluster::new().await;
    let server = Server::start(StatusCode::OK).await;
    let mut node = cluster.up("a", &["--engine-url", &server.url]).await;

    // RoPE scaling lets a server exceed the length in the model's configuration.
    server
        .restart(&cluster, &node, |state| state.context_length = 32_768)
        .await;
    wait_for_context_length(&node, 32_768).await;

    server
        .restart(&cluster, &node, |state| state.block_size = 64)
        .await;
    assert_fails_with(&mut node, "from 32 to 64; restart this node").await;
}

async fn assert_fails_with(node: &mut Node, reason: &str) {
    let exit = tokio::time::timeout(WAIT_TIMEOUT, node.child.wait()).await;
    assert_eq!(exit.expect("the node should exit").unwrap().code(), Some(1));
    assert!(node.log_tail().contains(reason), "{}", node.log_tail());
}

/// A hub with one model.
struct HubState {
    directory: PathBuf,
    /// The commit of `main` repeats this digit.
    commit: char,
    /// How many more requests get 429.
    refusals: u32,
}

async fn serve_file(State(hub): State<Arc<Mutex<HubState>>>, request: Request) -> Response {
    let mut hub = hub.lock().unwrap();
    if hub.refusals > 0 {
        hub.refusals -= 1;
        return (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "0")]).into_response();
    }

    let name = request.uri().path().rsplit('/').next().unwrap();
    let headers = [
        ("x-repo-commit", hub.commit.to_string().repeat(40)),
        ("etag", name.replace(['.', '_'], "")),
    ];
    match std::fs::read(hub.directory.join(name)) {
        Ok(content) => (headers, content).into_response(),
        Err(_) => (StatusCode::NOT_FOUND, headers).into_response(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hub_model_is_neither_degraded_by_errors_nor_served_after_its_branch_moves() {
    let cluster = Cluster::new().await;
    let server = Server::start(StatusCode::OK).await;
    server.state.lock().unwrap().root = Some("org/name");

    let directory = cluster.path().join("repository");
    files::write_model(&directory, 1, false);
    let hub = Arc::new(Mutex::new(HubState {
        directory,
        commit: 'a',
        refusals: u32::MAX,
    }));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let hub_url = format!("http://{}", listener.local_addr().unwrap());
    let app = Router::new().fallback(serve_file).with_state(hub.clone());
    let mut tasks = JoinSet::new();
    tasks.spawn(axum::serve(listener, app).into_future());
    let args = ["--engine-url", &server.url, "--hub-endpoint", &hub_url];

    let up = ["up", "--bind", "127.0.0.1:0", "--http", "127.0.0.1:0"];
    let (_, log) = cluster
        .launch("a", &up, &args)
        .try_ready()
        .await
        .unwrap_err();
    assert!(log.contains("429"), "{log}");

    hub.lock().unwrap().refusals = 1;
    let mut node = cluster.up("a", &args).await;
    node.wait_for_log("org/name@aaaa").await;

    hub.lock().unwrap().commit = 'b';
    server.restart(&cluster, &node, |_| {}).await;
    assert_fails_with(&mut node, "a new commit on the hub").await;

    let node = cluster.up("a", &args).await;
    node.wait_for_log("org/name@bbbb").await;
}
