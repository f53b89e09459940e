//! A fake server that checks requests as TensorRT-LLM does, and models the native disaggregation
//! of vLLM, SGLang and TensorRT-LLM.
//!
//! The output is a function of the KV data that the server used, so a stale read shows as wrong
//! tokens. As in vLLM, such a read also enters the prefix cache.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The fields that TensorRT-LLM 1.0 accepts in a completion request.
const TRTLLM_FIELDS: &str = "add_special_tokens best_of detokenize disaggregated_params \
    early_stopping echo frequency_penalty ignore_eos include_stop_str_in_output length_penalty \
    logit_bias logprobs lora_request max_tokens min_p min_tokens model n presence_penalty prompt \
    repetition_penalty response_format return_context_logits seed skip_special_tokens \
    spaces_between_special_tokens stop stop_token_ids stream stream_options suffix temperature \
    top_k top_p top_p_min truncate_prompt_tokens use_beam_search user";

/// The KV data that prefill servers hold, by lease or room.
pub(crate) type HeldBlocks = watch::Sender<HashMap<u64, Vec<u64>>>;

#[derive(Default)]
pub(crate) struct ServerState {
    pub(crate) requests: Vec<Value>,
    /// Prompts that this server computed itself.
    pub(crate) num_prefills: usize,
    /// Fails the requests that have disaggregation fields.
    pub(crate) fail_transfers: bool,
    /// Makes a decode request read another prompt's blocks and then hang.
    pub(crate) read_late: bool,
    /// KV data by cache salt and prompt.
    cache: HashMap<(String, Vec<u64>), Vec<u64>>,
    events: Vec<Value>,
}

struct Server {
    engine: &'static str,
    role: &'static str,
    held: HeldBlocks,
    state: Mutex<ServerState>,
}

pub(crate) struct StrictEngine {
    pub(crate) url: String,
    server: Arc<Server>,
    _task: JoinSet<std::io::Result<()>>,
}

