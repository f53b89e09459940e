//! The routes and stream events of vLLM.

use std::fmt::Write;
use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use serde_json::{Value, json};
use starling_engine::Engine;
use starling_engine::simulated::{byte_to_token, token_to_byte};

use super::{
    App, build_sequence, constraint, control, load_adapter, stream_events, submit, text,
    top_logprobs, unload_adapter,
};
use crate::control::Command;
use crate::options::{BLOCK_SIZE, MODEL_NAME};
use crate::request::{Finish, Output, ReceivedRequest, Submission, Transfer};
use crate::state::Shared;

pub(super) fn routes() -> Router<Arc<Shared>> {
    let is_paused =
        async |State(shared): App| Json(json!({"is_paused": shared.state.lock().is_paused}));
    let weight_info = async |State(shared): App| {
        Json(json!({"weight_version": shared.state.lock().weights.version}))
    };
    let reload = |body: &Value| Command::Reload(text(&body["kwargs"]["weights_path"]).into());

    Router::new()
        .route("/version", get(Json(json!({"version": "0.36.0"}))))
        .route("/server_info", get(Json(json!({"vllm_config": {}}))))
        .route("/is_paused", get(is_paused))
        .route("/weight_info", get(weight_info))
        .route("/metrics", get(metrics))
        .route("/v1/completions", post(complete))
        .route("/v1/load_lora_adapter", control(load_adapter))
        .route("/v1/unload_lora_adapter", control(unload_adapter))
        .route("/pause", control(|_| Command::SetPaused(true)))
        .route("/resume", control(|_| Command::SetPaused(false)))
        .route("/collective_rpc", control(reload))
}

async fn metrics(State(shared): App) -> String {
    // The static adapter takes a slot.
    let max_loras = shared.options.timing.adapter_slots + 1;
    let mut text = format!("vllm:lora_requests_info{{max_lora=\"{max_loras}\"}} 1.0\n");

    for (index, rank) in shared.state.lock().ranks.iter().enumerate() {
        let load = rank.engine.load();
        let usage = f64::from(load.blocks_pinned) / f64::from(rank.num_blocks);
        for (name, value) in [
            ("num_requests_running", load.running.into()),
            ("num_requests_waiting", load.waiting.into()),
            ("kv_cache_usage_perc", usage),
            ("prompt_tokens_total", load.tokens_prefilled as f64),
            ("generation_tokens_total", load.tokens_generated as f64),
        ] {
            writeln!(text, "vllm:{name}{{engine=\"{index}\"}} {value:?}").unwrap();
        }

        let tokens = rank.num_blocks as usize * BLOCK_SIZE;
        let labels = format!(
            "block_size=\"{BLOCK_SIZE}\",engine=\"{index}\",kv_cache_size_tokens=\"{tokens}\""
        );
        writeln!(text, "vllm:cache_config_info{{{labels}}} 1.0").unwrap();
    }
    text
}

async fn complete(State(shared): App, headers: HeaderMap, Json(body): Json<Value>) -> Response {
    let mut sequence = build_sequence(&body["prompt"], &body, &body["max_tokens"]);
    if let Some(prompt) = body["prompt"].as_str() {
        sequence.prompt = prompt.bytes().map(byte_to_token).collect();
    }
    sequence.adapter = Some(text(&body["model"])).filter(|name| name != MODEL_NAME);
    let outputs = &body["structured_outputs"];
    sequence.structured_output = constraint::parse(&outputs["json"], &outputs["structural_tag"]);

    let params = &body["kv_transfer_params"];
    if shared.options.has_connector {
        sequence.resumed_tokens = params["starling_resume"]["num_tokens"]
            .as_u64()
            .unwrap_or(0) as u32;
    }

    let mut encoder = Encoder {
        num_prompt_tokens: sequence.prompt.len(),
        num_output_tokens: 0,
        has_logprobs: body["logprobs"].is_u64(),
        has_cached_tokens: !shared.state.lock().omits_cached_tokens,
    };
    let submission = Submission {
        sequence,
        salt: body.get("cache_salt").map(text),
        transfer: Transfer::parse(&params["starling"]),
    };
    let rank = headers.get("x-data-parallel-rank");
    let rank = rank.map_or(0, |rank| rank.to_str().unwrap().parse().unwrap());
    match submit(
        &shared,
        rank,
        ReceivedRequest { headers, body },
        submission,
        404,
    ) {
        Ok(outputs) => stream_events(shared, outputs, move |batch| encoder.encode(batch)),
        Err(response) => *response,
    }
}

struct Encoder {
    num_prompt_tokens: usize,
    num_output_tokens: usize,
    has_logprobs: bool,
    has_cached_tokens: bool,
}

impl Encoder {
    /// Merges the outputs into one event. The last is followed by the usage.
    fn encode(&mut self, outputs: &[Output]) -> Vec<Value> {
        let last = outputs[outputs.len() - 1];
        let tokens = Vec::from_iter(outputs.iter().filter_map(|output| output.token));
        self.num_output_tokens += tokens.len();

        let logprobs = self.has_logprobs.then(|| {
            let top = tokens.iter().map(|token| top_logprobs(*token));
            let by_name = |top: [_; 2]| {
                Value::from_iter(top.map(|(id, logprob)| (format!("token_id:{id}"), logprob)))
            };
            json!({
                "token_logprobs": Vec::from_iter(top.clone().map(|top| top[0].1)),
                "top_logprobs": Vec::from_iter(top.map(by_name)),
            })
        });
        let finish_reason = last.finish.map(|finish| match finish {
            Finish::Length => "length",
            Finish::Stop => "stop",
            Finish::Abort => "abort",
        });
        let bytes = Vec::from_iter(tokens.iter().copied().filter_map(token_to_byte));
        let text = String::from_utf8_lossy(&bytes);
        let choice = json!({"index": 0, "text": text, "logprobs": logprobs, "finish_reason": finish_reason, "token_ids": tokens});
        let mut events = vec![json!({"object": "text_completion", "choices": [choice]})];

        if last.finish.is_some() {
            let details = json!({"cached_tokens": last.num_cached_tokens});
            let usage = json!({
                "prompt_tokens": self.num_prompt_tokens,
                "completion_tokens": self.num_output_tokens,
                "prompt_tokens_details": self.has_cached_tokens.then_some(details),
            });
            events.push(json!({"object": "text_completion", "choices": [], "usage": usage}));
        }
        events
    }
}
