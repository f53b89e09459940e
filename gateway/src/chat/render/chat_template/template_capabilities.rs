//! Detects a chat template's tool support by rendering probe conversations at model load.
//!
//! Templates differ in whether they support tools, whether arguments are objects or strings, and
//! whether content may be null. [`TemplateCapabilities::adapt`] inlines unsupported tool
//! definitions, calls and results into ordinary messages, so they are never silently dropped.

use itertools::{Itertools, iproduct};
use serde_json::{Value as Json, json};

use super::ChatTemplate;
use super::history_rules::HistoryRules;
use super::render_tool_calls::{detect_tool_format, render_tool_call, to_python_json};
use crate::chat::parse::tool_parsers::ToolFormat;
use crate::chat::render::Conversation;

/// The tool calling features of a chat template.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TemplateCapabilities {
    /// The template renders tool definitions.
    pub lists_tools: bool,
    /// `None` if the template does not render past tool calls.
    call_style: Option<ToolCallStyle>,
    /// The template rejects a user message directly after a tool result, as Mistral's do.
    rejects_user_after_tool: bool,
    history_rules: HistoryRules,
    /// The model's tool call format; `None` if no parser supports it.
    pub format: Option<ToolFormat>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ToolCallStyle {
    /// Arguments must be a JSON string instead of an object.
    string_arguments: bool,
    /// Missing content must be `""` instead of null.
    requires_content: bool,
}

/// Tool name used in the probe conversations, chosen to occur in no template.
const PROBE_NAME: &str = "starling_probe";
const PROBE_MESSAGE: &str = "starling user message";
/// Tool call ID used in the probes. Mistral's templates require nine alphanumeric characters.
const PROBE_ID: &str = "a1b2c3d4e";

impl TemplateCapabilities {
    /// Probes `template`, which was compiled from `source`.
    pub fn probe(template: &ChatTemplate, source: &str) -> Self {
        let arguments = json!({"probe_key": "probe value"});

        // Like vLLM, prefer empty content to null, unless the template serializes whole messages.
        let reads_content = source.contains("content");
        let mut styles = iproduct!([false, true], [reads_content, !reads_content]);
        let detected = styles.find_map(|(string_arguments, requires_content)| {
            let style = ToolCallStyle {
                string_arguments,
                requires_content,
            };
            let conversation = probe_with_tool_call(&arguments, style);
            let rendered = template.render_probe(&conversation).ok()?;

            // Skip the tool definitions, which may contain example calls.
            let (_, call_text) = rendered.rsplit_once(PROBE_MESSAGE)?;
            let has_call = call_text.contains("probe_key");
            // Reject styles that leak Python's `None` or dict syntax into the prompt.
            let leaks_python = call_text.contains("'probe_key'") || call_text.contains("None");
            (has_call && !leaks_python).then(|| (style, call_text.to_owned()))
        });

        let lists_tools = template
            .render_probe(&probe_conversation())
            .is_ok_and(|rendered| rendered.contains(PROBE_NAME));

        let mut call_style = detected.as_ref().map(|(style, _)| *style);
        let is_llama =
            source.contains("<|start_header_id|>") || source.contains("<|header_start|>");
        let format = match detected {
            Some((_, mut call_text)) => {
                if !call_text.contains(PROBE_NAME) {
                    // Kimi's templates rely on the call ID to contain the name.
                    call_text = call_text.replace(PROBE_ID, &format!("functions.{PROBE_NAME}:0"));
                }
                detect_tool_format(&call_text, PROBE_NAME, &arguments, is_llama)
            }
            None if lists_tools && source.contains("<|tool_call|>") => {
                // Granite 3 has a role for tool results, but its template omits past calls.
                call_style = Some(ToolCallStyle {
                    string_arguments: false,
                    requires_content: true,
                });
                Some(ToolFormat::Granite)
            }
            None if source.contains("<|/tool|>") => Some(ToolFormat::Phi4MiniJson),
            None if !lists_tools || source.contains("<tool_call>") => Some(ToolFormat::Hermes),
            None => None,
        };

        let mut capabilities = Self {
            lists_tools,
            call_style,
            rejects_user_after_tool: false,
            history_rules: HistoryRules::default(),
            format,
        };
        capabilities.rejects_user_after_tool = capabilities.renders_after_tool(template, None)
            && !capabilities.renders_after_tool(template, Some(PROBE_MESSAGE));
        capabilities.history_rules = HistoryRules::probe(|messages| {
            let conversation = Conversation {
                messages,
                ..probe_conversation()
            };
            capabilities.render_probe(template, conversation)
        });
        capabilities
    }

    fn render_probe(self, template: &ChatTemplate, mut probe: Conversation) -> Option<String> {
        self.adapt(&mut probe, self.format.unwrap_or(ToolFormat::Hermes));
        template.render_probe(&probe).ok()
    }

    /// Whether `template` renders a tool result, followed by a user message if there is `text`.
    fn renders_after_tool(self, template: &ChatTemplate, text: Option<&str>) -> bool {
        let style = ToolCallStyle {
            string_arguments: false,
            requires_content: false,
        };
        let mut conversation = probe_with_tool_call(&json!({}), style);
        let message = text.map(|text| json!({"role": "user", "content": text}));
        conversation.messages.extend(message);
        self.render_probe(template, conversation).is_some()
    }

