//! Reads how SGLang renders and parses chats, and the defaults of its `/generate`.

use serde_json::{Value, json};
use starling_protocol::codec::EngineDefaults;
use starling_protocol::pass_through::EngineApi;
use starling_protocol::sampling::SamplingDefaults;

use crate::shared::api::metadata::PromptRenderer;
use crate::shared::api::query::{DiscoveryError, post_json};
use crate::shared::http::HttpClient;
use crate::shared::protocol::json_fields::parse_positive;

/// SGLang's names that differ from vLLM's, once `-` has become `_`.
const TOOL_PARSERS: [(&str, &str); 11] = [
    ("deepseekv3", "deepseek_v3"),
    ("deepseekv31", "deepseek_v31"),
    ("deepseekv32", "deepseek_v32"),
    ("deepseekv4", "deepseek_v4"),
    ("deepseekv41", "deepseek_v41"),
    ("glm", "glm45"),
    ("gpt_oss", "openai"),
    ("llama3", "llama3_json"),
    ("muse", "muse_glimmer"),
    ("qwen", "hermes"),
    ("qwen25", "hermes"),
];
const REASONING_PARSERS: [(&str, &str); 5] = [
    ("gpt_oss", "openai_gptoss"),
    ("minimax", "minimax_m2"),
    ("muse", "muse_glimmer"),
    ("nemotron_3", "nemotron_v3"),
    ("qwen3_thinking", "deepseek_r1"),
];

/// Reads `/server_info`. Returns `None` for a built-in template, whose stop strings no route reports.
pub(super) async fn find_renderer(
    client: &HttpClient,
    server: &Value,
) -> Result<Option<PromptRenderer>, DiscoveryError> {
    let translate = |field: &str, names: &[(&str, &str)]| {
        let name = server[field].as_str()?.replace('-', "_");
        let known = names.iter().find(|(own, _)| *own == name);
        Some(known.map_or(name, |(_, translated)| (*translated).to_owned()))
    };

    let renderer = PromptRenderer {
        path: EngineApi::Tokenize.path(),
        tool_parser: translate("tool_call_parser", &TOOL_PARSERS),
        reasoning_parser: translate("reasoning_parser", &REASONING_PARSERS),
        ignores_generation_config: server["sampling_defaults"] == "openai",
    };

    // Only a Jinja template takes this field. Models that encode prompts in code have parsers.
    let messages = json!([{"role": "user", "content": "Hi"}]);
    let probe = json!({"messages": messages, "add_generation_prompt": true});
    let has_jinja = !post_json(client, renderer.path, &probe).await?.is_null();
    let has_parser = renderer.tool_parser.is_some() || renderer.reasoning_parser.is_some();
    let has_encoder = has_parser && server["chat_template"].is_null();
    Ok((has_jinja || has_encoder).then_some(renderer))
}

/// Reads `--preferred-sampling-params` from `/model_info`.
///
/// Refuses a parameter that the gateway cannot adopt. All requests reach the server through
/// `/generate`, so the server would apply that parameter to chats too.
pub(super) fn read_preferred_sampling(
    model: &Value,
) -> Result<Option<EngineDefaults>, DiscoveryError> {
    let params = &model["preferred_sampling_params"];
    let Some(members) = params.as_object() else {
        return Ok(None);
    };

    let penalty = |name| params[name].as_f64().unwrap_or(0.0) as f32;
    let defaults = EngineDefaults {
        sampling: SamplingDefaults::from_generation_config(params),
        max_tokens: parse_positive(&params["max_new_tokens"]),
        presence_penalty: penalty("presence_penalty"),
        frequency_penalty: penalty("frequency_penalty"),
        keeps_special_tokens: params["skip_special_tokens"] == false,
    };

    let is_adopted = |name: &str| match name {
        "temperature" => defaults.sampling.temperature.is_some(),
        "repetition_penalty" => defaults.sampling.repetition_penalty.is_some(),
        "max_new_tokens" => defaults.max_tokens.is_some(),
        "top_p" | "top_k" | "min_p" | "presence_penalty" | "frequency_penalty" => true,
        _ => name == "skip_special_tokens",
    };
    match members.keys().find(|name| !is_adopted(name)) {
        Some(name) => Err(DiscoveryError::Misconfigured(format!(
            "the gateway cannot apply this `{name}` of SGLang's --preferred-sampling-params; \
             remove it from the flag, and send it with each request"
        ))),
        None => Ok(Some(defaults)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preferred_parameter_that_cannot_be_adopted_is_refused() {
        for (name, value) in [("stop", json!(["x"])), ("temperature", json!(3))] {
            let model = json!({"preferred_sampling_params": {"top_k": -1, name: value}});

            let error = read_preferred_sampling(&model).unwrap_err().to_string();

            assert!(error.contains(&format!("`{name}`")), "{error}");
        }
    }
}
