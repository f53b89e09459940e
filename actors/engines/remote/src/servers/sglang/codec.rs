//! Reads how SGLang renders and parses chats.

use serde_json::{Value, json};
use starling_protocol::pass_through::EngineApi;

use crate::http::HttpClient;
use crate::server_api::metadata::PromptRenderer;
use crate::server_api::query::{DiscoveryError, post_json};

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
