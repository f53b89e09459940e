//! SGLang's routes.

use std::fmt::Write;
use std::sync::Arc;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde_json::{Value, json};
use starling_engine::Engine;
use starling_ids::TokenId;

use super::{
    App, build_sequence, constraint, control, load_adapter, stream_events, submit, text,
    top_logprobs, unload_adapter,
};
use crate::control::Command;
use crate::options::{BLOCK_SIZE, Dialect, MODEL_NAME};
use crate::request::{Finish, Output, ReceivedRequest, Submission, Transfer};
use crate::state::Shared;

pub(super) fn routes() -> Router<Arc<Shared>> {
    let reload = |body: &Value| Command::Reload(text(&body["model_path"]).into());
    Router::new()
        .route("/ready", get(ready))
        .route("/model_info", get(model_info))
        .route("/server_info", get(server_info))
        .route("/metrics", get(metrics))
        .route("/generate", post(generate))
        .route("/load_lora_adapter", control(load_adapter))
        .route("/unload_lora_adapter", control(unload_adapter))
        .route("/pause_generation", control(|_| Command::SetPaused(true)))
        .route(
            "/continue_generation",
            control(|_| Command::SetPaused(false)),
        )
        .route("/update_weights_from_disk", control(reload))
}

async fn ready(State(shared): App) -> StatusCode {
    if shared.state.lock().is_paused {
        return StatusCode::SERVICE_UNAVAILABLE;
    }
    StatusCode::OK
}

async fn model_info(State(shared): App) -> Json<Value> {
    let weights = &shared.state.lock().weights;
    Json(
        json!({"model_path": weights.path, "is_generation": true, "weight_version": weights.version}),
    )
}

async fn server_info(State(shared): App) -> Json<Value> {
    let options = &shared.options;
    Json(json!({
        "model_path": options.model,
        "served_model_name": MODEL_NAME,
        "page_size": BLOCK_SIZE,
        "dp_size": options.num_ranks,
        "incremental_streaming_output": options.dialect == Dialect::Sglang,
        "enable_lora": true,
        // The static adapter takes a slot.
        "max_host_loras": options.timing.adapter_slots + 1,
    }))
}

async fn metrics(State(shared): App) -> String {
    let state = shared.state.lock();
    let mut text = String::new();
    if let Some(seconds) = state.weights.load_secs {
        writeln!(
            text,
            "sglang:weight_load_duration_seconds{{source=\"disk\"}} {seconds}"
        )
        .unwrap();
    }

    for (index, rank) in state.ranks.iter().enumerate() {
        let load = rank.engine.load();
        let usage = f64::from(load.blocks_pinned) / f64::from(rank.num_blocks);
        for (name, value) in [
            ("num_running_reqs", load.running.into()),
            ("num_queue_reqs", load.waiting.into()),
            ("token_usage", usage),
            (
                "max_total_num_tokens",
                f64::from(rank.num_blocks) * BLOCK_SIZE as f64,
            ),
            ("prompt_tokens_total", load.tokens_prefilled as f64),
            ("generation_tokens_total", load.tokens_generated as f64),
        ] {
            writeln!(text, "sglang:{name}{{dp_rank=\"{index}\"}} {value:?}").unwrap();
        }
    }
    text
}

async fn generate(State(shared): App, headers: HeaderMap, Json(body): Json<Value>) -> Response {
    let params = &body["sampling_params"];
    let mut sequence = build_sequence(&body["input_ids"], params, &params["max_new_tokens"]);
    sequence.adapter = body.get("lora_path").map(text);
    sequence.structured_output =
        constraint::parse(&params["json_schema"], &params["structural_tag"]);

    let mut encoder = Encoder {
        is_cumulative: shared.options.dialect == Dialect::SglangCumulative,
        has_logprobs: body["return_logprob"] == true,
        num_prompt_tokens: sequence.prompt.len(),
        tokens: Vec::new(),
    };
    let submission = Submission {
        sequence,
        salt: body.get("cache_salt").map(text),
        transfer: Transfer::parse(&params["custom_params"]["starling"]),
    };
    let rank = body["routed_dp_rank"].as_u64().unwrap_or(0) as usize;
    let is_streamed = body["stream"] == true;
    let mut outputs = match submit(
        &shared,
        rank,
        ReceivedRequest { headers, body },
        submission,
        400,
    ) {
        Ok(outputs) => outputs,
        Err(response) => return *response,
    };
    if is_streamed {
        return stream_events(shared, outputs, move |batch| encoder.encode(batch));
    }

    let mut all = Vec::new();
    while outputs.recv_many(&mut all, usize::MAX).await > 0 {}
    Json(encoder.encode(&all).pop()).into_response()
}

struct Encoder {
    is_cumulative: bool,
    has_logprobs: bool,
    num_prompt_tokens: usize,
    tokens: Vec<TokenId>,
}

impl Encoder {
    /// Merges incremental outputs. A cumulative event shares its list with the later ones, so a
    /// lagging server sends tokens beyond the event's count.
    fn encode(&mut self, outputs: &[Output]) -> Vec<Value> {
        let mut count = self.tokens.len();
        self.tokens
            .extend(outputs.iter().filter_map(|output| output.token));
        if !self.is_cumulative {
            return vec![self.describe(&outputs[outputs.len() - 1], count, self.tokens.len())];
        }

        let describe = |output: &Output| {
            count += usize::from(output.token.is_some());
            self.describe(output, 0, count)
        };
        outputs.iter().map(describe).collect()
    }

    /// Returns an event that lists the tokens from `start` on, and counts `count` in all.
    fn describe(&self, output: &Output, start: usize, count: usize) -> Value {
        let finish_reason = output.finish.map(|finish| match finish {
            Finish::Length => json!({"type": "length", "length": count}),
            Finish::Stop => json!({"type": "stop", "matched": output.token}),
            Finish::Abort => json!({"type": "abort", "message": "Aborted", "status_code": null}),
        });
        let mut meta = json!({
            "finish_reason": finish_reason,
            "prompt_tokens": self.num_prompt_tokens,
            "completion_tokens": count,
            "reasoning_tokens": 0,
            "cached_tokens": output.num_cached_tokens,
        });

        if self.has_logprobs {
            let describe = |token: &TokenId| {
                top_logprobs(*token).map(|(id, logprob)| json!([logprob, id, null]))
            };
            let top = Vec::from_iter(self.tokens[start..count].iter().map(describe));
            meta["output_token_logprobs"] = top.iter().map(|top| top[0].clone()).collect();
            meta["output_top_logprobs"] = json!(top);
        }
        json!({"output_ids": self.tokens[start..], "meta_info": meta})
    }
}
