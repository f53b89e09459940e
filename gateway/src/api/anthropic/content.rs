//! Translates the system prompt, messages and content blocks of a Messages request.

use serde_json::{Value, json};

use super::tool_list::ToolList;
use crate::api::translate::chat_builder::{ChatBuilder, Role, ToolCall};
use crate::api::translate::{Result, opaque_reasoning, reject_field, take_objects, take_parts};
use crate::chat::request::messages::{strip_billing_line, text_part};
use crate::chat::validate::field_reader::FieldReader;

/// Also applies the conversation's changes of tools and of the effort.
pub(super) fn translate_conversation(
    fields: &mut FieldReader,
    tools: &mut ToolList,
    chat: &mut ChatBuilder,
) -> Result {
    for mut block in take_parts(fields, "system")?.unwrap_or_default() {
        block.take("type");
        let mut text = block.required("text", FieldReader::string)?;
        strip_billing_line(&mut text);
        chat.add_part(Role::System, text_part(text), "system");
        block.finish(&[])?;
    }

    let messages = take_objects(fields, "messages")?;
    if messages.is_empty() {
        return Err(fields.invalid("messages", "must contain at least one message"));
    }

    let last_user = messages.iter().rposition(|it| it.peek("role") == "user");
    for (index, mut message) in messages.into_iter().enumerate() {
        let role = match message.required("role", FieldReader::string)?.as_str() {
            "user" => Role::User,
            "assistant" => Role::Assistant,
            "system" => Role::System,
            _ => return Err(message.invalid("role", "must be one of user, assistant, system")),
        };

        let is_cleared = match message.string("clear_at")?.as_deref() {
            None | Some("never") => false,
            Some("next_user_message") => Some(index) < last_user,
            Some(_) => {
                return Err(message.invalid("clear_at", "must be next_user_message or never"));
            }
        };

        let blocks = match message.object("output_config")? {
            Some(mut config) => {
                chat.set_from("reasoning_effort", &mut config, "effort");
                config.finish(&[])?;
                take_parts(&mut message, "content")?.unwrap_or_default()
            }
            None => message.required("content", take_parts)?,
        };
        for block in blocks {
            match (role, block.peek("type").as_str()) {
                (_, Some("tool_addition")) => tools.add(block)?,
                (Role::System, Some("tool_removal")) => {
                    let text = format!("The tool {} is no longer available.", tools.remove(block)?);
                    chat.add_part(role, text_part(text), message.path());
                }
                (Role::System, _) if is_cleared => {}
                _ => translate_block(block, role, message.path(), chat)?,
            }
        }
        message.finish(&[])?;
    }

    Ok(())
}

fn translate_block(
    mut block: FieldReader,
    role: Role,
    source: &str,
    chat: &mut ChatBuilder,
) -> Result {
    let kind = block.required("type", FieldReader::string)?;
    match (role, kind.as_str()) {
        (Role::Assistant, "thinking") => {
            let signature = block.string("signature")?.unwrap_or_default();
            let shown = block.required("thinking", FieldReader::string)?;
            chat.add_reasoning(
                opaque_reasoning::decode(&signature).unwrap_or(shown),
                source,
            );
        }
        (Role::Assistant, "redacted_thinking") => {}
        (Role::Assistant, "tool_use") => {
            let id = block.required("id", FieldReader::bounded_string)?;
            let name = block.required("name", FieldReader::bounded_string)?;
            // A client may return the streamed text of a malformed call instead of an object.
            let arguments = block.take("input").unwrap_or_default();
            chat.add_tool_call(
                ToolCall {
                    id,
                    name,
                    arguments,
                },
                source,
            );
        }
        (Role::User, "tool_result") => {
            let id = block.required("tool_use_id", FieldReader::bounded_string)?;

            let mut parts = Vec::new();
            // Chat templates have no error flag.
            if block.boolean("is_error")? == Some(true) {
                parts.push(text_part("Error:".into()));
            }
            for mut nested in take_parts(&mut block, "content")?.unwrap_or_default() {
                let kind = nested.required("type", FieldReader::string)?;
                translate_content(&kind, &mut nested, &mut parts)?;
                nested.finish(&[])?;
            }

            chat.add_tool_result(id, parts, source);
        }
        _ => {
            let mut parts = Vec::new();
            translate_content(&kind, &mut block, &mut parts)?;
            for part in parts {
                chat.add_part(role, part, source);
            }
        }
    }

    block.finish(&[])
}

/// Appends the content parts of a block that holds text or media.
fn translate_content(kind: &str, block: &mut FieldReader, parts: &mut Vec<Value>) -> Result {
    // A text block has a list in this field, which records an earlier response's citations.
    if kind != "text"
        && let Some(mut citations) = block.object("citations")?
    {
        reject_field(
            &mut citations,
            "enabled",
            "; ask the model to quote its sources",
        )?;
    }

    match kind {
        "text" => parts.push(text_part(block.required("text", FieldReader::string)?)),
        "tool_reference" => {
            parts.push(text_part(block.required("tool_name", FieldReader::string)?))
        }
        "image" => {
            let url = image_url(block.required("source", FieldReader::object)?)?;
            parts.push(json!({"type": "image_url", "image_url": {"url": url}}));
        }
        "search_result" => {
            parts.extend(block.string("title")?.map(text_part));
            parts.extend(block.string("source")?.map(text_part));
            translate_nested_content(block, parts)?;
        }
        "document" => {
            parts.extend(block.string("title")?.map(text_part));
            parts.extend(block.string("context")?.map(text_part));

            let mut source = block.required("source", FieldReader::object)?;
            match source.required("type", FieldReader::string)?.as_str() {
                "text" => parts.push(text_part(source.required("data", FieldReader::string)?)),
                "content" => translate_nested_content(&mut source, parts)?,
                _ => return Err(source.invalid("type", "must be \"text\" or \"content\"")),
            }
        }
        _ => {
            let rule = format!("\"{kind:.64}\" is not supported here; send text or an image");
            return Err(block.invalid("type", rule));
        }
    }

    Ok(())
}

/// Translates the content of a document or search result. Deeper nesting is rejected, because each
/// level lengthens the field path of every block below it.
fn translate_nested_content(parent: &mut FieldReader, parts: &mut Vec<Value>) -> Result {
    for mut block in take_parts(parent, "content")?.unwrap_or_default() {
        let kind = block.required("type", FieldReader::string)?;
        if kind != "text" && kind != "image" {
            return Err(block.invalid("type", "must be \"text\" or \"image\""));
        }
        translate_content(&kind, &mut block, parts)?;
        block.finish(&[])?;
    }
    Ok(())
}

fn image_url(mut source: FieldReader) -> Result<String> {
    match source.required("type", FieldReader::string)?.as_str() {
        "url" => source.required("url", FieldReader::string),
        "base64" => {
            let media_type = source.required("media_type", FieldReader::bounded_string)?;
            let data = source.required("data", FieldReader::string)?;
            Ok(format!("data:{media_type};base64,{data}"))
        }
        _ => Err(source.invalid("type", "must be \"base64\" or \"url\"")),
    }
}
