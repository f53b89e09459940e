//! Validates chat messages and normalizes them for chat templates.

use serde_json::{Map, Value};

use super::media_parts::parse_media_part;
use crate::chat::validate::field_reader::{FieldReader, type_error};
use crate::chat::validate::json_parser::ValueBudget;
use crate::chat::validate::{ValidationError, invalid_value};
use crate::metrics::fallback::Fallback;

/// Content parts that hold media.
pub(crate) const MEDIA_PART_TYPES: [&str; 4] =
    ["image_url", "audio_url", "video_url", "input_audio"];
const PART_TYPE_RULE: &str = "must be text, image_url, audio_url, video_url or input_audio";

/// Claude Code starts its system prompt with this line. The line varies between requests, so it
/// would defeat prefix caching.
const BILLING_PREFIX: &str = "x-anthropic-billing-header:";

/// The JSON values of a [`tool_call`] in its list, besides those within its arguments.
pub(crate) const VALUES_PER_CALL: usize = 6;

/// The validated messages of a chat.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// Each was converted from a [`Message`].
    pub(crate) messages: Vec<Value>,
    /// See [`ChatRequest::argument_texts`](super::ChatRequest::argument_texts).
    pub(crate) argument_texts: Vec<String>,
    /// The tools that messages declare, each with its path in the request.
    pub(crate) tools: Vec<(String, Value)>,
}

impl History {
    /// Validates the `messages` of a Chat Completions request.
    pub(crate) fn parse(
        mut messages: Option<Value>,
        max: usize,
        budget: &ValueBudget,
    ) -> Result<Self, ValidationError> {
        let tools = MessageTools::take(messages.as_mut())?;
        let argument_texts = argument_texts(messages.as_ref());
        let mut messages = parse_messages(messages, max, budget)?;
        tools.remove_bare(&mut messages);
        Ok(Self {
            messages,
            argument_texts,
            tools: tools.definitions,
        })
    }
}

/// A validated message of any API. It converts to the JSON object that chat templates read.
pub(crate) struct Message {
    pub(crate) role: String,
    /// A string, null, or a list from [`parse_parts`].
    pub(crate) content: Value,
    pub(crate) name: Option<String>,
    /// Each comes from [`tool_call`].
    pub(crate) tool_calls: Vec<Value>,
    pub(crate) tool_call_id: Option<String>,
    pub(crate) reasoning: Option<String>,
}

impl Message {
    /// Counts the message and its members, without the values within those.
    pub(crate) fn num_values(&self) -> usize {
        let optional = [&self.name, &self.tool_call_id, &self.reasoning];
        3 + usize::from(!self.tool_calls.is_empty()) + optional.into_iter().flatten().count()
    }
}

impl From<Message> for Value {
    fn from(message: Message) -> Self {
        let tool_calls = Some(message.tool_calls).filter(|calls| !calls.is_empty());
        object([
            ("role", Some(message.role.into())),
            ("content", Some(message.content)),
            ("name", message.name.map(Self::from)),
            ("tool_calls", tool_calls.map(Self::from)),
            ("tool_call_id", message.tool_call_id.map(Self::from)),
            ("reasoning_content", message.reasoning.map(Self::from)),
        ])
    }
}

/// Builds an object of the members that are present.
fn object<const N: usize>(members: [(&str, Option<Value>); N]) -> Value {
    let members = members.into_iter();
    members
        .filter_map(|(name, value)| Some((name, value?)))
        .collect()
}

/// Removes Claude Code's billing line from the start of system text. Returns whether it was there.
pub(crate) fn strip_billing_line(text: &mut String) -> bool {
    let has_line = text.starts_with(BILLING_PREFIX);
    if has_line {
        text.drain(..text.find('\n').map_or(text.len(), |end| end + 1));
    }
    has_line
}

/// Returns the field that holds the text of a content part of type `kind`.
pub(crate) fn text_field(kind: &str) -> Option<&'static str> {
    match kind {
        "text" | "input_text" | "output_text" => Some("text"),
        "refusal" => Some("refusal"),
        "thinking" => Some("thinking"),
        "tool_reference" => Some("name"),
        _ => None,
    }
}

fn is_media(part: &Value) -> bool {
    MEDIA_PART_TYPES.iter().any(|kind| part["type"] == *kind)
}

pub(crate) fn has_media(messages: &[Value]) -> bool {
    let contents = messages.iter().map(|message| &message["content"]);
    contents.filter_map(Value::as_array).flatten().any(is_media)
}

