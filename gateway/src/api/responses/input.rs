//! Translates input items to chat messages.

use serde_json::{Value, json};

use super::tools::{CUSTOM_INPUT, TOOL_SEARCH, ToolTable, take_function_name};
use crate::api::translate::chat_builder::{ChatBuilder, Role, ToolCall};
use crate::api::translate::{Result, opaque_reasoning, reject_field, take_objects, take_parts};
use crate::chat::request::messages::text_part;
use crate::chat::validate::field_reader::FieldReader;

pub(super) fn translate_item(
    mut item: FieldReader,
    tools: &mut ToolTable,
    chat: &mut ChatBuilder,
) -> Result {
    item.take("id");
    item.take("status");

    match item.string("type")?.as_deref().unwrap_or("message") {
        "message" => translate_message(&mut item, tools, chat)?,
        "agent_message" => translate_agent_message(&mut item, chat)?,
        "configuration_update" => {
            reject_field(&mut item, "tools", "; send an `additional_tools` item")?;
            translate_configuration(&mut item, chat)?;
        }
        "reasoning" => {
            let summary = take_parts(&mut item, "summary")?;
            let content = take_parts(&mut item, "content")?.filter(|parts| !parts.is_empty());
            let parts = content.or(summary).unwrap_or_default();

            let opaque = item
                .string("encrypted_content")?
                .filter(|_| parts.is_empty());
            if let Some(text) = opaque.as_deref().and_then(opaque_reasoning::decode) {
                chat.add_reasoning(text, item.path());
            }
            for mut part in parts {
                chat.add_reasoning(part.required("text", FieldReader::string)?, item.path());
            }
        }
        kind @ ("function_call" | "custom_tool_call") => {
            let id = item.required("call_id", FieldReader::bounded_string)?;
            let arguments = if kind == "function_call" {
                item.required("arguments", FieldReader::string)?.into()
            } else {
                Value::from_iter([(CUSTOM_INPUT, item.required("input", FieldReader::string)?)])
            };
            let name = take_function_name(&mut item)?;
            chat.add_tool_call(
                ToolCall {
                    id,
                    name,
                    arguments,
                },
                item.path(),
            );
        }
        "function_call_output" | "custom_tool_call_output" => {
            let id = item.bounded_string("call_id")?;
            let parts = item.required("output", take_parts)?;
            let parts = parts
                .into_iter()
                .map(translate_part)
                .collect::<Result<Vec<_>>>()?;
            match id {
                Some(id) => chat.add_tool_result(id, parts, item.path()),
                // Codex delivers output that the model has not asked for in this way.
                None => {
                    for part in parts {
                        chat.add_part(Role::User, part, item.path());
                    }
                }
            }
        }
        "additional_tools" => drop(tools.add_all(&mut item, chat)?),
        "tool_search_call" => {
            if let Some(id) = take_search_id(&mut item)? {
                let name = TOOL_SEARCH.to_owned();
                let arguments = item.take("arguments").unwrap_or(json!({}));
                chat.add_tool_call(
                    ToolCall {
                        id,
                        name,
                        arguments,
                    },
                    item.path(),
                );
            }
        }
        "tool_search_output" => {
            let names = tools.add_all(&mut item, chat)?;
            if let Some(id) = take_search_id(&mut item)? {
                let result = json!({"loaded_tools": names}).to_string();
                chat.add_tool_result(id, vec![text_part(result)], item.path());
            }
        }
        // These items record another provider's built-in tool calls, which the model cannot make.
        "web_search_call" | "image_generation_call" | "mcp_list_tools" => {}
        kind => {
            let rule = format!(
                "must be a message, reasoning, or a function or custom tool item, not \"{kind:.64}\""
            );
            return Err(item.invalid("type", rule));
        }
    }

    item.finish(&[])
}