impl StrictEngine {
    pub(crate) async fn start(engine: &'static str, role: &'static str, held: &HeldBlocks) -> Self {
        let server = Arc::new(Server {
            engine,
            role,
            held: held.clone(),
            state: Mutex::default(),
        });

        let owner = engine.replace("trtllm", "tensorrt_llm");
        let app = Router::new()
            .route("/health", get(StatusCode::OK))
            .route(
                "/v1/models",
                get(Json(json!({"data": [{"id": "theirs", "owned_by": owner}]}))),
            )
            .route("/server_info", get(Json(json!({}))))
            .route("/v1/completions", post(complete))
            .route("/generate", post(generate_sglang))
            .route("/tokenize", post(render_chat))
            .route("/kv_cache_events", post(take_events))
            .with_state(server.clone());

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mut task = JoinSet::new();
        task.spawn(axum::serve(listener, app).into_future());

        Self {
            url,
            server,
            _task: task,
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, ServerState> {
        self.server.state.lock()
    }
}

impl Server {
    /// Records a request. Returns the error status if the server refuses it.
    fn admit(&self, body: &Value) -> Result<(), StatusCode> {
        let mut state = self.state.lock();
        state.requests.push(body.clone());
        let is_known = |name: &String| TRTLLM_FIELDS.split(' ').any(|field| field == name);
        let suits_trtllm = body.as_object().unwrap().keys().all(is_known)
            && body["model"].is_string()
            && body["detokenize"] == false;
        if (self.engine == "trtllm" && !suits_trtllm)
            || (body["stream"] != true && !body["stream_options"].is_null())
        {
            return Err(StatusCode::BAD_REQUEST);
        }
        let fields = [
            "kv_transfer_params",
            "disaggregated_params",
            "bootstrap_room",
        ];
        if state.fail_transfers && fields.iter().any(|name| body.get(name).is_some()) {
            return Err(StatusCode::INTERNAL_SERVER_ERROR);
        }
        Ok(())
    }

    /// Returns the prompt's KV data from the cache, from `remote`, or by computing it.
    fn load(&self, salt: &Value, prompt: &Value, remote: Option<Vec<u64>>) -> Vec<u64> {
        let prompt: Vec<u64> = serde_json::from_value(prompt.clone()).unwrap();
        let mut state = self.state.lock();
        let key = (salt.to_string(), prompt.clone());
        if let Some(kv) = state.cache.get(&key) {
            return kv.clone();
        }
        let block = |ids: &[u64]| {
            let tokens: Value = ids.iter().map(|id| json!({"token_id": id})).collect();
            json!({"block_hash": rand::random::<u64>(), "tokens": tokens})
        };
        let blocks: Value = prompt.chunks(32).map(block).collect();
        let event =
            json!({"event_id": state.cache.len(), "data": {"type": "stored", "blocks": blocks}});
        state.events.push(event);
        state.num_prefills += usize::from(remote.is_none());
        state
            .cache
            .entry(key)
            .or_insert(remote.unwrap_or(prompt))
            .clone()
    }

    fn hold(&self, lease: u64, kv: Vec<u64>) {
        self.held.send_modify(|held| drop(held.insert(lease, kv)));
    }

    /// Reads and releases held blocks. Released blocks contain other data.
    fn read(&self, lease: u64) -> Vec<u64> {
        let mut kv = None;
        self.held.send_modify(|held| kv = held.remove(&lease));
        kv.filter(|_| !self.state.lock().read_late)
            .unwrap_or_default()
    }
}

async fn take_events(State(server): State<Arc<Server>>) -> Json<Vec<Value>> {
    Json(std::mem::take(&mut server.state.lock().events))
}

async fn complete(
    State(server): State<Arc<Server>>,
    Json(body): Json<Value>,
) -> Result<Response, StatusCode> {
    server.admit(&body)?;

    let nixl = &body["kv_transfer_params"];
    let trtllm = &body["disaggregated_params"];
    let lease = match trtllm["request_type"].as_str() {
        Some("generation_only") => trtllm["ctx_request_id"].as_u64(),
        _ => nixl["remote_block_ids"][0][0].as_u64(),
    };
    let kv = server.load(
        &body["cache_salt"],
        &body["prompt"],
        lease.map(|lease| server.read(lease)),
    );
    if lease.is_some() && server.state.lock().read_late {
        return std::future::pending().await;
    }

    if body["stream"] == false
        && (nixl["do_remote_decode"] == true || trtllm["request_type"] == "context_only")
    {
        let lease: u64 = rand::random();
        let response = json!({
            "choices": [{
                "token_ids": expected_tokens(&kv, 1),
                "finish_reason": "length",
                "disaggregated_params": {"request_type": "context_only", "ctx_request_id": lease},
            }],
            "kv_transfer_params": {"do_remote_prefill": true, "remote_block_ids": [[lease]]},
        });
        server.hold(lease, kv);
        return Ok(Json(response).into_response());
    }

    let tokens = expected_tokens(&kv, body["max_tokens"].as_u64().unwrap() as usize);
    Ok(stream(
        &json!({"choices": [{"token_ids": tokens, "finish_reason": "length"}]}),
    ))
}

/// Neither phase responds until the other one has arrived in the room.
async fn generate_sglang(
    State(server): State<Arc<Server>>,
    Json(body): Json<Value>,
) -> Result<Response, StatusCode> {
    server.admit(&body)?;
    let room = body["bootstrap_room"]
        .as_i64()
        .ok_or(StatusCode::BAD_REQUEST)? as u64;

    let mut held = server.held.subscribe();
    let tokens = if server.role == "prefill" {
        server.hold(room, server.load(&Value::Null, &body["input_ids"], None));
        held.wait_for(|held| !held.contains_key(&room))
            .await
            .unwrap();
        vec![0]
    } else {
        held.wait_for(|held| held.contains_key(&room))
            .await
            .unwrap();
        let count = body["sampling_params"]["max_new_tokens"].as_u64().unwrap();
        expected_tokens(&server.read(room), count as usize)
    };

    let meta = json!({"completion_tokens": tokens.len(), "finish_reason": {"type": "length"}});
    Ok(stream(&json!({"output_ids": tokens, "meta_info": meta})))
}

/// Renders each message as token 9.
async fn render_chat(Json(body): Json<Value>) -> Result<Json<Value>, StatusCode> {
    let messages = body["messages"].as_array().ok_or(StatusCode::NOT_FOUND)?;
    Ok(Json(json!({"tokens": vec![9; messages.len()]})))
}

/// Returns the first `count` tokens that follow from the KV data of a prompt.
fn expected_tokens(kv: &[u64], count: usize) -> Vec<u64> {
    let next = |token: &u64| Some((token * 7 + 3) % 200);
    let first = next(kv.last().unwrap_or(&0));
    std::iter::successors(first, next).take(count).collect()
}

fn stream(event: &Value) -> Response {
    format!("data: {event}\n\ndata: [DONE]\n\n").into_response()
}
