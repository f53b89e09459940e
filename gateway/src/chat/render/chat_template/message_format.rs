//! Detects the roles, fields and content format that a chat template reads, and converts messages
//! to them.

use std::collections::BTreeMap;

use itertools::Itertools;
use minijinja::value::Serde;
use minijinja::{Value, context};
use serde_json::{Value as Json, json};

use super::text_parts::TextJoiner;

pub(super) const PROBE_TEXT: &str = "starling probe text";

/// The shape of the messages that a template expects. The default changes only `developer` roles.
#[derive(Debug, Default)]
pub(super) struct MessageFormat {
    /// Roles whose content the template reads only from a list of parts.
    parts_only_roles: Vec<&'static str>,
    /// The joiner of each role whose content parts the template renders itself.
    text_joiners: BTreeMap<&'static str, TextJoiner>,
    has_developer_role: bool,
    /// The template drops or rejects instructions unless they form one leading message.
    merges_instructions: bool,
    /// Another field from which the template reads `reasoning_content`.
    reasoning_alias: Option<&'static str>,
    /// The template rejects a tool call that has both content and reasoning, as gpt-oss's does.
    content_excludes_reasoning: bool,
}

impl MessageFormat {
    /// Inspects a template's `source`, and probes it with `render`.
    pub(super) fn detect(
        source: &str,
        render: impl Fn(&Self, Vec<Json>) -> Option<String>,
    ) -> Self {
        let render_content = |format: &Self, roles: &[&str], probed: usize, content: Json| {
            let to_message = |role: &&str| json!({"role": role, "content": "text"});
            let mut messages: Vec<_> = roles.iter().map(to_message).collect();
            messages[probed]["content"] = content;
            render(format, messages)
        };
        // Whether the message at index `probed` reaches the prompt.
        let shows = |format: &Self, roles: &[&str], probed: usize| {
            render_content(format, roles, probed, PROBE_TEXT.into())
                .is_some_and(|prompt| prompt.contains(PROBE_TEXT))
        };

        let mut format = Self {
            has_developer_role: has_literal(source, "developer"),
            reasoning_alias: reasoning_alias(source),
            ..Self::default()
        };

        let probes: [(&[&'static str], usize); 3] = [
            (&["user"], 0),
            (&["system", "user"], 0),
            (&["user", "assistant", "user"], 1),
        ];
        for (roles, probed) in probes {
            if !shows(&format, roles, probed) {
                format.parts_only_roles.push(roles[probed]);
                if !shows(&format, roles, probed) {
                    format.parts_only_roles.pop();
                }
            }

            let joiner = TextJoiner::detect(|parts| render_content(&format, roles, probed, parts));
            if let Some(joiner) = joiner {
                format.text_joiners.insert(roles[probed], joiner);
            }
        }
        if format.parts_only_roles.contains(&"user") {
            format.parts_only_roles.extend(["tool", "developer"]);
        }

        // A template may name the role without rendering it, as DeepSeek V3.2's does.
        format.has_developer_role &= shows(&format, &["developer", "user"], 0);
        let role = if format.has_developer_role {
            "developer"
        } else {
            "system"
        };
        format.merges_instructions = !shows(&format, &["system", role, "user"], 0)
            || !shows(&format, &["system", role, "user"], 1)
            || !shows(&format, &["user", "assistant", role, "user"], 2);

        if let Some(alias) = format.reasoning_alias {
            let accepts = |content| render(&format, tool_call_probe(alias, content)).is_some();
            format.content_excludes_reasoning = accepts("") && !accepts("text");
        }

        format
    }

    pub(super) fn join_text_parts(&self, messages: &mut [Json]) {
        for message in messages {
            let Some(parts) = message["content"].as_array() else {
                continue;
            };
            let joiner = self.text_joiners.get(match message["role"].as_str() {
                Some("system" | "developer") => "system",
                Some("assistant") => "assistant",
                // Has no joiner: vLLM joins the texts of a tool result itself.
                Some("tool") if parts.iter().all(|part| part["type"] == "text") => "tool",
                _ => "user",
            });
            let content = joiner.unwrap_or(&TextJoiner::default()).join(parts);
            message["content"] = content;
        }
    }

    /// Converts `developer` messages to a form that the template renders.
    pub(super) fn adapt_roles(&self, messages: &mut Vec<Json>) {
        let Some(last) = messages
            .iter()
            .rposition(|message| message["role"] == "developer")
        else {
            return;
        };
        let is_instruction =
            |message: &Json| message["role"] == "developer" || message["role"] == "system";
        if self.merges_instructions && (last > 0 || messages[1..].iter().any(is_instruction)) {
            let instructions = messages.iter().filter(|message| is_instruction(message));
            let texts = instructions.filter_map(|message| message["content"].as_str());
            let merged = texts.filter(|text| !text.is_empty()).join("\n\n");
            messages.retain(|message| !is_instruction(message));
            messages.insert(0, json!({"role": "system", "content": merged}));
        } else if !self.has_developer_role {
            for message in messages
                .iter_mut()
                .filter(|message| is_instruction(message))
            {
                message["role"] = "system".into();
            }
        }
    }

    /// Converts a message to the value that the template receives.
    pub(super) fn to_value(&self, message: &Json) -> Value {
        let alias = self
            .reasoning_alias
            .filter(|_| self.shows_reasoning(message));
        let needs_parts = self
            .parts_only_roles
            .iter()
            .any(|role| message["role"] == *role);
        if alias.is_none() && !needs_parts {
            return Value::from(Serde(message));
        }
        let mut fields = Vec::new();
        for (key, value) in message.as_object().into_iter().flatten() {
            let mut value = Value::from(Serde(value));
            if key == "content" && needs_parts && value.as_str().is_some() {
                value = vec![context! { type => "text", text => value }].into();
            } else if key == "reasoning_content" {
                fields.extend(alias.map(|alias| (alias, value.clone())));
            }
            fields.push((key.as_str(), value));
        }
        Value::from_pairs(fields)
    }

    fn shows_reasoning(&self, message: &Json) -> bool {
        let is_excluded = self.content_excludes_reasoning
            && message["tool_calls"].is_array()
            && message["content"]
                .as_str()
                .is_some_and(|text| !text.is_empty());
        message["reasoning_content"].is_string() && !is_excluded
    }
}

/// `transformers` also passes reasoning as `thinking`, and vLLM as `reasoning`.
fn reasoning_alias(source: &str) -> Option<&'static str> {
    let reads = |field: &str| source.contains(&format!(".{field}")) || has_literal(source, field);
    if reads("thinking") {
        Some("thinking")
    } else {
        (reads("reasoning") && !reads("reasoning_content")).then_some("reasoning")
    }
}

pub(super) fn has_literal(source: &str, text: &str) -> bool {
    source.contains(&format!("'{text}'")) || source.contains(&format!("\"{text}\""))
}

fn tool_call_probe(reasoning_field: &str, content: &str) -> Vec<Json> {
    let call = json!({"type": "function", "function": {"name": "f", "arguments": {}}});
    vec![
        json!({"role": "user", "content": "text"}),
        json!({"role": "assistant", "content": content, reasoning_field: "a", "tool_calls": [call]}),
    ]
}
