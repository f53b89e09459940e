//! Assembles a [`ChatRequest`] from the parts of another API's request.
//!
//! Many chat templates require alternating roles and allow one system message, at the start.
//! Consecutive messages of one role are therefore merged, and later system messages become user
//! messages. Moving those to the start instead would invalidate the prefix cache on every turn.
//!
//! After a tool result, a system message or a client's reminder joins the result. A user message
//! there would make many templates drop the reasoning of the whole tool loop.

use itertools::Itertools;
use serde_json::{Map, Value, json};

use super::field_paths::FieldPaths;
use super::{Result, reject_field};
use crate::RequestLimits;
use crate::chat::request::messages::{self, History};
use crate::chat::request::{ChatRequest, parse_model};
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::json_parser::ValueBudget;
use crate::chat::validate::{MAX_NAME_BYTES, invalid_value};
use crate::error::RequestError;

#[derive(Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Role {
    System,
    User,
    Assistant,
    Tool,
}

struct Message {
    role: Role,
    parts: Vec<Value>,
    reasoning: Vec<String>,
    tool_calls: Vec<ToolCall>,
    tool_call_id: Option<String>,
}

/// A call that the model made in an earlier turn.
pub(crate) struct ToolCall {
    pub(crate) id: String,
    pub(crate) name: String,
    /// An object, or its JSON text.
    pub(crate) arguments: Value,
}

/// A chat under construction. Each `source` argument is the path of the data in
/// the client's request.
#[derive(Default)]
pub(crate) struct ChatBuilder {
    pub(crate) paths: FieldPaths,
    fields: Map<String, Value>,
    messages: Vec<Message>,
    tools: Vec<Value>,
    /// Media parts of the latest tool results, with their sources. Tool messages hold only text, so
    /// these follow in a user message.
    tool_media: Vec<(Value, String)>,
}

fn is_text(part: &Value) -> bool {
    part["type"] == "text"
}

/// Whether user text is an instruction that Claude Code added.
fn is_reminder(text: &str) -> bool {
    let body = text.trim().strip_prefix("<system-reminder>");
    body.is_some_and(|body| body.ends_with("</system-reminder>"))
}

impl ChatBuilder {
    /// Sets a top-level field.
    pub(crate) fn set(&mut self, field: &str, value: impl Into<Value>, source: &str) {
        self.fields.insert(field.to_owned(), value.into());
        self.paths.insert(field, source);
    }

    /// Moves `client_field`, if present, to a top-level field. The chat parser validates the value.
    pub(crate) fn set_from(&mut self, field: &str, fields: &mut FieldReader, client_field: &str) {
        if let Some(value) = fields.take(client_field) {
            self.set(field, value, &fields.field_path(client_field));
        }
    }

    pub(crate) fn set_json_schema(&mut self, json_schema: Value, source: &str) {
        let format = json!({"type": "json_schema", "json_schema": json_schema});
        self.set("response_format", format, source);
        self.paths.insert("response_format.json_schema", source);
    }

    /// Adds a function tool and returns the path of `function`.
    pub(crate) fn add_tool(&mut self, mut function: Value, source: &str) -> String {
        if let Value::Object(members) = &mut function {
            members.retain(|_, value| !value.is_null());
        }
        let path = format!("tools[{}].function", self.tools.len());
        self.paths.insert(&path, source);
        self.tools
            .push(json!({"type": "function", "function": function}));
        path
    }

    pub(crate) fn num_tools(&self) -> usize {
        self.tools.len()
    }

    pub(crate) fn set_tool_choice(&mut self, choice: Value) {
        // Engines reject any `tool_choice` without tools.
        if self.tools.is_empty() && (choice == "auto" || choice == "none") {
            return;
        }
        self.set("tool_choice", choice, "tool_choice");
        self.paths.insert("tool_choice.function", "tool_choice");
        self.paths
            .insert("tool_choice.allowed_tools", "tool_choice");
    }

    pub(crate) fn add_part(&mut self, role: Role, part: Value, source: &str) {
        let is_instruction = part["text"].as_str().is_some_and(|text| match role {
            Role::System => !text.is_empty(),
            Role::User => is_reminder(text),
            Role::Assistant | Role::Tool => false,
        });
        if is_instruction
            && let Some(last) = self.messages.last_mut()
            && last.role == Role::Tool
        {
            return last.parts.push(part);
        }

        // An empty system or assistant message would replace the template's default system prompt
        // or add a turn.
        if role == Role::User || part["text"] != "" {
            self.message(role, source).parts.push(part);
        }
    }

    pub(crate) fn add_reasoning(&mut self, text: String, source: &str) {
        if !text.is_empty() {
            self.message(Role::Assistant, source).reasoning.push(text);
        }
    }

    /// Removes the reasoning of all but the last `num_turns` turns. A turn includes its tool loop.
    pub(crate) fn keep_reasoning(&mut self, num_turns: usize) {
        let turns = self
            .messages
            .rsplit_mut(|message| message.role == Role::User);
        for message in turns
            .filter(|turn| !turn.is_empty())
            .skip(num_turns)
            .flatten()
        {
            message.reasoning.clear();
        }
    }

    /// Removes the reasoning that precedes the last user message.
    pub(crate) fn keep_current_reasoning(&mut self) {
        let messages = self.messages.iter_mut().rev();
        for message in messages.skip_while(|message| message.role != Role::User) {
            message.reasoning.clear();
        }
    }

    pub(crate) fn add_tool_call(&mut self, call: ToolCall, source: &str) {
        self.message(Role::Assistant, source).tool_calls.push(call);
    }

