//! Converts XML-style key-value tool arguments to JSON.
//!
//! Types come from the tool's schema. Strings are streamed; other values are buffered until
//! complete and become strings if they are not valid JSON.

use std::sync::Arc;

use super::literal::{escaped, quoted, value_to_json};
use super::parser::{Tool, ToolCallSink};
use super::schema::JsonTypes;

/// Writes the arguments of successive calls as JSON objects.
#[derive(Debug)]
pub(super) struct XmlArgumentWriter {
    tools: Arc<[Tool]>,
    /// Name of the open call.
    name: String,
    has_arguments: bool,
    /// A newline on each side of a value belongs to the tags.
    newline_framing: bool,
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
    Other { types: JsonTypes, text: String },
}

impl XmlArgumentWriter {
    pub(super) fn new(tools: Arc<[Tool]>) -> Self {
        Self {
            tools,
            name: String::new(),
            has_arguments: false,
            newline_framing: false,
            value: PendingValue::None,
        }
    }

    pub(super) fn with_newline_framing(self) -> Self {
        Self {
            newline_framing: true,
            ..self
        }
    }

    pub(super) fn begin_call(&mut self, name: &str, out: &mut ToolCallSink<'_>) {
        name.clone_into(&mut self.name);
        self.has_arguments = false;
        out.begin_call(name);
    }

    pub(super) fn begin_value(&mut self, name: &str, out: &mut ToolCallSink<'_>) {
        let types = JsonTypes::of_argument(&self.tools, &self.name, name);
        let separator = if self.has_arguments { ", " } else { "{" };
        out.push_arguments(&format!("{separator}{}: ", quoted(name)));
        self.has_arguments = true;
        self.value = if types == JsonTypes::STRING {
            out.push_arguments("\"");
            PendingValue::String {
                at_start: true,
                pending_newline: false,
            }
        } else {
            PendingValue::Other {
                types,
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
                    if c == '\n' && self.newline_framing {
                        *pending_newline = !*at_start;
                    } else {
                        output.push(c);
                    }
                    *at_start = false;
                }
                out.push_arguments(&escaped(&output));
            }
        }
    }

    pub(super) fn end_value(&mut self, out: &mut ToolCallSink<'_>) {
        match std::mem::take(&mut self.value) {
            PendingValue::None => {}
            PendingValue::String { .. } => out.push_arguments("\""),
            PendingValue::Other { types, text } => {
                let mut text = text.as_str();
                if self.newline_framing {
                    text = text.strip_prefix('\n').unwrap_or(text);
                    text = text.strip_suffix('\n').unwrap_or(text);
                }
                out.push_arguments(&value_to_json(text, types));
            }
        }
    }

    pub(super) fn end_call(&mut self, out: &mut ToolCallSink<'_>) {
        self.end_value(out);
        if std::mem::take(&mut self.has_arguments) {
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
