//! The policy for request fields that the gateway does not implement.
//!
//! A field is rejected if it steers engine internals, or if it is known to change the output. Any
//! other field is ignored and counted.

use serde_json::Value;
use starling_metrics::Metric;

use super::ValidationError;

/// Top-level fields that bypass routing or tenant isolation, or run client code in the engine. They
/// must never reach an engine.
pub const ENGINE_INTERNAL_FIELDS: &[&str] = &[
    // vLLM
    "kv_transfer_params",
    "ec_transfer_params",
    "logits_processors",
    "prompt_embeds",
    "chat_template",
    // SGLang
    "bootstrap_host",
    "bootstrap_port",
    "bootstrap_room",
    "data_parallel_rank",
    "routed_dp_rank",
    "disagg_prefill_dp_rank",
    "custom_logit_processor",
    "custom_params",
    "extra_key",
    "input_ids",
    "lora_path",
    "session_params",
    // TensorRT-LLM
    "disaggregated_params",
    "lora_request",
    "prompt_token_ids",
    // llama.cpp
    "id_slot",
    "lora",
];

const USE_CHAT: &str = " on this endpoint; use /v1/chat/completions";
const USE_STRUCTURED_OUTPUTS: &str = ": use `structured_outputs`";

/// Top-level fields that would change the response: the name, the JSON value that has no effect,
/// and a suffix for the error message.
const UNSUPPORTED_FIELDS: &[(&str, &str, &str)] = &[
    // OpenAI
    ("tools", "[]", USE_CHAT),
    ("functions", "[]", ": use `tools`"),
    ("function_call", r#""none""#, ": use `tool_choice`"),
    ("modalities", r#"["text"]"#, r#" unless it is ["text"]"#),
    ("audio", "null", ": output is text only"),
    ("moderation", "null", ""),
    (
        "web_search_options",
        "null",
        ": define a search function in `tools`",
    ),
    (
        "suffix",
        r#""""#,
        ": write the model's fill-in-the-middle tokens in `prompt`",
    ),
    (
        "context_management",
        "[]",
        r#": send `truncation: "auto"` to /v1/responses"#,
    ),
    ("include[]", "[]", ""),
    // vLLM
    ("return_token_offsets", "false", ""),
    ("previous_input_messages", "[]", ": use `input`"),
    ("enable_response_messages", "false", ""),
    (
        "use_beam_search",
        "false",
        ": use `n` to sample several outputs",
    ),
    ("structural_tag", "null", USE_STRUCTURED_OUTPUTS),
    ("guided_whitespace_pattern", "null", ""),
    (
        "media_io_kwargs",
        "{}",
        ": set --media-io-kwargs on the engine",
    ),
    (
        "return_weight_versions",
        "false",
        " on this endpoint; use /v1/completions",
    ),
    // SGLang
    ("json_schema", "null", USE_STRUCTURED_OUTPUTS),
    ("regex", "null", USE_STRUCTURED_OUTPUTS),
    ("ebnf", "null", USE_STRUCTURED_OUTPUTS),
    ("stop_regex", "[]", ": use `stop`"),
    (
        "separate_reasoning",
        "true",
        ": set --reasoning-parser none",
    ),
    (
        "return_prompt_token_ids",
        "false",
        ": use `return_token_ids`",
    ),
    ("return_hidden_states", "false", ""),
    (
        "return_routed_experts",
        "false",
        " on this endpoint; use /generate",
    ),
    ("return_sampling_mask", "false", ""),
    ("return_meta_info", "false", ""),
    (
        "return_input_ids_in_sglext",
        "false",
        ": use `return_token_ids`",
    ),
    (
        "return_output_ids_in_sglext",
        "false",
        ": use `return_token_ids`",
    ),
    ("images_config", "{}", ""),
    ("video_config", "{}", ""),
    ("watermark", "false", ""),
    // llama.cpp
    ("grammar", r#""""#, USE_STRUCTURED_OUTPUTS),
    ("n_predict", "-1", ": use `max_tokens`"),
    ("n_probs", "0", ": use `logprobs`"),
];

/// Ignored fields that have their own metric label, at any depth. The rest count as `other`.
const LABELED_FIELDS: &[&str] = &[
    "annotations",
    "cache_control",
    "cache_prompt",
    "include_obfuscation",
    "keep_alive",
    "length_penalty",
    "metadata",
    "num_ctx",
    "parsed",
    "parsed_arguments",
    "prediction",
    "prompt_cache_retention",
    "provider_specific_fields",
    "safety_identifier",
    "service_tier",
    "session_id",
    "spaces_between_special_tokens",
    "store",
    "stream_interval",
    "user",
    "verbosity",
];

/// Rejects an unimplemented top-level field if ignoring it would be wrong.
pub fn check_ignorable(field: &str, value: &Value) -> Result<(), ValidationError> {
    let hint = match UNSUPPORTED_FIELDS.iter().find(|(name, ..)| *name == field) {
        Some((_, neutral, hint)) if !equals_json(value, neutral) => *hint,
        None if ENGINE_INTERNAL_FIELDS.contains(&field) => {
            ": it controls engine internals, so remove it"
        }
        _ => return Ok(()),
    };
    Err(ValidationError::Unsupported {
        param: field.to_owned(),
        hint,
    })
}

/// Compares `value` with JSON text, treating `1` and `1.0` as equal.
pub fn equals_json(value: &Value, json: &str) -> bool {
    match value.as_f64() {
        Some(number) => json.parse() == Ok(number),
        None => serde_json::from_str(json).is_ok_and(|other: Value| other == *value),
    }
}

/// Counts an ignored field.
pub fn count_ignored(field: &str) {
    let label = LABELED_FIELDS.iter().find(|name| **name == field);
    let label = label.copied().unwrap_or("other");
    metrics::counter!(Metric::GatewayIgnoredFields.name(), "field" => label).increment(1);
}