/// Iterates over the texts in the content of a normalized message.
pub(crate) fn content_texts(message: &Value) -> impl Iterator<Item = &str> {
    let parts = message["content"].as_array().into_iter().flatten();
    let texts = parts.filter_map(|part| part[text_field(part["type"].as_str()?)?].as_str());
    texts.chain(message["content"].as_str())
}

/// Returns the `arguments` of each tool call in a request's `messages`, as the client wrote them.
pub(crate) fn argument_texts(messages: Option<&Value>) -> Vec<String> {
    let messages = messages.and_then(Value::as_array).into_iter().flatten();
    let calls = messages.filter_map(|message| message["tool_calls"].as_array());
    let texts = calls
        .flatten()
        .map(|call| call["function"]["arguments"].as_str());
    texts
        .map(|text| text.unwrap_or_default().to_owned())
        .collect()
}

/// The tools that system and developer messages declare.
#[derive(Debug, Default)]
struct MessageTools {
    /// Each definition with its path in the request.
    definitions: Vec<(String, Value)>,
    /// The indices of the messages that hold nothing else, in ascending order.
    bare_messages: Vec<usize>,
}

impl MessageTools {
    /// Takes the tools out of a request's `messages`.
    fn take(messages: Option<&mut Value>) -> Result<Self, ValidationError> {
        let mut taken = Self::default();
        let messages = messages.and_then(Value::as_array_mut).into_iter().flatten();
        for (index, message) in messages.enumerate() {
            let is_instruction = matches!(message["role"].as_str(), Some("system" | "developer"));
            if !is_instruction || message["tools"].is_null() {
                continue;
            }

            let param = format!("messages[{index}].tools");
            let tools = match message["tools"].take() {
                Value::Array(tools) => tools.into_iter().enumerate(),
                other => return Err(type_error(&param, "a list", &other)),
            };
            let paths = tools.map(|(position, tool)| (format!("{param}[{position}]"), tool));
            taken.definitions.extend(paths);

            if message["content"].is_null() || message["content"] == "" {
                message["content"] = "".into();
                taken.bare_messages.push(index);
            }
        }
        Ok(taken)
    }

    /// Removes the messages that only declared tools, unless there are no others.
    fn remove_bare(&self, messages: &mut Vec<Value>) {
        if self.bare_messages.len() < messages.len() {
            let mut are_kept = (0..).map(|index| self.bare_messages.binary_search(&index).is_err());
            messages.retain(|_| are_kept.next() == Some(true));
        }
    }
}

/// Validates `messages`. Each returned object has `role`, `content` (string or null) and, if
/// present, `name`, `tool_calls`, `tool_call_id` and `reasoning_content`. Content with media or
/// several texts stays a list of parts.
pub fn parse_messages(
    value: Option<Value>,
    max: usize,
    budget: &ValueBudget,
) -> Result<Vec<Value>, ValidationError> {
    let items = match value {
        None => return Err(ValidationError::Missing("messages".into())),
        Some(Value::Array(items)) => items,
        Some(other) => return Err(type_error("messages", "a list", &other)),
    };
    check_count(items.len(), max)?;
    items
        .into_iter()
        .enumerate()
        .map(|(index, item)| parse_message(&format!("messages[{index}]"), item, budget))
        .collect()
}

/// Fails unless a chat has 1 to `max` messages.
pub(crate) fn check_count(count: usize, max: usize) -> Result<(), ValidationError> {
    if !(1..=max).contains(&count) {
        let rule = format!("must contain 1 to {max} messages (--max-messages), not {count}");
        return Err(invalid_value("messages", rule));
    }
    Ok(())
}

