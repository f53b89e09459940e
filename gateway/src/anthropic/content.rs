//! Translates the system prompt, messages and content blocks of a Messages request.

use serde_json::{Value, json};

use crate::openai::field_reader::FieldReader;
use crate::openai::messages::strip_billing_line;
use crate::translate::chat_builder::{ChatBuilder, Role, text_part};
use crate::translate::{Result, take_objects, take_parts};

/// Returns the tools that the conversation defines.
pub(super) fn translate_conversation(
    fields: &mut FieldReader,
    chat: &mut ChatBuilder,
) -> Result<Vec<FieldReader>> {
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

    let mut added_tools = Vec::new();
    for mut message in messages {
        let role = match message.required("role", FieldReader::string)?.as_str() {
            "user" => Role::User,
            "assistant" => Role::Assistant,
            "system" => Role::System,
            _ => return Err(message.invalid("role", "must be one of user, assistant, system")),
        };

        for block in message.required("content", take_parts)? {
            if block.peek("type") == "tool_addition" {
                added_tools.extend(take_tool_definition(block)?);
            } else {
                translate_block(block, role, message.path(), chat)?;
            }
        }
        message.finish(&[])?;
    }

    Ok(added_tools)
}

/// Returns the tool that a `tool_addition` block defines. A reference needs no translation, because
/// deferred tools are always in the prompt.
fn take_tool_definition(mut block: FieldReader) -> Result<Option<FieldReader>> {
    let mut tool = block.required("tool", FieldReader::object)?;
    if tool.peek("type") == "tool_reference" {
        return Ok(None);
    }
    tool.required("definition", FieldReader::object).map(Some)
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
            block.take("signature");
            chat.add_reasoning(block.required("thinking", FieldReader::string)?, source);
        }
        (Role::Assistant, "redacted_thinking") => {}
        (Role::Assistant, "tool_use") => {
            let id = block.required("id", FieldReader::bounded_string)?;
            let name = block.required("name", FieldReader::bounded_string)?;
            // A client may return the streamed text of a malformed call instead of an object.
            let arguments = match block.take("input") {
                Some(Value::String(text)) => text,
                input => input.unwrap_or_default().to_string(),
            };
            let function = json!({"name": name, "arguments": arguments});
            chat.add_tool_call(&id, function, source);
        }
        (Role::System, "tool_removal") => {
            let mut tool = block.required("tool", FieldReader::object)?;
            let name = tool.required("name", FieldReader::bounded_string)?;
            let text = format!("The tool {name} is no longer available.");
            chat.add_part(role, text_part(text), source);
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
