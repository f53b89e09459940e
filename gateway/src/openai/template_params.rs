//! Parses the chat request fields that become chat template variables.

use serde_json::{Map, Value};

use super::field_reader::{FieldReader, type_error};
use super::validate::{ValidationError, invalid_value};
use crate::preprocess::PromptEnd;
use crate::preprocess::reasoning_effort::REASONING_EFFORTS;

const KWARGS_FIELD: &str = "chat_template_kwargs";
const RESERVED_VARIABLES: [&str; 6] = [
    "messages",
    "tools",
    "add_generation_prompt",
    "bos_token",
    "eos_token",
    "unix_s_now",
];

/// Merges `chat_template_kwargs`, `documents` and `reasoning_effort` as vLLM does. Returns null if
/// there are no variables.
pub fn parse_template_kwargs(fields: &mut FieldReader) -> Result<Value, ValidationError> {
    let mut kwargs = match fields.take(KWARGS_FIELD) {
        None => Map::new(),
        Some(Value::Object(map)) => map,
        Some(other) => return Err(type_error(KWARGS_FIELD, "an object", &other)),
    };

    if let Some(key) = RESERVED_VARIABLES
        .iter()
        .find(|key| kwargs.contains_key(**key))
    {
        let param = format!("{KWARGS_FIELD}.{key}");
        return Err(invalid_value(param, "is set by the server"));
    }

    if let Some(documents) = fields.list("documents")? {
        kwargs.insert("documents".into(), documents.into());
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

/// Turns reasoning on or off, unless `kwargs` already does so under either name.
pub(crate) fn set_reasoning_switch(kwargs: &mut Map<String, Value>, enabled: bool) {
    // Qwen, GLM and Gemma templates read the first name; DeepSeek, Kimi and Granite the second.
    let names = ["enable_thinking", "thinking"];
    let explicit = names.iter().find_map(|name| kwargs.get(*name)?.as_bool());
    for name in names {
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