fn parse_message(param: &str, item: Value, budget: &ValueBudget) -> Result<Value, ValidationError> {
    let mut fields = FieldReader::new(param, item)?;
    // Templates define roles of their own, such as Llama's `ipython`.
    let role = fields.required("role", FieldReader::bounded_string)?;

    let mut thinking = None;
    let content = parse_content(&mut fields, &role, &mut thinking)?;
    let tool_calls = parse_tool_calls(&mut fields, budget)?;
    if !tool_calls.is_empty() && role != "assistant" {
        return Err(fields.invalid("tool_calls", "is only allowed in assistant messages"));
    }

    let reasoning = fields.string("reasoning_content")?;
    let reasoning = match fields.take("reasoning") {
        Some(Value::String(text)) if !text.is_empty() => Some(text),
        _ => reasoning.or(thinking),
    };
    let content = match content.or(fields.string("refusal")?.map(Value::String)) {
        None if role != "assistant" && role != "tool" => {
            return Err(ValidationError::Missing(fields.field_path("content")));
        }
        // Templates expect null content only next to tool calls or reasoning.
        None if tool_calls.is_empty() && reasoning.is_none() => Some("".into()),
        content => content,
    };

    let message = Message {
        role,
        content: content.unwrap_or_default(),
        name: fields.bounded_string("name")?,
        tool_calls,
        tool_call_id: fields.bounded_string("tool_call_id")?,
        reasoning,
    };
    fields.finish(&[
        ("audio", ": send the transcript as `content`"),
        ("function_call", ": use `tool_calls`"),
        ("tools", " in this message: use the top-level `tools`"),
    ])?;
    Ok(message.into())
}

/// Accepts a string or a list of parts.
fn parse_content(
    fields: &mut FieldReader,
    role: &str,
    thinking: &mut Option<String>,
) -> Result<Option<Value>, ValidationError> {
    let param = |fields: &FieldReader| fields.field_path("content");
    match fields.take("content") {
        None => Ok(None),
        Some(Value::String(mut text)) => {
            if role == "system" {
                strip_billing_line(&mut text);
            }
            Ok(Some(text.into()))
        }
        Some(Value::Array(parts)) => parse_parts(&param(fields), parts, role, thinking).map(Some),
        Some(other) => Err(type_error(
            &param(fields),
            "a string or a list of parts",
            &other,
        )),
    }
}

/// Validates the content parts in the field `param`. Without media, an assistant's `thinking` parts
/// are moved to `thinking`.
pub(crate) fn parse_parts(
    param: &str,
    parts: Vec<Value>,
    role: &str,
    thinking: &mut Option<String>,
) -> Result<Value, ValidationError> {
    // A model may generate nothing, and a tool may return nothing.
    if parts.is_empty() && role != "assistant" && role != "tool" {
        return Err(invalid_value(param, "must not be an empty list"));
    }

    let has_media = parts.iter().any(is_media);
    let mut parsed = Vec::with_capacity(parts.len());
    for (index, part) in parts.into_iter().enumerate() {
        // Engines take a bare string beside media as text.
        let part = match part {
            Value::String(text) if has_media => text_part(text),
            part => part,
        };
        let mut fields = FieldReader::new(&format!("{param}[{index}]"), part)?;
        let kind = fields.required("type", FieldReader::string)?;
        if MEDIA_PART_TYPES.contains(&kind.as_str()) {
            parsed.push(parse_media_part(fields, &kind)?);
            continue;
        }

        let Some(field) = text_field(&kind) else {
            return Err(fields.invalid("type", PART_TYPE_RULE));
        };
        let mut text = fields.required(field, FieldReader::string)?;
        fields.finish(&[])?;

        let is_billing_line = role == "system" && strip_billing_line(&mut text) && text.is_empty();
        if role == "assistant" && kind == "thinking" && !has_media {
            thinking.get_or_insert_default().push_str(&text);
        } else if !is_billing_line {
            parsed.push(text_part(text));
        }
    }

    // As in vLLM, the chat template decides how texts are joined.
    if !has_media && parsed.len() < 2 {
        let texts: Vec<_> = parsed
            .iter()
            .filter_map(|part| part["text"].as_str())
            .collect();
        return Ok(texts.join("\n").into());
    }
    Ok(parsed.into())
}

pub(crate) fn text_part(text: String) -> Value {
    Value::from_iter([("type", "text".to_owned()), ("text", text)])
}

fn parse_tool_calls(
    fields: &mut FieldReader,
    budget: &ValueBudget,
) -> Result<Vec<Value>, ValidationError> {
    let Some(items) = fields.list("tool_calls")? else {
        return Ok(Vec::new());
    };

    let param = fields.field_path("tool_calls");
    let mut calls = Vec::with_capacity(items.len());
    for (index, item) in items.into_iter().enumerate() {
        let mut call = FieldReader::new(&format!("{param}[{index}]"), item)?;
        let id = call.bounded_string("id")?;
        if call.string("type")?.is_some_and(|kind| kind != "function") {
            return Err(call.invalid("type", "must be \"function\""));
        }

        let mut function = call.required("function", FieldReader::object)?;
        let name = function.required("name", FieldReader::bounded_string)?;
        let text = function.string("arguments")?.unwrap_or_default();
        let arguments = parse_arguments(&function.field_path("arguments"), &text, budget)?;
        function.finish(&[])?;

        // Ignore `index`, which clients copy from streaming deltas. The list order already gives
        // it.
        call.integer("index", 0, i64::MAX)?;
        call.finish(&[])?;

        calls.push(tool_call(id, name, arguments));
    }

    Ok(calls)
}

