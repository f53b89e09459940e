//! Restricts message content to what an engine may safely receive from any client.

use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::fallback::Fallback;
use crate::openai::messages::{MEDIA_PART_TYPES, PART_TYPE_RULE, strip_billing_line, text_field};
use crate::openai::validate::{ValidationError, invalid_value};

/// Engines read a `file:` URL, and some a bare path, from their own file system.
const URL_PREFIXES: [&str; 3] = ["https://", "http://", "data:"];

/// Allowlist of message fields. An engine may load media from other fields, such as `images`.
const MESSAGE_FIELDS: [&str; 8] = [
    "role",
    "content",
    "name",
    "refusal",
    "reasoning",
    "reasoning_content",
    "tool_calls",
    "tool_call_id",
];

/// Removes unknown message fields, validates the content parts and returns whether any is media.
pub(super) fn sanitize_messages(messages: &mut [Value]) -> Result<bool, ValidationError> {
    let mut has_media = false;
    for (index, message) in messages.iter_mut().enumerate() {
        let param = || format!("messages[{index}].content");
        let is_object = message.is_object();
        if let Value::Object(members) = message {
            members.retain(|name, _| MESSAGE_FIELDS.contains(&name.as_str()));
        }

        match message.get_mut("content") {
            Some(Value::Array(parts)) => {
                for (index, part) in parts.iter_mut().enumerate() {
                    has_media |= sanitize_part(&format!("{}[{index}]", param()), part)?;
                }
            }
            None | Some(Value::Null | Value::String(_)) if is_object => {}
            _ => {
                return Err(invalid_value(
                    param(),
                    "must be a string or a list of parts",
                ));
            }
        }

        replace_malformed_arguments(message);
        if message["role"] == "system"
            && let Some(content) = message.get_mut("content")
        {
            remove_billing_line(content);
        }
    }

    Ok(has_media)
}

/// Engines reject a past call whose arguments are not a JSON object, such as a truncated one.
fn replace_malformed_arguments(message: &mut Value) {
    let calls = message.get_mut("tool_calls").and_then(Value::as_array_mut);
    for call in calls.into_iter().flatten() {
        if let Some(Value::String(text)) = call.pointer_mut("/function/arguments")
            && !(text.trim_start().starts_with('{')
                && serde_json::from_str::<IgnoredAny>(text).is_ok())
        {
            Fallback::HistoryArgumentsReplaced.record();
            "{}".clone_into(text);
        }
    }
}

fn remove_billing_line(content: &mut Value) {
    match content {
        Value::String(text) => {
            strip_billing_line(text);
        }
        Value::Array(parts) => parts.retain_mut(|part| match part.get_mut("text") {
            Some(Value::String(text)) => !(strip_billing_line(text) && text.is_empty()),
            _ => true,
        }),
        _ => {}
    }
}

/// Keeps only a part's type and payload, and returns whether it is media. In particular, vLLM uses
/// `uuid` as the key of a media cache that all tenants share.
fn sanitize_part(param: &str, part: &mut Value) -> Result<bool, ValidationError> {
    if part.is_string() {
        return Ok(false);
    }

    // Not every engine knows the other types of text.
    if let Some(field) = part["type"].as_str().and_then(text_field) {
        let text = part[field].take();
        *part = json!({"type": "text"});
        part["text"] = text;
        return Ok(false);
    }

    let mut kinds = MEDIA_PART_TYPES.into_iter();
    let Some(kind) = kinds.find(|kind| part["type"] == *kind) else {
        return Err(invalid_value(format!("{param}.type"), PART_TYPE_RULE));
    };

    if let Value::Object(members) = part {
        members.retain(|name, _| name == "type" || name == kind);
    }

    if let Some(Value::Object(payload)) = part.get_mut(kind) {
        // SGLang's counterpart of `uuid`.
        payload.shift_remove("content_hash");
    }

    let payload = &part[kind];
    if kind == "input_audio" {
        let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=\r\n".contains(&byte);
        if !payload["data"]
            .as_str()
            .is_some_and(|data| data.bytes().all(is_base64))
        {
            return Err(invalid_value(
                format!("{param}.{kind}.data"),
                "must be Base64",
            ));
        }
    } else if kind.ends_with("_url") {
        let url = payload["url"].as_str().or(payload.as_str()).unwrap_or("");
        if !URL_PREFIXES.iter().any(|prefix| url.starts_with(prefix)) {
            let rule =
                "must start with https://, http:// or data:; send a local file as a data: URL";
            return Err(invalid_value(format!("{param}.{kind}.url"), rule));
        }
    }

    Ok(true)
}
