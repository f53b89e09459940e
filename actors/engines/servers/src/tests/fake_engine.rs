//! A scripted server for the vLLM, SGLang, llama.cpp and OpenAI protocols, which can also send what
//! no real server would. Tests of whole nodes use `starling-fake-server` instead.
//!
//! Each token is a function of the previous one, so a resumed request produces the same output on
//! any instance. KV events use vLLM's format over a minimal ZeroMQ implementation with a replay
//! socket.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::serve::ListenerExt;
use axum::{Json, Router};
use futures::stream;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::broadcast;
use tokio::task::JoinSet;

use super::ports::free_address;

pub(crate) const VOCAB_SIZE: u64 = 200;
/// Tokens per KV block.
pub(crate) const BLOCK_SIZE: usize = 16;

pub(crate) fn next_token(token: u64) -> u64 {
    (token * 7 + 3) % VOCAB_SIZE
}

/// Returns the first `count` tokens that the engine generates for `prompt`.
pub(crate) fn expected_tokens(prompt: &[u64], count: usize) -> Vec<u64> {
    let first = next_token(prompt.last().copied().unwrap_or(0));
    std::iter::successors(Some(first), |token| Some(next_token(*token)))
        .take(count)
        .collect()
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum InjectedFault {
    None,
    /// Responds to every generation request with this HTTP status.
    Status(u16),
    /// Drops the connection after this many tokens.
    Disconnect(usize),
    /// Sends invalid JSON after this many tokens.
    Malformed(usize),
    /// Generates only this token.
    Token(u64),
    /// Hangs after this many tokens.
    Hang(usize),
    /// Stops after this many tokens with the given stop token.
    Stop(usize, u64),
    /// Fails the health check.
    Unhealthy,
}

/// State shared between the server's tasks and the test.
#[derive(Debug)]
pub(crate) struct FakeEngineState {
    fault: Mutex<InjectedFault>,
    calls: Mutex<Vec<(String, Value)>>,
    /// The LoRA entries of `/v1/models`.
    adapters: Mutex<Vec<Value>>,
    /// Further GET routes, by path.
    routes: Mutex<HashMap<String, (StatusCode, String)>>,
    /// The path of each request to one of `routes`.
    route_calls: Mutex<Vec<String>>,
    pub(crate) active_requests: AtomicUsize,
    /// Number of requests to `/health`.
    pub(crate) health_checks: AtomicUsize,
    /// Number of accepted HTTP connections.
    pub(crate) connections: AtomicUsize,
    /// Prefix hashes of the cached blocks.
    cached_hashes: Mutex<Vec<u64>>,
    replay_log: Mutex<Vec<Vec<u8>>>,
    /// Number of upcoming KV event messages to withhold from subscribers. They remain replayable.
    pub(crate) messages_to_drop: AtomicUsize,
    publisher: broadcast::Sender<(u64, Vec<u8>)>,
    /// If nonzero, each SGLang event carries the full output so far.
    pub(crate) cumulative_output: AtomicUsize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A running server; dropping it kills it, with all its connections.
#[derive(Debug)]
pub(crate) struct FakeEngine {
    pub(crate) shared: Arc<FakeEngineState>,
    pub(crate) http: SocketAddr,
    pub(crate) events: SocketAddr,
    pub(crate) replay: SocketAddr,
    runtime: Option<tokio::runtime::Runtime>,
}

impl Drop for FakeEngine {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl FakeEngine {
    /// Starts a server on free ports.
    pub(crate) fn start() -> Self {
        Self::from_listeners([bind_free_port(), bind_free_port(), bind_free_port()])
    }

    /// Sets the response of a route that the server otherwise lacks.
    pub(crate) fn set_route(&self, path: &str, status: u16, body: &Value) {
        let response = (StatusCode::from_u16(status).unwrap(), body.to_string());
        lock(&self.shared.routes).insert(path.to_owned(), response);
    }

    /// Returns the number of requests to a route of [`Self::set_route`].
    pub(crate) fn count_route_calls(&self, path: &str) -> usize {
        let calls = lock(&self.shared.route_calls);
        calls.iter().filter(|called| *called == path).count()
    }

    /// Starts a server on a previous instance's ports to simulate a restart.
    pub(crate) fn start_on_ports(ports: [u16; 3]) -> Self {
        Self::from_listeners(ports.map(rebind))
    }

    fn from_listeners(listeners: [std::net::TcpListener; 3]) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();

        let shared = Arc::new(FakeEngineState {
            fault: Mutex::new(InjectedFault::None),
            calls: Mutex::default(),
            adapters: Mutex::default(),
            routes: Mutex::default(),
            route_calls: Mutex::default(),
            active_requests: AtomicUsize::new(0),
            health_checks: AtomicUsize::new(0),
            connections: AtomicUsize::new(0),
            cached_hashes: Mutex::default(),
            replay_log: Mutex::default(),
            messages_to_drop: AtomicUsize::new(0),
            publisher: broadcast::channel(1_024).0,
            cumulative_output: AtomicUsize::new(1),
        });

        let runtime_guard = runtime.enter();
        // Convert std listeners instead of binding with `block_on`, which panics if the caller is
        // inside a runtime.
        let [http, events, replay] = listeners.map(|listener| {
            listener.set_nonblocking(true).unwrap();
            TcpListener::from_std(listener).unwrap()
        });
        let addresses = [&http, &events, &replay].map(|listener| listener.local_addr().unwrap());

        let app = router().with_state(shared.clone());
        let state = shared.clone();
        let http = http.tap_io(move |stream| {
            stream.set_nodelay(true).ok();
            state.connections.fetch_add(1, Ordering::SeqCst);
        });

        // Detach the tasks. They stop when the runtime shuts down.
        drop(runtime.spawn(async move { axum::serve(http, app).await }));
        drop(runtime.spawn(accept(events, shared.clone(), serve_subscriber)));
        drop(runtime.spawn(accept(replay, shared.clone(), serve_replay)));
        drop(runtime_guard);

        let [http, events, replay] = addresses;
        Self {
            shared,
            http,
            events,
            replay,
            runtime: Some(runtime),
        }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.http)
    }

    pub(crate) fn ports(&self) -> [u16; 3] {
        [self.http, self.events, self.replay].map(|address| address.port())
    }

    pub(crate) fn set_fault(&self, fault: InjectedFault) {
        *lock(&self.shared.fault) = fault;
    }

    /// Replaces the LoRA adapters, given as names and paths.
    pub(crate) fn set_adapters(&self, adapters: &[(&str, &str)]) {
        let entries = adapters
            .iter()
            .map(|(name, path)| json!({"id": name, "root": path, "parent": "theirs"}));
        *lock(&self.shared.adapters) = entries.collect();
    }

    /// Returns the path and body of each generation request received.
    pub(crate) fn calls(&self) -> Vec<(String, Value)> {
        lock(&self.shared.calls).clone()
    }

    /// Returns the number of KV event subscribers.
    pub(crate) fn subscriber_count(&self) -> usize {
        self.shared.publisher.receiver_count()
    }

    pub(crate) fn active_requests(&self) -> usize {
        self.shared.active_requests.load(Ordering::SeqCst)
    }

    /// Clears the cache and publishes `AllBlocksCleared`.
    pub(crate) fn clear_cache(&self) {
        lock(&self.shared.cached_hashes).clear();
        self.shared.publish_events(&json!([["AllBlocksCleared"]]));
    }
}

impl FakeEngineState {
    /// Publishes a batch of events.
    pub(crate) fn publish_events(&self, events: &Value) {
        self.publish_bytes(rmp_serde::to_vec(&json!([1.5, events, 0])).unwrap());
    }

    /// Appends an encoded KV event batch to the replay log and sends it to subscribers, unless
    /// `messages_to_drop` is nonzero.
    pub(crate) fn publish_bytes(&self, payload: Vec<u8>) {
        let mut replay_log = lock(&self.replay_log);
        let sequence = replay_log.len() as u64;
        replay_log.push(payload.clone());
        let lost = self
            .messages_to_drop
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |remaining| {
                remaining.checked_sub(1)
            })
            .is_ok();
        if !lost {
            self.publisher.send((sequence, payload)).ok();
        }
    }

    /// Caches the prompt's blocks and returns the number of tokens that were already cached.
    fn cache_prompt(&self, prompt: &[u64]) -> usize {
        let mut cached_hashes = lock(&self.cached_hashes);
        let mut parent = None;
        let mut cached = 0;
        for (index, block) in prompt.as_chunks::<BLOCK_SIZE>().0.iter().enumerate() {
            let hash = fnv(&prompt[..(index + 1) * BLOCK_SIZE]);
            if cached_hashes.contains(&hash) {
                cached += BLOCK_SIZE;
            } else {
                cached_hashes.push(hash);
                self.publish_events(&json!([[
                    "BlockStored",
                    [hash],
                    parent,
                    block.as_slice(),
                    BLOCK_SIZE,
                    null
                ]]));
            }
            parent = Some(hash);
        }
        cached.min(prompt.len().saturating_sub(1))
    }
}

