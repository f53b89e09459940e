//! The streaming tool call parser trait and its output sink.

use std::fmt::Debug;
use std::sync::Arc;

use itertools::Itertools;
use serde_json::Value as Json;
use starling_protocol::pass_through::ToolCallChunk;

use super::argument_stream::{ArgumentStream, ArgumentTags};
use crate::chat::parse::output::delta::ChoiceDelta;
use crate::chat::parse::stray_tag::StrayTagFilter;
use crate::metrics::fallback::Fallback;

/// Bounds the text that is held back as the name of a function or an argument.
pub(super) const MAX_NAME_BYTES: usize = 512;

/// Whether `c` may occur in a function name.
pub(super) fn is_name_char(c: char) -> bool {
    c.is_alphanumeric() || "_-.:/".contains(c)
}

/// Whether `c` carries no information between the arguments of a call and the next tag.
pub(super) fn is_filler(c: char) -> bool {
    c.is_whitespace() || "]},;`".contains(c)
}

/// A tool that a model may call.
#[derive(Debug, Clone, PartialEq)]
pub struct Tool {
    /// The function name.
    pub name: String,
    /// JSON schema of its arguments.
    pub parameters: Json,
}

/// Streaming parser for one tool call format.
pub(super) trait ToolParser: Debug + Send {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>);

    /// Flushes buffered input that is not a call as content.
    fn finish(&mut self, out: &mut ToolCallSink<'_>);
}

#[derive(Debug, Default)]
pub(super) struct ToolCallState {
    pub(super) tools: Arc<[Tool]>,
    pub(super) argument_tags: ArgumentTags,
    pub(super) single_call: bool,
    /// Set if the model needs call IDs of the form `functions.NAME:NUMBER`.
    pub(super) first_number: Option<u64>,
    pub(super) count: u32,
    /// The arguments of the open call.
    pub(super) arguments: Option<ArgumentStream>,
    /// Input that cannot continue the open call. The extractor ends the call and replaces the parser.
    pub(super) unexpected: Option<String>,
    /// The token limit or a stop string cut the output short.
    pub(super) truncated: bool,
    /// The parser cannot continue, which fails the request.
    pub(super) failed: bool,
    /// The fallbacks applied so far, without duplicates.
    pub(super) fallbacks: Vec<Fallback>,
    pub(super) stray_tag: Option<StrayTagFilter>,
    /// No content has followed the last call.
    pub(super) is_after_call: bool,
    /// Trailing whitespace of the content, held back so that it can be dropped if it adjoins a tool
    /// call.
    pub(super) pending_whitespace: String,
}

/// Collects a parser's content and calls into a delta. Only a declared tool can be called, and a
/// call either ends as a valid JSON object or is marked as malformed.
pub(super) struct ToolCallSink<'a> {
    pub(super) calls: &'a mut ToolCallState,
    pub(super) delta: &'a mut ChoiceDelta,
}

