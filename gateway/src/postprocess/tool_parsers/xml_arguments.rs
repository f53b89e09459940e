//! Converts XML-style key-value tool arguments to JSON.
//!
//! Types come from the tool's schema. Strings are streamed; other values are buffered until
//! complete and become strings if they are not valid JSON.

use std::sync::Arc;

use serde_json::Value as Json;

use super::parser::{Tool, ToolCallSink};

/// Writes the arguments of successive calls as JSON objects.
#[derive(Debug)]
pub(super) struct XmlArgumentWriter {
    tools: Arc<[Tool]>,
    /// Name of the open call.
    name: String,
    has_arguments: bool,
    value: PendingValue,
}

#[derive(Debug, Default)]
enum PendingValue {
    #[default]
    None,
    /// Streamed as it arrives.
    String {
        at_start: bool,
        /// A newline is held back, because it is not part of the value if the closing tag follows.
        pending_newline: bool,
    },
    /// Buffered until complete.
    Other { schema: Json, text: String },
}

impl XmlArgumentWriter {
    pub(super) fn new(tools: Arc<[Tool]>) -> Self {
        Self {
            tools,
            name: String::new(),
            has_arguments: false,
            value: PendingValue::None,
        }
    }

    pub(super) fn begin_call(&mut self, name: &str, out: &mut ToolCallSink<'_>) {
        name.clone_into(&mut self.name);
        self.has_arguments = false;
        out.begin_call(name);
    }

    pub(super) fn begin_value(&mut self, name: &str, out: &mut ToolCallSink<'_>) {
        let tool = self.tools.iter().find(|tool| tool.name == self.name);
        let schema = tool.map_or(Json::Null, |tool| {
            tool.parameters["properties"][name].clone()
        });
        let separator = if self.has_arguments { ", " } else { "{" };
        out.push_arguments(&format!("{separator}{}: ", quoted(name)));
        self.has_arguments = true;
        self.value = if schema["type"] == "string" {
            out.push_arguments("\"");
            PendingValue::String {
                at_start: true,
                pending_newline: false,
            }
        } else {
            PendingValue::Other {
                schema,
                text: String::new(),
            }
        };
    }

    pub(super) fn push_value(&mut self, chunk: &str, out: &mut ToolCallSink<'_>) {
        match &mut self.value {
            PendingValue::None => {}
            PendingValue::Other { text: buffer, .. } => buffer.push_str(chunk),
            PendingValue::String {
                at_start,
                pending_newline,
            } => {
                let mut output = String::new();
                for c in chunk.chars() {
                    if std::mem::take(pending_newline) {
                        output.push('\n');
                    }
                    if c == '\n' {
                        *pending_newline = !*at_start;
                    } else {
                        output.push(c);
                    }
                    *at_start = false;
                }
                let quoted = quoted(&output);
                out.push_arguments(&quoted[1..quoted.len() - 1]);
            }
        }
    }

    pub(super) fn end_value(&mut self, out: &mut ToolCallSink<'_>) {
        match std::mem::take(&mut self.value) {
            PendingValue::None => {}
            PendingValue::String { .. } => out.push_arguments("\""),
            PendingValue::Other { schema, text } => {
                out.push_arguments(&value_to_json(&text, &schema))
            }
        }
    }

    pub(super) fn end_call(&mut self, out: &mut ToolCallSink<'_>) {
        if self.has_arguments {
            out.push_arguments("}");
        }
        out.end_call();
    }

    /// Emits the buffered value verbatim when the output ends mid-call.
    pub(super) fn flush_truncated(&mut self, out: &mut ToolCallSink<'_>) {
        if let PendingValue::Other { text, .. } = std::mem::take(&mut self.value) {
            out.push_arguments(&text);
        }
    }
}

fn quoted(text: &str) -> String {
    Json::from(text).to_string()
}

fn value_to_json(text: &str, schema: &Json) -> String {
    let trimmed = text.trim();
    let as_string = |text: &str| {
        let text = text.strip_prefix('\n').unwrap_or(text);
        quoted(text.strip_suffix('\n').unwrap_or(text))
    };
    match trimmed {
        "null" | "None" => "null".to_owned(),
        _ if may_be_string(schema) => as_string(text),
        "True" | "False" => trimmed.to_lowercase(),
        _ if serde_json::from_str::<Json>(trimmed).is_ok() => trimmed.to_owned(),
        _ => as_string(text),
    }
}

/// Whether the schema permits a string, for example as part of a union.
fn may_be_string(schema: &Json) -> bool {
    let any = |list: &Json, predicate: &dyn Fn(&Json) -> bool| {
        list.as_array()
            .is_some_and(|list| list.iter().any(predicate))
    };
    schema["type"] == "string"
        || any(&schema["type"], &|kind| kind == "string")
        || any(&schema["anyOf"], &may_be_string)
        || any(&schema["oneOf"], &may_be_string)
        || any(&schema["enum"], &Json::is_string)
}