/// Binds a reserved port, so that the port is still free for a restart.
fn bind_free_port() -> std::net::TcpListener {
    rebind(free_address().port())
}

/// Binds a dropped server's port. That server's runtime closes its listeners in the background.
#[expect(clippy::disallowed_methods, reason = "polls with a deadline")]
fn rebind(port: u16) -> std::net::TcpListener {
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    loop {
        match std::net::TcpListener::bind(("127.0.0.1", port)) {
            Ok(listener) => return listener,
            Err(error) => assert!(std::time::Instant::now() < deadline, "port {port}: {error}"),
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn fnv(tokens: &[u64]) -> u64 {
    tokens.iter().fold(0xcbf2_9ce4_8422_2325, |hash, token| {
        (hash ^ token).wrapping_mul(0x0100_0000_01b3)
    })
}

fn router() -> Router<Arc<FakeEngineState>> {
    let metrics = "vllm:num_requests_running{engine=\"0\"} 0.0\nvllm:num_requests_waiting{engine=\"0\"} 0.0\n\
        vllm:kv_cache_usage_perc{engine=\"0\"} 0.5\nvllm:cache_config_info{block_size=\"16\",num_gpu_blocks=\"512\"} 1.0\n";
    Router::new()
        .route("/health", get(health))
        .route("/metrics", get(move || async move { metrics }))
        .route("/v1/models", get(list_models))
        .fallback(serve_added_route)
        .route(
            "/v1/completions",
            post(|state, body| handle_generate(state, "/v1/completions", body)),
        )
        .route(
            "/generate",
            post(|state, body| handle_generate(state, "/generate", body)),
        )
        .route(
            "/completion",
            post(|state, body| handle_generate(state, "/completion", body)),
        )
}

async fn serve_added_route(
    State(shared): State<Arc<FakeEngineState>>,
    uri: axum::http::Uri,
) -> (StatusCode, String) {
    let route = lock(&shared.routes).get(uri.path()).cloned();
    lock(&shared.route_calls).push(uri.path().to_owned());
    // SGLang always has this route. vLLM's is asked with a query, and is absent by default.
    let default = if uri.path() == "/server_info" && uri.query().is_none() {
        (StatusCode::OK, "{}".to_owned())
    } else {
        (StatusCode::NOT_FOUND, String::new())
    };
    route.unwrap_or(default)
}

async fn list_models(State(shared): State<Arc<FakeEngineState>>) -> Json<Value> {
    let mut models = vec![json!({"id": "theirs", "max_model_len": 4_096})];
    models.extend_from_slice(&lock(&shared.adapters));
    Json(json!({"data": models}))
}

async fn health(State(shared): State<Arc<FakeEngineState>>) -> StatusCode {
    shared.health_checks.fetch_add(1, Ordering::SeqCst);
    if *lock(&shared.fault) == InjectedFault::Unhealthy {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::OK
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Protocol {
    Vllm,
    Sglang,
    LlamaCpp,
    Text,
}

/// State of one streaming response.
struct Generation {
    shared: Arc<FakeEngineState>,
    protocol: Protocol,
    tokens: Vec<u64>,
    logprobs: bool,
    stopped: bool,
    prompt_tokens: usize,
    cached_tokens: usize,
    sent_tokens: usize,
    /// Events to send after the last token, in reverse order.
    trailers: Vec<String>,
}

impl Drop for Generation {
    fn drop(&mut self) {
        self.shared.active_requests.fetch_sub(1, Ordering::SeqCst);
    }
}

async fn handle_generate(
    State(shared): State<Arc<FakeEngineState>>,
    path: &'static str,
    Json(body): Json<Value>,
) -> Response {
    lock(&shared.calls).push((path.to_owned(), body.clone()));

    let fault = lock(&shared.fault).clone();
    if let InjectedFault::Status(status) = fault {
        let error = json!({"error": {"message": "as you wished", "type": "test", "code": status}});
        return (StatusCode::from_u16(status).unwrap(), Json(error)).into_response();
    }

    let (prompt, max_tokens, protocol) = match path {
        "/generate" => (
            &body["input_ids"],
            &body["sampling_params"]["max_new_tokens"],
            Protocol::Sglang,
        ),
        "/completion" => (&body["prompt"], &body["n_predict"], Protocol::LlamaCpp),
        _ if body["prompt"].is_string() => (&body["prompt"], &body["max_tokens"], Protocol::Text),
        _ => (&body["prompt"], &body["max_tokens"], Protocol::Vllm),
    };
    let prompt: Vec<u64> = prompt
        .as_array()
        .map(|ids| ids.iter().filter_map(Value::as_u64).collect())
        .unwrap_or_default();

    let mut tokens = expected_tokens(&prompt, max_tokens.as_u64().unwrap_or(16) as usize);
    let mut stopped = false;
    match fault {
        InjectedFault::Token(token) => tokens.fill(token),
        InjectedFault::Stop(after, end) if after < tokens.len() => {
            tokens.truncate(after);
            tokens.push(end);
            stopped = true;
        }
        _ => {}
    }

    let cached_tokens = shared.cache_prompt(&prompt);
    shared.active_requests.fetch_add(1, Ordering::SeqCst);
    let logprobs = body["logprobs"].is_u64();
    let prompt_tokens = prompt.len();
    let mut generation = Generation {
        shared,
        protocol,
        tokens,
        logprobs,
        stopped,
        prompt_tokens,
        cached_tokens,
        sent_tokens: 0,
        trailers: Vec::new(),
    };
    generation.trailers = generation.trailing_events();

    let body = Body::from_stream(stream::unfold(generation, next_chunk));
    ([("content-type", "text/event-stream")], body).into_response()
}

impl Generation {
    /// Returns the events that follow the last token, in reverse order.
    fn trailing_events(&self) -> Vec<String> {
        let done = "data: [DONE]\n\n".to_owned();
        match self.protocol {
            Protocol::Vllm => {
                let usage = json!({
                    "prompt_tokens": self.prompt_tokens, "prompt_tokens_details": {"cached_tokens": self.cached_tokens},
                });
                vec![
                    done,
                    format!("data: {}\n\n", json!({"choices": [], "usage": usage})),
                ]
            }
            Protocol::LlamaCpp => {
                let kind = if self.stopped { "eos" } else { "limit" };
                let last = json!({
                    "content": "", "tokens": [], "stop": true, "stop_type": kind, "tokens_predicted": self.tokens.len(),
                });
                vec![format!("data: {last}\n\n")]
            }
            _ => vec![done],
        }
    }

    fn event(&self, index: usize) -> Value {
        let token = self.tokens[index];
        let last = index + 1 == self.tokens.len();
        let reason = if self.stopped { "stop" } else { "length" };
        let reason = if last { json!(reason) } else { Value::Null };
        let text = if last && self.stopped {
            String::new()
        } else {
            format!(" {token}")
        };

        match self.protocol {
            Protocol::Vllm => {
                let logprobs = self.logprobs.then(|| {
                    let name = format!("token_id:{token}");
                    json!({"tokens": [&name], "token_logprobs": [-0.5], "top_logprobs": [{"token_id:1": -2.0, name: -0.5}]})
                });
                let choice = json!({
                    "index": 0, "text": text, "logprobs": logprobs, "finish_reason": reason, "token_ids": [token],
                });
                json!({"id": "cmpl-1", "object": "text_completion", "choices": [choice]})
            }
            Protocol::Sglang => {
                let from = if self.shared.cumulative_output.load(Ordering::SeqCst) > 0 {
                    0
                } else {
                    index
                };
                let reason = match reason.as_str() {
                    None => Value::Null,
                    Some("stop") => json!({"type": "stop", "matched": token}),
                    Some(_) => json!({"type": "length", "length": self.tokens.len()}),
                };
                let meta = json!({
                    "id": "1", "finish_reason": reason, "prompt_tokens": self.prompt_tokens, "completion_tokens": index + 1,
                    "cached_tokens": self.cached_tokens,
                });
                json!({"text": text, "output_ids": self.tokens[from..=index], "meta_info": meta})
            }
            Protocol::LlamaCpp => json!({
                "index": 0, "content": text, "tokens": [token], "stop": false, "tokens_predicted": index + 1,
                "tokens_evaluated": self.prompt_tokens, "timings": {"cache_n": self.cached_tokens, "prompt_n": self.prompt_tokens - self.cached_tokens},
            }),
            Protocol::Text => {
                json!({"choices": [{"index": 0, "text": " word", "finish_reason": reason}]})
            }
        }
    }
}

async fn next_chunk(mut generation: Generation) -> Option<(Result<Bytes, io::Error>, Generation)> {
    let fault = lock(&generation.shared.fault).clone();
    let sent_tokens = generation.sent_tokens;
    let disconnect = |generation| Some((Err(io::Error::other("cut")), generation));

    match fault {
        InjectedFault::Disconnect(after) if sent_tokens >= after => return disconnect(generation),
        InjectedFault::Hang(after) if sent_tokens >= after => std::future::pending::<()>().await,
        InjectedFault::Malformed(after) if sent_tokens == after => {
            generation.sent_tokens += 1;
            return Some((
                Ok(Bytes::from_static(b"data: {\"choices\": [\n\n")),
                generation,
            ));
        }
        _ => {}
    }

    if sent_tokens >= generation.tokens.len() {
        let text = generation.trailers.pop()?;
        return Some((Ok(text.into()), generation));
    }

    // Lets the events so far reach the client before a fault ends the connection.
    tokio::time::sleep(Duration::ZERO).await;
    let text = format!("data: {}\n\n", generation.event(sent_tokens));
    generation.sent_tokens += 1;
    Some((Ok(text.into()), generation))
}

async fn accept<F: Future<Output = io::Result<()>> + Send + 'static>(
    listener: TcpListener,
    shared: Arc<FakeEngineState>,
    serve: fn(TcpStream, Arc<FakeEngineState>) -> F,
) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(serve(stream, shared.clone()));
    }
}

/// Exchanges the ZMTP 3.0 greeting and READY command.
async fn handshake(stream: &mut TcpStream, socket_type: &[u8]) -> io::Result<()> {
    let mut greeting = [0; 64];
    greeting[0] = 0xff;
    greeting[9] = 0x7f;
    greeting[10] = 3;
    greeting[12..16].copy_from_slice(b"NULL");
    stream.write_all(&greeting).await?;
    let mut ready = b"\x05READY\x0bSocket-Type\0\0\0".to_vec();
    ready.push(socket_type.len() as u8);
    ready.extend_from_slice(socket_type);
    stream
        .write_all(&[&[4, ready.len() as u8], &ready[..]].concat())
        .await?;
    let mut peer_greeting = [0; 64];
    stream.read_exact(&mut peer_greeting).await?;
    read_frame(stream).await.map(drop)
}

/// Reads a short ZMTP frame and returns its flags and body.
async fn read_frame(stream: &mut TcpStream) -> io::Result<(u8, Vec<u8>)> {
    let mut head = [0; 2];
    stream.read_exact(&mut head).await?;
    let mut body = vec![0; head[1].into()];
    stream.read_exact(&mut body).await?;
    Ok((head[0], body))
}

fn encode_message(frames: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (index, body) in frames.iter().enumerate() {
        bytes.push(if index + 1 < frames.len() { 3 } else { 2 });
        bytes.extend_from_slice(&(body.len() as u64).to_be_bytes());
        bytes.extend_from_slice(body);
    }
    bytes
}

async fn serve_subscriber(mut stream: TcpStream, shared: Arc<FakeEngineState>) -> io::Result<()> {
    handshake(&mut stream, b"PUB").await?;
    let (_, subscription) = read_frame(&mut stream).await?;
    assert_eq!(subscription.first(), Some(&1), "a subscription");
    let mut receiver = shared.publisher.subscribe();
    while let Ok((sequence, payload)) = receiver.recv().await {
        stream
            .write_all(&encode_message(&[
                b"kv-events",
                &sequence.to_be_bytes(),
                &payload,
            ]))
            .await?;
    }
    Ok(())
}

async fn serve_replay(mut stream: TcpStream, shared: Arc<FakeEngineState>) -> io::Result<()> {
    handshake(&mut stream, b"ROUTER").await?;

    loop {
        let (flags, empty) = read_frame(&mut stream).await?;
        assert_eq!((flags, empty.len()), (1, 0), "a delimiter comes first");
        let (_, from) = read_frame(&mut stream).await?;
        let from = u64::from_be_bytes(from[..].try_into().expect("a number"));

        let replay_log = lock(&shared.replay_log).clone();
        for (sequence, payload) in replay_log
            .iter()
            .enumerate()
            .skip(usize::try_from(from).unwrap_or(usize::MAX))
        {
            stream
                .write_all(&encode_message(&[
                    b"",
                    &(sequence as u64).to_be_bytes(),
                    payload,
                ]))
                .await?;
        }

        stream
            .write_all(&encode_message(&[b"", &u64::MAX.to_be_bytes(), b""]))
            .await?;
    }
}
