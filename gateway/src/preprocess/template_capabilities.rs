//! How a chat template wants conversations with tools: learnt by letting it render small ones, when a model is loaded.
//!
//! Templates differ in what they take for a call's arguments, in whether they can show a turn without text, and in whether
//! they know tools at all. Asking them is surer than reading them. What a template has no place for is written into turns
//! that it has ([`Habits::fit`]): every chat model can then be given tools, as well or badly as it was trained for it, and
//! no call or result of a conversation is ever dropped. Servers that render such a template as it is leave the tools out
//! without a word, and the model never hears of them.

use serde_json::Value as Json;
use serde_json::json;

use super::Conversation;
use super::render_tool_calls::json_text;
use super::render_tool_calls::spell;
use super::render_tool_calls::spelt_in;
use super::chat_template::ChatTemplate;
use crate::postprocess::tool_parsers::ToolFormat;

/// The habits of one template.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Habits {
    /// It shows the tools of a request.
    pub lists_tools: bool,
    /// How it takes past calls; `None` when it has no place for them.
    calls: Option<CallForm>,
    /// How the model writes calls, as far as the template tells; `None` when no parser here knows that way.
    pub format: Option<ToolFormat>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CallForm {
    /// Arguments are text, not an object.
    text: bool,
    /// A turn without text has an empty one, not null.
    empty: bool,
}

/// A name that no template holds.
const PROBE: &str = "starling_probe";
const QUESTION: &str = "starling asks";
/// Mistral's templates take no other form of id.
const PROBE_ID: &str = "a1b2c3d4e";

impl Habits {
    /// Asks a template whose text is `source`.
    #[must_use]
    pub fn of(template: &ChatTemplate, source: &str) -> Self {
        let arguments = json!({"probe_key": "probe value"});
        let forms = [(false, false), (false, true), (true, false), (true, true)];
        let shown = forms.into_iter().find_map(|(text, empty)| {
            let given = if text { Json::from(arguments.to_string()) } else { arguments.clone() };
            let rendered = template.render(&past_call(&given, empty), 0).ok()?;
            // What stands before it are the tools, with examples of calls.
            let (_, shown) = rendered.rsplit_once(QUESTION)?;
            // Python's word for null, and its way to print an object, are no good reading for a model.
            let good = shown.contains(PROBE) && shown.contains("probe_key") && !shown.contains("'probe_key'");
            (good && !shown.contains("None")).then(|| (CallForm { text, empty }, shown.to_owned()))
        });
        let lists_tools = template.render(&request(), 0).is_ok_and(|rendered| rendered.contains(PROBE));
        let bare = source.contains("<|start_header_id|>");
        let format = match &shown {
            Some((_, shown)) => spelt_in(shown, PROBE, &arguments, bare),
            None if !lists_tools || source.contains("<tool_call>") => Some(ToolFormat::Hermes),
            None => None,
        };
        Self { lists_tools, calls: shown.map(|(form, _)| form), format }
    }

    /// Puts a conversation into the form that the template takes. `format` is how the model is to write calls.
    pub fn fit(self, conversation: &mut Conversation, format: ToolFormat) {
        let messages = std::mem::take(&mut conversation.messages);
        for mut message in messages {
            let calls = message["tool_calls"].is_array();
            match self.calls {
                Some(form) if calls => form.fit(&mut message),
                None if calls => write_calls(&mut message, format),
                None if message["role"] == "tool" => {
                    write_result(&mut conversation.messages, &message);
                    continue;
                }
                _ => {}
            }
            if message["content"].is_null() && !calls {
                message["content"] = "".into();
            }
            conversation.messages.push(message);
        }
        if !self.lists_tools && !conversation.tools.is_empty() {
            let lesson = lesson(&std::mem::take(&mut conversation.tools), format);
            tell(&mut conversation.messages, &lesson);
        }
    }
}

fn request() -> Conversation {
    let function = json!({"name": PROBE, "description": "d", "parameters": {"type": "object", "properties": {}}});
    Conversation {
        messages: vec![json!({"role": "user", "content": QUESTION})],
        tools: vec![json!({"type": "function", "function": function})],
        ..Conversation::default()
    }
}

fn past_call(arguments: &Json, empty: bool) -> Conversation {
    let content = if empty { json!("") } else { Json::Null };
    let call = json!({"id": PROBE_ID, "type": "function", "function": {"name": PROBE, "arguments": arguments}});
    let mut conversation = request();
    conversation.messages.push(json!({"role": "assistant", "content": content, "tool_calls": [call]}));
    conversation.messages.push(json!({"role": "tool", "content": "done", "tool_call_id": PROBE_ID}));
    conversation
}

impl CallForm {
    fn fit(self, message: &mut Json) {
        if self.empty && message["content"].is_null() {
            message["content"] = "".into();
        }
        for call in message["tool_calls"].as_array_mut().into_iter().flatten() {
            let arguments = &mut call["function"]["arguments"];
            if self.text && !arguments.is_string() {
                *arguments = json_text(arguments).into();
            }
        }
    }
}

/// Writes the calls of an assistant turn into its text.
fn write_calls(message: &mut Json, format: ToolFormat) {
    let calls = message.as_object_mut().and_then(|fields| fields.shift_remove("tool_calls"));
    let mut parts: Vec<String> = message["content"].as_str().map(str::to_owned).into_iter().collect();
    for call in calls.iter().filter_map(Json::as_array).flatten() {
        let function = &call["function"];
        parts.push(spell(format, function["name"].as_str().unwrap_or_default(), &function["arguments"]));
    }
    message["content"] = parts.join("\n").into();
}

/// Writes a tool's result into a user turn: one for all that follow each other, since turns may have to alternate.
fn write_result(messages: &mut Vec<Json>, message: &Json) {
    let text = format!("{RESULT}\n{}\n{RESULT_END}", message["content"].as_str().unwrap_or_default());
    match messages.last_mut().filter(|last| last["role"] == "user").map(|last| &mut last["content"]) {
        Some(Json::String(content)) if content.ends_with(RESULT_END) => content.extend(["\n", &text]),
        _ => messages.push(json!({"role": "user", "content": text})),
    }
}

const RESULT: &str = "<tool_response>";
const RESULT_END: &str = "</tool_response>";

/// The section that tells a model of its tools when its template does not.
fn lesson(tools: &[Json], format: ToolFormat) -> String {
    let list: Vec<String> = tools.iter().map(|tool| json_text(&tool["function"])).collect();
    let call = spell(format, "NAME", &json!({"ARGUMENT": "VALUE"}));
    format!(
        "You can call these tools. Each is described by a JSON object, its arguments by a JSON schema:\n\n{}\n\n\
         To call a tool, write this and nothing after it, with its name and its arguments:\n\n{call}\n\n\
         You then get what it returned between {RESULT} and {RESULT_END}. Without need for a tool, just answer.",
        list.join("\n")
    )
}

/// Adds a section to the system turn.
fn tell(messages: &mut Vec<Json>, section: &str) {
    match messages.first_mut() {
        Some(first) if first["role"] == "system" => {
            let before = first["content"].as_str().filter(|text| !text.is_empty());
            first["content"] = before.map_or_else(|| section.to_owned(), |text| format!("{text}\n\n{section}")).into();
        }
        _ => messages.insert(0, json!({"role": "system", "content": section})),
    }
}

#[cfg(test)]
mod tests;