/// Translates `reasoning` and `text`, of a request or of an item that updates them.
pub(super) fn translate_configuration(fields: &mut FieldReader, chat: &mut ChatBuilder) -> Result {
    if let Some(mut reasoning) = fields.object("reasoning")? {
        chat.set_from("reasoning_effort", &mut reasoning, "effort");
        for field in ["summary", "generate_summary", "context"] {
            reasoning.string(field)?;
        }
        if reasoning
            .string("mode")?
            .is_some_and(|mode| mode != "standard")
        {
            return Err(reasoning.invalid("mode", "must be standard; raise `effort` instead"));
        }
        if let Some(mut experimental) = reasoning.object("experimental")? {
            reject_field(&mut experimental, "persistent", "")?;
        }
        reasoning.finish(&[])?;
    }

    let Some(mut text) = fields.object("text")? else {
        return Ok(());
    };
    if let Some(mut format) = text.object("format")? {
        let source = text.field_path("format");
        match format.required("type", FieldReader::string)?.as_str() {
            "json_schema" => chat.set_json_schema(format.into_unread().into(), &source),
            kind => chat.set("response_format", json!({"type": kind}), &source),
        }
    }
    text.finish(&[])
}

/// Returns the call ID of a tool search, unless another provider's server has run it.
fn take_search_id(item: &mut FieldReader) -> Result<Option<String>> {
    let is_hosted = item.string("execution")?.as_deref() == Some("server");
    Ok(item.bounded_string("call_id")?.filter(|_| !is_hosted))
}

/// Translates a message from another agent to user text. Its text parts continue one another, and
/// only OpenAI's servers encrypt `encrypted_content`.
fn translate_agent_message(item: &mut FieldReader, chat: &mut ChatBuilder) -> Result {
    let mut text = String::new();
    let mut media = Vec::new();
    for mut part in take_objects(item, "content")? {
        if let Some(content) = part.string("encrypted_content")? {
            text.push_str(&content);
            continue;
        }
        let part = translate_part(part)?;
        match part["text"].as_str() {
            Some(more) => text.push_str(more),
            None => media.push(part),
        }
    }

    for part in std::iter::once(text_part(text)).chain(media) {
        chat.add_part(Role::User, part, item.path());
    }
    Ok(())
}

fn translate_message(
    item: &mut FieldReader,
    tools: &mut ToolTable,
    chat: &mut ChatBuilder,
) -> Result {
    let role = match item.required("role", FieldReader::string)?.as_str() {
        "user" => Role::User,
        "assistant" => Role::Assistant,
        "system" | "developer" => Role::System,
        _ => return Err(item.invalid("role", "must be one of user, assistant, system, developer")),
    };
    reject_field(item, "tool_calls", "; send `function_call` items")?;
    tools.add_all(item, chat)?;
    for part in item.required("content", take_parts)? {
        chat.add_part(role, translate_part(part)?, item.path());
    }
    Ok(())
}

fn translate_part(mut part: FieldReader) -> Result<Value> {
    let translated = match part.required("type", FieldReader::string)?.as_str() {
        "input_text" | "output_text" | "text" => {
            part.take("annotations");
            part.take("logprobs");
            text_part(part.required("text", FieldReader::string)?)
        }
        "refusal" => text_part(part.required("refusal", FieldReader::string)?),
        "input_image" => {
            reject_field(&mut part, "file_id", "; send `image_url`")?;
            let mut image = json!({"url": part.required("image_url", FieldReader::string)?});
            if let Some(detail @ ("low" | "high")) = part.string("detail")?.as_deref() {
                image["detail"] = detail.into();
            }
            json!({"type": "image_url", "image_url": image})
        }
        "input_audio" => json!({"type": "input_audio", "input_audio": part.take("input_audio")}),
        _ => {
            let rule = "must be one of input_text, output_text, refusal, input_image, input_audio";
            return Err(part.invalid("type", rule));
        }
    };

    part.finish(&[])?;
    Ok(translated)
}
