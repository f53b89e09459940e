//! The HTTP routes that vLLM and SGLang have in common.

mod constraint;
mod sglang;
mod vllm;

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Json, Router};
use futures::stream;
use serde_json::{Value, json};
use starling_engine::{SequenceId, SequenceRequest};
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_protocol::sampling::{SamplingParams, StopParams};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::sleep;

use crate::control::Command;
use crate::options::{Dialect, Fault, MODEL_NAME};
use crate::request::{Output, ReceivedRequest, Submission};
use crate::state::Shared;

const CONTEXT_LENGTH: u32 = 32_768;

type App = State<Arc<Shared>>;

pub(crate) fn router(shared: Arc<Shared>) -> Router {
    let dialect = shared.options.dialect;
    let routes = match dialect {
        Dialect::Vllm => vllm::routes(),
        Dialect::Sglang | Dialect::SglangCumulative => sglang::routes(),
    };

    let declare_version = |body: &Value| Command::DeclareVersion(text(&body["new_version"]));
    routes
        .route("/health", get(health))
        .route("/v1/models", get(list_models))
        .route("/tokenize", post(tokenize))
        .route("/update_weight_version", control(declare_version))
        .fallback((StatusCode::NOT_FOUND, Json(json!({"detail": "Not Found"}))))
        .with_state(shared)
}

/// Serves a POST route that runs the command which `parse` reads from the body.
fn control(parse: fn(&Value) -> Command) -> MethodRouter<Arc<Shared>> {
    post(async move |State(shared): App, Json(body): Json<Value>| {
        match shared.submit(parse(&body)).await.unwrap() {
            Ok(()) => Json(json!({"success": true})).into_response(),
            Err(reason) => error(400, reason),
        }
    })
}

fn load_adapter(body: &Value) -> Command {
    Command::LoadAdapter {
        name: text(&body["lora_name"]),
        path: text(&body["lora_path"]),
    }
}

fn unload_adapter(body: &Value) -> Command {
    Command::UnloadAdapter(text(&body["lora_name"]))
}

async fn health(State(shared): App) -> StatusCode {
    let mut state = shared.state.lock();
    state.num_health_checks += 1;

    // SGLang's route generates a token.
    let is_stuck = state.is_paused || state.fault == Fault::Hang;
    if state.is_unhealthy || (is_stuck && shared.options.dialect != Dialect::Vllm) {
        return StatusCode::SERVICE_UNAVAILABLE;
    }
    StatusCode::OK
}

async fn list_models(State(shared): App) -> Json<Value> {
    let options = &shared.options;
    let describe = |id: &str, root: &str, parent: Option<&str>| {
        json!({
            "id": id,
            "object": "model",
            "owned_by": options.dialect.name(),
            "root": root,
            "parent": parent,
            "max_model_len": CONTEXT_LENGTH,
        })
    };

    let mut models = vec![describe(MODEL_NAME, options.model.to_str().unwrap(), None)];
    for (name, path) in &shared.state.lock().weights.listed_adapters {
        models.push(describe(name, path, Some(MODEL_NAME)));
    }
    Json(json!({"object": "list", "data": models}))
}

async fn tokenize(State(shared): App, Json(body): Json<Value>) -> Json<Value> {
    // The fake renders no chats.
    let prompt = body["prompt"].as_str().unwrap_or_default();
    let options = tokenizers::EncodeOptions::no_specials();
    let encodings = shared.tokenizer.encode(prompt, &options).wait().unwrap();
    let encoding = &encodings[0];
    Json(json!({"count": encoding.len(), "tokens": encoding.ids()}))
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn error(status: u16, message: &str) -> Response {
    let body = json!({"error": {"message": message, "code": status}});
    (StatusCode::from_u16(status).unwrap(), Json(body)).into_response()
}

/// Builds a greedy request from the fields that both servers name alike.
fn build_sequence(prompt: &Value, params: &Value, max_tokens: &Value) -> SequenceRequest {
    let tokens =
        |list: &Value| serde_json::from_value::<Vec<TokenId>>(list.clone()).unwrap_or_default();
    SequenceRequest {
        id: SequenceId(0),
        prompt: tokens(prompt).into(),
        resumed_tokens: 0,
        adapter: None,
        hash_seed: HashSeed(0),
        sampling: SamplingParams::greedy(),
        stop: StopParams {
            max_tokens: max_tokens.as_u64().unwrap() as u32,
            min_tokens: 0,
            token_ids: tokens(&params["stop_token_ids"]),
            ignore_eos: params["ignore_eos"] == true,
        },
        logprobs: None,
        priority: 0,
        structured_output: None,
        codec: Default::default(),
        media: Vec::new(),
        trace_parent: None,
    }
}

/// Hands a request to a rank. `unknown_adapter` is the status for an adapter that is not loaded.
fn submit(
    shared: &Shared,
    rank: usize,
    received: ReceivedRequest,
    submission: Submission,
    unknown_adapter: u16,
) -> Result<UnboundedReceiver<Output>, Box<Response>> {
    let mut state = shared.state.lock();
    state.requests.push(received);

    if let Fault::Status(status) = state.fault {
        return Err(error(status, "injected failure").into());
    }
    if let Some(name) = &submission.sequence.adapter
        && !state.weights.listed_adapters.contains_key(name)
    {
        return Err(error(unknown_adapter, "The model does not exist.").into());
    }

    shared.wakeups[rank].notify_one();
    Ok(state.ranks[rank].add_request(submission))
}

/// Streams the events that `encode` makes of the outputs which have arrived since the last ones.
fn stream_events(
    shared: Arc<Shared>,
    outputs: UnboundedReceiver<Output>,
    encode: impl FnMut(&[Output]) -> Vec<Value> + Send + 'static,
) -> Response {
    let chunks = stream::try_unfold(
        (shared, outputs, encode, 0),
        |(shared, mut outputs, mut encode, num_sent)| async move {
            let fault = shared.state.lock().fault;
            let limit = match fault {
                Fault::CutStreams => return Err(io::Error::other("injected failure")),
                Fault::EndStreams if num_sent > 0 => return Ok(None),
                Fault::StallStreams(limit) if num_sent >= limit => std::future::pending().await,
                Fault::StallStreams(limit) => limit - num_sent,
                _ => usize::MAX,
            };

            let Some(first) = outputs.recv().await else {
                return Ok(None);
            };
            let lag = shared.options.stream_lag;
            if !lag.is_zero() {
                sleep(lag.mul_f64(rand::random())).await;
            }
            let mut batch = vec![first];
            batch.extend(std::iter::from_fn(|| outputs.try_recv().ok()).take(limit - 1));

            let events = encode(&batch).into_iter();
            let mut chunk: String = events.map(|event| format!("data: {event}\n\n")).collect();
            if fault == Fault::GarbleStreams {
                chunk = "data: {\"choices\": [\n\n".to_owned();
            } else if batch.iter().any(|output| output.finish.is_some()) {
                chunk += "data: [DONE]\n\n";
            }
            Ok(Some((
                chunk,
                (shared, outputs, encode, num_sent + batch.len()),
            )))
        },
    );

    let content_type = [("content-type", "text/event-stream; charset=utf-8")];
    (content_type, Body::from_stream(chunks)).into_response()
}

/// Returns the two most likely tokens. The simulated model has no logits, so the token decides
/// its log probability, which shows if the two are separated.
pub fn top_logprobs(token: TokenId) -> [(TokenId, f64); 2] {
    [
        (token, -f64::from(token % 256 + 1) / 1024.0),
        (token ^ 1, -2.5),
    ]
}
