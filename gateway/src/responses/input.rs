//! Translates input items to chat messages.

use serde_json::{Value, json};

use super::tools::{CUSTOM_INPUT, ToolTable, take_function_name};
use crate::openai::field_reader::FieldReader;
use crate::translate::chat_builder::{ChatBuilder, Role, text_part};
use crate::translate::{Result, reject_field, take_parts};

pub(super) fn translate_item(
    mut item: FieldReader,
    tools: &mut ToolTable,
    chat: &mut ChatBuilder,
) -> Result {
    item.take("id");
    item.take("status");

    match item.string("type")?.as_deref().unwrap_or("message") {
        "message" => translate_message(&mut item, chat)?,
        "reasoning" => {
            let summary = take_parts(&mut item, "summary")?;
            let content = take_parts(&mut item, "content")?.filter(|parts| !parts.is_empty());
            for mut part in content.or(summary).unwrap_or_default() {
                chat.add_reasoning(part.required("text", FieldReader::string)?, item.path());
            }
        }
        kind @ ("function_call" | "custom_tool_call") => {
            let id = item.required("call_id", FieldReader::bounded_string)?;
            let arguments = if kind == "function_call" {
                item.required("arguments", FieldReader::string)?
            } else {
                json!({CUSTOM_INPUT: item.required("input", FieldReader::string)?}).to_string()
            };
            let function = json!({"name": take_function_name(&mut item)?, "arguments": arguments});
            chat.add_tool_call(&id, function, item.path());
        }
        "function_call_output" | "custom_tool_call_output" => {
            let id = item.required("call_id", FieldReader::bounded_string)?;
            let parts = item.required("output", take_parts)?;
            let parts = parts
                .into_iter()
                .map(translate_part)
                .collect::<Result<_>>()?;
            chat.add_tool_result(id, parts, item.path());
        }
        "additional_tools" | "tool_search_output" => tools.add_all(&mut item, chat)?,
        // These items record another provider's built-in tool calls and hold no results.
        "web_search_call" | "tool_search_call" | "mcp_list_tools" => {}
        kind => {
            let rule = format!(
                "must be a message, reasoning, or a function or custom tool item, not \"{kind:.64}\""
            );
            return Err(item.invalid("type", rule));
        }
    }

    item.finish(&[])
}

fn translate_message(item: &mut FieldReader, chat: &mut ChatBuilder) -> Result {
    let role = match item.required("role", FieldReader::string)?.as_str() {
        "user" => Role::User,
        "assistant" => Role::Assistant,
        "system" | "developer" => Role::System,
        _ => return Err(item.invalid("role", "must be one of user, assistant, system, developer")),
    };
    reject_field(item, "tool_calls", "; send `function_call` items")?;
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