/// Builds an entry of a message's `tool_calls`.
pub(crate) fn tool_call(id: Option<String>, name: String, arguments: Value) -> Value {
    let function = Value::from_iter([("name", name.into()), ("arguments", arguments)]);
    object([
        ("id", id.map(Value::from)),
        ("type", Some("function".into())),
        ("function", Some(function)),
    ])
}

/// Decodes a call's arguments into the object that chat templates expect.
pub(crate) fn parse_arguments(
    param: &str,
    text: &str,
    budget: &ValueBudget,
) -> Result<Value, ValidationError> {
    if text.trim().is_empty() {
        return Ok(Map::new().into());
    }
    let arguments = budget.parse_nested(param, text)?;
    Ok(object_or_empty(arguments.unwrap_or_default()))
}

/// Replaces arguments that are no object, such as those of a truncated call, with `{}`.
pub(crate) fn object_or_empty(arguments: Value) -> Value {
    if arguments.is_object() {
        return arguments;
    }
    Fallback::HistoryArgumentsReplaced.record();
    Map::new().into()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse_messages(value: Option<Value>) -> Result<Vec<Value>, ValidationError> {
        super::parse_messages(value, 16, &ValueBudget::new(100))
    }

    #[test]
    fn missing_or_empty_messages_are_rejected() {
        for value in [None, Some(json!([])), Some(json!("hi"))] {
            assert_eq!(
                parse_messages(value).expect_err("rejected").param(),
                Some("messages")
            );
        }
    }

    #[test]
    fn tool_history_is_preserved() {
        let history = json!([
            {"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]},
            {"role": "assistant", "content": null, "refusal": null, "annotations": [], "tool_calls":
                [{"id": "c1", "type": "function", "function": {"name": "f", "arguments": "{\"b\": 1, \"a\": 2}"}},
                 {"id": "c2", "type": "function", "function": {"name": "g", "arguments": ""}},
                 {"id": "c3", "type": "function", "function": {"name": "h", "arguments": "{broken"}}]},
            {"role": "tool", "tool_call_id": "c1", "content": "42"},
        ]);

        let parsed = parse_messages(Some(history.clone())).expect("valid");
        assert_eq!(parsed[0], history[0]);
        assert_eq!(
            parsed[1]["tool_calls"][0]["function"].to_string(),
            r#"{"name":"f","arguments":{"b":1,"a":2}}"#
        );
        assert_eq!(
            parsed[1]["tool_calls"][1]["function"]["arguments"],
            json!({})
        );
        assert_eq!(
            parsed[1]["tool_calls"][2]["function"]["arguments"],
            json!({})
        );
        assert_eq!(
            parsed[2],
            json!({"role": "tool", "content": "42", "tool_call_id": "c1"})
        );
    }

    #[test]
    fn errors_name_the_field_path() {
        let cases = [
            (json!([{"content": "a"}]), "messages[0].role"),
            (
                json!([{"role": "user", "content": "a"}, {"role": "", "content": "a"}]),
                "messages[1].role",
            ),
            (json!([{"role": "user"}]), "messages[0].content"),
            (
                json!([{"role": "user", "content": 5}]),
                "messages[0].content",
            ),
            (
                json!([{"role": "user", "content": [{"type": "image_embeds"}]}]),
                "messages[0].content[0].type",
            ),
            (
                json!([{"role": "user", "content": "a", "function_call": {}}]),
                "messages[0].function_call",
            ),
            (
                json!([{"role": "user", "content": "a", "tool_calls": [{}]}]),
                "messages[0].tool_calls[0].function",
            ),
            (json!(["hi"]), "messages[0]"),
        ];

        for (messages, param) in cases {
            assert_eq!(
                parse_messages(Some(messages.clone()))
                    .expect_err("rejected")
                    .param(),
                Some(param),
                "{messages}"
            );
        }
    }
}
