//! The streaming tool call parser trait and its output sink.

use std::fmt::Debug;

use serde_json::Value as Json;

use crate::postprocess::delta::{ChoiceDelta, ToolCallDelta};
use crate::postprocess::tag_scanner::TagScanner;

/// Whether `c` may occur in a function name.
pub(super) fn is_name_char(c: char) -> bool {
    c.is_alphanumeric() || "_-.:/".contains(c)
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
    pub(super) count: u32,
    /// Set if the model needs call IDs of the form `functions.NAME:NUMBER`.
    pub(super) first_number: Option<u64>,
    pub(super) in_call: bool,
    /// The token limit or a stop string cut the output short.
    pub(super) truncated: bool,
    /// The parser cannot continue, which fails the request.
    pub(super) failed: bool,
    /// Removes the closing tag of a reasoning block that a call interrupted.
    pub(super) stray_tag: Option<TagScanner>,
    /// The current call has no arguments yet.
    needs_arguments: bool,
    /// Trailing whitespace of the content, held back so that it can be dropped if it adjoins a tool
    /// call.
    pub(super) pending_whitespace: String,
}

/// Collects a parser's content and calls into a delta.
pub(super) struct ToolCallSink<'a> {
    pub(super) calls: &'a mut ToolCallState,
    pub(super) delta: &'a mut ChoiceDelta,
}

impl ToolCallSink<'_> {
    pub(super) fn push_text(&mut self, content: &str) {
        let Some(scanner) = &mut self.calls.stray_tag else {
            return self.append_text(content);
        };
        let mut text = String::new();
        for c in content.chars() {
            scanner.push(c, &mut text);
        }
        self.append_text(&text);
    }

    /// Emits the content that is still held back at the end of the output.
    pub(super) fn flush_text(&mut self) {
        let mut text = String::new();
        if let Some(scanner) = &mut self.calls.stray_tag {
            scanner.finish(&mut text);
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
        }
        self.calls.pending_whitespace.push_str(&content[end..]);
    }

    pub(super) fn begin_call(&mut self, name: &str) {
        self.end_call();
        self.calls.pending_whitespace.clear();
        let count = u64::from(self.calls.count);
        let format_id = |first: u64| format!("functions.{name}:{}", first + count);
        self.delta.tool_calls.push(ToolCallDelta {
            index: self.calls.count,
            name: Some(name.to_owned()),
            arguments: String::new(),
            id: self.calls.first_number.map(format_id),
        });
        self.calls.count += 1;
        self.calls.in_call = true;
        self.calls.needs_arguments = true;
    }

    pub(super) fn push_arguments(&mut self, text: &str) {
        if text.is_empty() {
            return;
        }
        self.calls.needs_arguments = false;
        let index = self.calls.count.saturating_sub(1);
        match self.delta.tool_calls.last_mut() {
            Some(last) if last.index == index => last.arguments.push_str(text),
            _ => self.delta.tool_calls.push(ToolCallDelta {
                index,
                name: None,
                arguments: text.to_owned(),
                id: None,
            }),
        }
    }

    pub(super) fn in_call(&self) -> bool {
        self.calls.in_call
    }

    /// Ends the current call, if any. Missing arguments become `{}`, which clients require.
    pub(super) fn end_call(&mut self) {
        if self.calls.in_call && self.calls.needs_arguments {
            self.push_arguments("{}");
        }
        self.calls.in_call = false;
    }
}