    /// Rewrites a conversation to suit the template. Inlined calls use `format`.
    pub fn adapt(self, conversation: &mut Conversation, format: ToolFormat) {
        let mut messages = std::mem::take(&mut conversation.messages);
        self.history_rules.apply(&mut messages);
        if self.rejects_user_after_tool {
            messages.dedup_by(append_to_tool_result);
        }

        for mut message in messages {
            let has_calls = message["tool_calls"].is_array();
            match self.call_style {
                Some(style) if has_calls => style.adapt(&mut message),
                None if has_calls => inline_tool_calls(&mut message, format),
                None if message["role"] == "tool" => {
                    inline_tool_result(&mut conversation.messages, &message);
                    continue;
                }
                _ => {}
            }

            if message["content"].is_null() && !has_calls {
                message["content"] = "".into();
            }
            conversation.messages.push(message);
        }

        if !self.lists_tools && !conversation.tools.is_empty() {
            let tool_instructions =
                tool_instructions(&std::mem::take(&mut conversation.tools), format);
            append_system_prompt(&mut conversation.messages, &tool_instructions);
        }
    }
}

/// Appends `message` to `previous` and returns true, if it is user text after a tool result.
fn append_to_tool_result(message: &mut Json, previous: &mut Json) -> bool {
    if message["role"] == "user"
        && previous["role"] == "tool"
        && let Some(text) = message["content"].as_str()
        && let Json::String(result) = &mut previous["content"]
    {
        result.extend(["\n\n", text]);
        return true;
    }
    false
}

fn probe_conversation() -> Conversation {
    let function = json!({"name": PROBE_NAME, "description": "d", "parameters": {"type": "object", "properties": {}}});
    Conversation {
        messages: vec![json!({"role": "user", "content": PROBE_MESSAGE})],
        tools: vec![json!({"type": "function", "function": function})],
        ..Conversation::default()
    }
}

fn probe_with_tool_call(arguments: &Json, style: ToolCallStyle) -> Conversation {
    let content = style.requires_content.then_some("");
    let mut arguments = arguments.clone();
    if style.string_arguments {
        arguments = arguments.to_string().into();
    }
    let call = json!({"id": PROBE_ID, "type": "function", "function": {"name": PROBE_NAME, "arguments": arguments}});
    let mut conversation = probe_conversation();
    conversation.messages.extend([
        json!({"role": "assistant", "content": content, "tool_calls": [call]}),
        json!({"role": "tool", "content": "done", "tool_call_id": PROBE_ID}),
    ]);
    conversation
}

impl ToolCallStyle {
    fn adapt(self, message: &mut Json) {
        if self.requires_content && message["content"].is_null() {
            message["content"] = "".into();
        }
        for call in message["tool_calls"].as_array_mut().into_iter().flatten() {
            let arguments = &mut call["function"]["arguments"];
            if self.string_arguments && !arguments.is_string() {
                *arguments = to_python_json(arguments).into();
            }
        }
    }
}

/// Moves an assistant message's tool calls into its content.
fn inline_tool_calls(message: &mut Json, format: ToolFormat) {
    let calls = message
        .as_object_mut()
        .and_then(|fields| fields.shift_remove("tool_calls"));
    let mut parts = Vec::from_iter(message["content"].as_str().map(str::to_owned));
    for call in calls.iter().filter_map(Json::as_array).flatten() {
        let function = &call["function"];
        let name = function["name"].as_str().unwrap_or_default();
        parts.push(render_tool_call(format, name, &function["arguments"]));
    }
    message["content"] = parts.join("\n").into();
}

/// Converts a tool result to a user message. Consecutive results are merged, since some templates
/// require user and assistant turns to alternate.
fn inline_tool_result(messages: &mut Vec<Json>, message: &Json) {
    let result = message["content"].as_str().unwrap_or_default();
    let text = format!("{TOOL_RESPONSE_OPEN}\n{result}\n{TOOL_RESPONSE_CLOSE}");
    let previous = messages.last_mut().filter(|last| last["role"] == "user");
    match previous.map(|last| &mut last["content"]) {
        Some(Json::String(content)) if content.ends_with(TOOL_RESPONSE_CLOSE) => {
            content.extend(["\n", &text])
        }
        _ => messages.push(json!({"role": "user", "content": text})),
    }
}

const TOOL_RESPONSE_OPEN: &str = "<tool_response>";
const TOOL_RESPONSE_CLOSE: &str = "</tool_response>";

/// Builds the tool section of the system prompt for templates without one.
fn tool_instructions(tools: &[Json], format: ToolFormat) -> String {
    let mut list = tools.iter().map(|tool| to_python_json(&tool["function"]));
    let call = render_tool_call(format, "NAME", &json!({"ARGUMENT": "VALUE"}));
    format!(
        "You can call these tools. Each is described by a JSON object, its arguments by a JSON schema:\n\n{}\n\n\
         To call a tool, write this and nothing after it, with its name and its arguments:\n\n{call}\n\n\
         You then get what it returned between {TOOL_RESPONSE_OPEN} and {TOOL_RESPONSE_CLOSE}. Without need for a tool, just answer.",
        list.join("\n")
    )
}

fn append_system_prompt(messages: &mut Vec<Json>, section: &str) {
    match messages.first_mut() {
        Some(first) if first["role"] == "system" => {
            let existing = first["content"].as_str().filter(|text| !text.is_empty());
            first["content"] = existing
                .map_or_else(|| section.to_owned(), |text| format!("{text}\n\n{section}"))
                .into();
        }
        _ => messages.insert(0, json!({"role": "system", "content": section})),
    }
}

#[cfg(test)]
mod tests;