impl ToolCallSink<'_> {
    pub(super) fn push_text(&mut self, content: &str) {
        let Some(filter) = &mut self.calls.stray_tag else {
            return self.append_text(content);
        };
        let mut text = String::new();
        filter.push(content, &mut text);
        self.append_text(&text);
    }

    /// Emits a closing tag as content, unless it belongs to the call before it.
    pub(super) fn push_closing_tag(&mut self, tag: &str) {
        if !self.calls.is_after_call {
            self.push_text(tag);
        }
    }

    /// Emits the content that is still held back at the end of the output.
    pub(super) fn flush_text(&mut self) {
        let mut text = String::new();
        if let Some(filter) = &mut self.calls.stray_tag {
            filter.finish(&mut text);
        }
        self.append_text(&text);
        if self.calls.count == 0 {
            self.delta.text.push_str(&self.calls.pending_whitespace);
        }
    }

    fn append_text(&mut self, content: &str) {
        let end = content.trim_end().len();
        if end > 0 {
            self.delta.text.push_str(&self.calls.pending_whitespace);
            self.delta.text.push_str(&content[..end]);
            self.calls.pending_whitespace.clear();
            self.calls.is_after_call = false;
        }
        self.calls.pending_whitespace.push_str(&content[end..]);
    }

    pub(super) fn record(&mut self, fallback: Fallback) {
        if !self.calls.fallbacks.contains(&fallback) {
            self.calls.fallbacks.push(fallback);
        }
    }

    /// Starts a call and returns the tool's declared name. After `None`, the parser must emit the
    /// call as content.
    #[must_use]
    pub(super) fn begin_call(&mut self, name: &str) -> Option<String> {
        self.end_call();
        if self.calls.unexpected.is_some() || (self.calls.single_call && self.calls.count > 0) {
            return None;
        }

        let names = self.calls.tools.iter().map(|tool| tool.name.as_str());
        let Some(declared) = find_tool(names, name).map(str::to_owned) else {
            self.record(Fallback::ToolUndeclared);
            return None;
        };
        if declared != name {
            self.record(Fallback::ToolCallRepaired);
        }

        self.calls.pending_whitespace.clear();
        let count = u64::from(self.calls.count);
        let format_id = |first: u64| format!("functions.{declared}:{}", first + count);
        self.delta.tool_calls.push(ToolCallChunk {
            index: self.calls.count,
            name: Some(declared.clone()),
            arguments: String::new(),
            id: self.calls.first_number.map(format_id),
        });
        self.calls.count += 1;
        self.calls.arguments = Some(ArgumentStream::new(self.calls.argument_tags));
        Some(declared)
    }

    pub(super) fn push_arguments(&mut self, text: &str) {
        if let Some(unexpected) = &mut self.calls.unexpected {
            unexpected.push_str(text);
        } else if let Some(arguments) = &mut self.calls.arguments {
            let mut json = String::new();
            self.calls.unexpected = arguments.push(text, &mut json);
            self.append_arguments(json);
        }
    }

    /// Reports that `text` cannot continue the open call.
    pub(super) fn push_unexpected(&mut self, text: &str) {
        self.calls.unexpected.get_or_insert_default().push_str(text);
    }

    pub(super) fn in_call(&self) -> bool {
        self.calls.arguments.is_some()
    }

    /// Ends the open call, if any. Missing arguments become `{}`, which clients require.
    pub(super) fn end_call(&mut self) {
        let is_interrupted = self.calls.unexpected.is_some();
        let Some(arguments) = self.calls.arguments.as_mut().filter(|_| !is_interrupted) else {
            return;
        };

        let mut json = String::new();
        if !arguments.close(&mut json) {
            self.append_arguments(json);
            return self.abandon_call();
        }
        if arguments.json.is_repaired {
            self.record(Fallback::ToolCallRepaired);
        }

        self.append_arguments(json);
        self.calls.arguments = None;
        self.calls.is_after_call = true;
    }

    /// Ends the open call, if any, whose arguments `rest` has followed. Text with a quote and a brace
    /// may be their real end, after a string with an unescaped quote.
    pub(super) fn end_call_before(&mut self, rest: &str) {
        if rest.contains('"') && rest.contains('}') {
            self.abandon_call();
        } else {
            self.end_call();
        }
    }

    /// Ends the open call, if any, as malformed. What was sent cannot be retracted, so its
    /// arguments stay incomplete.
    pub(super) fn abandon_call(&mut self) {
        let Some(arguments) = self.calls.arguments.take() else {
            return;
        };
        self.record(Fallback::ToolCallMalformed);
        self.delta.has_malformed_call |= !self.calls.truncated;

        let mut json = String::new();
        let text = arguments.abandon(&mut json);
        self.append_arguments(json);
        self.push_text(&text);
    }

    /// Emits the arguments that are still held back when the output is cut short.
    pub(super) fn flush_truncated_call(&mut self) {
        let mut json = String::new();
        if let Some(arguments) = &mut self.calls.arguments {
            arguments.flush(&mut json);
        }
        self.append_arguments(json);
    }

    fn append_arguments(&mut self, json: String) {
        if json.is_empty() {
            return;
        }
        let index = self.calls.count.saturating_sub(1);
        match self.delta.tool_calls.last_mut() {
            Some(last) if last.index == index => last.arguments.push_str(&json),
            _ => self.delta.tool_calls.push(ToolCallChunk {
                index,
                name: None,
                arguments: json,
                id: None,
            }),
        }
    }
}

/// Returns `name` if it is declared, or else the only declared name that differs from it in case or
/// by the namespace `functions.`.
pub(crate) fn find_tool<'a>(
    names: impl Iterator<Item = &'a str> + Clone,
    name: &str,
) -> Option<&'a str> {
    names
        .clone()
        .find(|declared| *declared == name)
        .or_else(|| {
            let name = name.strip_prefix("functions.").unwrap_or(name);
            let similar = names.filter(|declared| declared.eq_ignore_ascii_case(name));
            similar.exactly_one().ok()
        })
}
