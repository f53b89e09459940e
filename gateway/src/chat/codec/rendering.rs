//! Prepares a chat for an engine to render, and turns the result into a worker request.

use std::sync::Arc;

use serde_json::{Value, json};
use starling_protocol::codec::{Codec, RenderedChat, Rendering};
use starling_protocol::generate::GenerateSpec;
use starling_protocol::sampling::SamplingDefaults;
use twox_hash::XxHash3_64;

use crate::chat::request::{ChatRequest, CommonParams, ResponseMode};

/// Returns a chat with the same tools and turns but almost no text. An engine derives the same
/// parameters and parser context from it, in a fraction of the time, and its prompt shows whether
/// the gateway renders such a chat as the engine does.
pub(crate) fn outline(chat: &mut ChatRequest) -> ChatRequest {
    let shorten = |(name, value): (&String, &Value)| {
        let shortened = match value {
            Value::String(text) if name.ends_with("content") => abbreviate(text).into(),
            Value::Array(parts) if name == "content" => {
                let texts = parts
                    .iter()
                    .map(|part| abbreviate(part["text"].as_str().unwrap_or(".")));
                texts
                    .map(|text| json!({"type": "text", "text": text}))
                    .collect()
            }
            Value::Array(calls) => calls.iter().map(without_arguments).collect(),
            other => other.clone(),
        };
        (name.clone(), shortened)
    };

    let messages = std::mem::take(&mut chat.messages);
    let mut outline = chat.clone();
    let objects = messages.iter().filter_map(Value::as_object);
    outline.messages = objects
        .map(|fields| fields.iter().map(shorten).collect())
        .collect();
    chat.messages = messages;
    outline
}

/// Removes the parameters that the gateway applies itself if the engine only renders the prompt.
pub(crate) fn without_generation(mut chat: ChatRequest) -> ChatRequest {
    let params = &mut chat.params;
    params
        .scalars
        .retain(|name, _| name == "parallel_tool_calls");
    params.extra = Default::default();
    params.prompt = Default::default();
    params
        .structured_output
        .take_if(|param| !param.field.starts_with("response_format"));
    chat
}

/// Keeps both ends, which a renderer may trim.
fn abbreviate(text: &str) -> String {
    let mut chars = text.chars();
    let ends = [chars.next(), chars.next_back()];
    let middle = chars.find(|char| !char.is_whitespace());
    [ends[0], middle, ends[1]].into_iter().flatten().collect()
}

fn without_arguments(call: &Value) -> Value {
    let mut call = call.clone();
    call["function"]["arguments"] = json!({});
    call
}

/// Makes `spec` generate with the parameters of `rendering`, and have the engine parse its output.
pub(crate) fn apply(rendering: Rendering, params: &CommonParams, spec: &mut GenerateSpec) {
    if params.max_tokens.is_none() {
        let limit = rendering.max_tokens().unwrap_or(u32::MAX);
        spec.stop.max_tokens = spec.stop.max_tokens.min(limit.max(1));
    }
    // The rendered parameters have these.
    spec.stop.token_ids.clear();
    spec.structured_output = None;

    // Workers decide from these whether to send the seed, and how to resume the output.
    let sampling = rendering.sampling_params();
    let penalty = |name| sampling[name].as_f64().unwrap_or(0.0) as f32;
    let temperature = SamplingDefaults::from_generation_config(sampling).temperature;
    spec.sampling.temperature = temperature.unwrap_or(1.0);
    spec.sampling.presence_penalty = penalty("presence_penalty");
    spec.sampling.frequency_penalty = penalty("frequency_penalty");

    let grammar = Some(&sampling["structured_outputs"]).filter(|grammar| !grammar.is_null());
    let grammar_hash = grammar.map(|grammar| XxHash3_64::oneshot(grammar.to_string().as_bytes()));
    let skips_special_tokens = sampling["skip_special_tokens"] != false;

    let mut fields = rendering.fields;
    // The worker sets the salt, and a random ID would hide a repeated request from the quarantine.
    fields.retain(|name, _| name != "request_id" && name != "cache_salt");
    spec.codec = Codec::Engine(Arc::new(RenderedChat {
        fields: Value::from(fields).to_string(),
        grammar_hash,
        skips_special_tokens,
        is_streamed: params.response_mode != ResponseMode::Unary,
    }));
}
