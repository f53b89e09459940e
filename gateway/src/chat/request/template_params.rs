//! Parses the chat request fields that become chat template variables.

use serde_json::{Map, Value};

use crate::chat::render::PromptEnd;
use crate::chat::render::reasoning_effort::REASONING_EFFORTS;
use crate::chat::validate::field_reader::{FieldReader, type_error};
use crate::chat::validate::{ValidationError, invalid_value};

const KWARGS_FIELD: &str = "chat_template_kwargs";
/// Qwen, GLM and Gemma templates read the first name; DeepSeek, Kimi and Granite the second.
pub(crate) const REASONING_SWITCHES: [&str; 2] = ["enable_thinking", "thinking"];
/// Variables that the server sets, and arguments of the functions to which engines pass variables.
const RESERVED_NAMES: [&str; 18] = [
    "add_generation_prompt",
    "cls",
    "continue_final_message",
    "conversation",
    "conversations",
    "image_prompts",
    "load_audio_from_video",
    "max_length",
    "messages",
    "model_config",
    "parser_engine_config",
    "response_format",
    "self",
    "token",
    "tool_choice",
    "tools",
    "trust_remote_code",
    "unix_s_now",
];
/// The families of such arguments in `transformers`, which also cover future members.
const RESERVED_PREFIXES: [&str; 5] = ["_", "return_", "tokeniz", "padding", "truncation"];
const RESERVED_SUFFIXES: [&str; 4] = ["kwargs", "_template", "_token", "_special_tokens"];

fn is_reserved(name: &str) -> bool {
    RESERVED_NAMES.contains(&name)
        || RESERVED_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
        || RESERVED_SUFFIXES
            .iter()
            .any(|suffix| name.ends_with(suffix))
}

/// Merges `chat_template_kwargs`, `documents` and `reasoning_effort` as vLLM does. Returns null if
/// there are no variables.
pub fn parse_template_kwargs(fields: &mut FieldReader) -> Result<Value, ValidationError> {
    let mut kwargs = match fields.take(KWARGS_FIELD) {
        None => Map::new(),
        Some(Value::Object(map)) => map,
        Some(other) => return Err(type_error(KWARGS_FIELD, "an object", &other)),
    };

    if let Some(key) = kwargs.keys().find(|key| is_reserved(key)) {
        let param = format!("{KWARGS_FIELD}.{key:.100}");
        return Err(invalid_value(param, "is set by the server; remove it"));
    }

    if let Some(documents) = fields.list("documents")? {
        kwargs.insert("documents".into(), documents.into());
    }

    if let Some(other) = kwargs
        .get("documents")
        .filter(|value| !value.is_array() && !value.is_null())
    {
        return Err(type_error(
            "chat_template_kwargs.documents",
            "a list",
            other,
        ));
    }

    // The switch that SGLang and DeepSeek's API use.
    if let Some(thinking) = fields.take("thinking") {
        let enabled = thinking != false && thinking["type"] != "disabled";
        set_reasoning_switch(&mut kwargs, enabled);
    }

    if let Some(effort) = fields.string("reasoning_effort")? {
        if !REASONING_EFFORTS.contains(&effort.as_str()) {
            let rule = format!("must be one of {}", REASONING_EFFORTS.join(", "));
            return Err(invalid_value("reasoning_effort", rule));
        }
        set_reasoning_switch(&mut kwargs, effort != "none");
        kwargs.insert("reasoning_effort".into(), effort.into());
    }

    Ok(if kwargs.is_empty() {
        Value::Null
    } else {
        kwargs.into()
    })
}

/// Lists the variables that [`parse_template_kwargs`] will derive from `reasoning_effort`.
pub(crate) fn list_effort_variables(fields: &FieldReader) -> Vec<&'static str> {
    let switches = REASONING_SWITCHES.into_iter().filter(|name| {
        fields.peek("thinking").is_null() && fields.peek(KWARGS_FIELD)[name].is_null()
    });
    let has_effort = !fields.peek("reasoning_effort").is_null();
    switches
        .chain(["reasoning_effort"])
        .filter(|_| has_effort)
        .collect()
}

/// Turns reasoning on or off, unless `kwargs` already does so under either name.
pub(crate) fn set_reasoning_switch(kwargs: &mut Map<String, Value>, enabled: bool) {
    let explicit = REASONING_SWITCHES
        .iter()
        .find_map(|name| kwargs.get(*name)?.as_bool());
    for name in REASONING_SWITCHES {
        kwargs
            .entry(name)
            .or_insert(explicit.unwrap_or(enabled).into());
    }
}

/// Parses `add_generation_prompt` and `continue_final_message`.
pub fn parse_prompt_end(fields: &mut FieldReader) -> Result<PromptEnd, ValidationError> {
    let continues = fields.boolean("continue_final_message")?.unwrap_or(false);
    match (continues, fields.boolean("add_generation_prompt")?) {
        (true, Some(true)) => {
            let rule = "needs `add_generation_prompt` to be false";
            Err(invalid_value("continue_final_message", rule))
        }
        (true, _) => Ok(PromptEnd::OpenMessage),
        (false, Some(false)) => Ok(PromptEnd::ClosedMessage),
        (false, _) => Ok(PromptEnd::GenerationPrompt),
    }
}