    pub(crate) fn add_tool_result(&mut self, id: String, parts: Vec<Value>, source: &str) {
        let (texts, media): (Vec<_>, Vec<_>) = parts.into_iter().partition(is_text);
        let message = self.message(Role::Tool, source);
        message.tool_call_id = Some(id);
        message.parts = texts;
        self.tool_media
            .extend(media.into_iter().map(|part| (part, source.to_owned())));
    }

    /// Whether the conversation ends with assistant text that the model could continue.
    pub(crate) fn ends_with_assistant_text(&self) -> bool {
        self.messages.last().is_some_and(|last| {
            last.role == Role::Assistant && !last.parts.is_empty() && last.tool_calls.is_empty()
        })
    }

    /// Validates the request. The unread fields of `rest` keep their names, so that sampling
    /// parameters and unknown fields are treated as in Chat Completions.
    pub(crate) fn finish(
        mut self,
        mut rest: FieldReader,
        limits: &RequestLimits,
    ) -> Result<(ChatRequest, FieldPaths), RequestError> {
        rest.integer("n", 1, 1)?;
        for field in ["echo", "logprobs", "prompt_logprobs"] {
            reject_field(
                &mut rest,
                field,
                " on this endpoint; use /v1/chat/completions",
            )?;
        }
        rest.take("stream_options");
        self.flush_tool_media();

        let paths = std::mem::take(&mut self.paths);
        match self.into_request(rest.into_unread(), limits) {
            Ok(request) => Ok((request, paths)),
            Err(error) => Err(paths.attribute(error.into())),
        }
    }

    fn into_request(
        self,
        mut fields: Map<String, Value>,
        limits: &RequestLimits,
    ) -> Result<ChatRequest> {
        fields.extend(self.fields);
        if !self.tools.is_empty() {
            fields.insert("tools".into(), self.tools.into());
        }

        // Translation can add values, so the result has the same limit as a chat that a client sent.
        let budget = ValueBudget::new(limits.max_json_values);
        for (name, value) in &fields {
            budget.charge(name, value)?;
        }
        let mut fields = FieldReader::new("", fields.into())?;
        let model = parse_model(&mut fields)?;

        messages::check_count(self.messages.len(), limits.max_messages)?;
        let mut history = History::default();
        for message in self.messages {
            message.append_to(&mut history, &budget)?;
        }
        ChatRequest::from_history(history, fields, model, limits)
    }

    /// Returns the message that content of `role` belongs to, starting one if necessary.
    fn message(&mut self, mut role: Role, source: &str) -> &mut Message {
        if role != Role::Tool {
            self.flush_tool_media();
        }
        let previous = self.messages.last().map(|message| message.role);
        if role == Role::System && previous.is_some_and(|previous| previous != Role::System) {
            role = Role::User;
        }
        if previous != Some(role) || role == Role::Tool {
            self.paths
                .insert(format!("messages[{}]", self.messages.len()), source);
            self.messages.push(Message {
                role,
                parts: Vec::new(),
                reasoning: Vec::new(),
                tool_calls: Vec::new(),
                tool_call_id: None,
            });
        }
        let last = self.messages.len() - 1;
        &mut self.messages[last]
    }

    fn flush_tool_media(&mut self) {
        for (part, source) in std::mem::take(&mut self.tool_media) {
            self.add_part(Role::User, part, &source);
        }
    }
}

impl Message {
    fn append_to(self, history: &mut History, budget: &ValueBudget) -> Result {
        let index = history.messages.len();
        let role: &str = self.role.into();
        let content = if self.parts.iter().all(is_text) {
            let mut text = join_lines(self.parts.into_iter().filter_map(into_text));
            if self.role == Role::System {
                messages::strip_billing_line(&mut text);
            }
            text.into()
        } else {
            let param = format!("messages[{index}].content");
            messages::parse_parts(&param, self.parts, role, &mut None)?
        };
        budget.charge("messages", &content)?;

        let mut tool_calls = Vec::with_capacity(self.tool_calls.len());
        for call in self.tool_calls {
            let param = format!("messages[{index}]");
            if call.name.len() > MAX_NAME_BYTES {
                let rule = format!("must name a function of 1 to {MAX_NAME_BYTES} bytes");
                return Err(invalid_value(param, rule));
            }

            budget.charge(&param, &call.arguments)?;
            let (arguments, text) = match call.arguments {
                Value::String(text) => (messages::parse_arguments(&param, &text, budget)?, text),
                value => (messages::object_or_empty(value), String::new()),
            };
            budget.spend_many(&param, messages::VALUES_PER_CALL)?;
            tool_calls.push(messages::tool_call(Some(call.id), call.name, arguments));
            history.argument_texts.push(text);
        }

        let message = messages::Message {
            role: role.to_owned(),
            content,
            name: None,
            tool_calls,
            tool_call_id: self.tool_call_id,
            reasoning: (!self.reasoning.is_empty()).then(|| join_lines(self.reasoning)),
        };
        budget.spend_many("messages", message.num_values())?;
        history.messages.push(message.into());
        Ok(())
    }
}

fn into_text(mut part: Value) -> Option<String> {
    match part["text"].take() {
        Value::String(text) => Some(text),
        _ => None,
    }
}

/// Does not copy a single line, which can be most of a request.
fn join_lines(lines: impl IntoIterator<Item = String>) -> String {
    match lines.into_iter().exactly_one() {
        Ok(line) => line,
        Err(lines) => lines.collect::<Vec<_>>().join("\n"),
    }
}
