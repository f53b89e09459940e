//! Streaming tool call parsers, one per [`ToolFormat`].
//!
//! Parsers consume one character at a time, so chunk boundaries cannot affect the result. Output is
//! never repaired, and text that is not a call is emitted as content.

mod deepseek;
mod dynamo;
mod format;
mod gemma;
mod glm;
mod harmony;
mod hermes;
mod json;
mod json_list;
mod literal;
mod llama;
mod mistral;
mod parser;
mod python_string;
mod pythonic;
mod schema;
#[cfg(test)]
mod tests;
mod xml;
mod xml_arguments;

use std::sync::Arc;

pub use format::ToolFormat;
pub use parser::Tool;
use parser::{ToolCallSink, ToolCallState, ToolParser};

use super::ChoiceDelta;
use super::tag_scanner::TagScanner;

/// Tool call parser settings of a request.
#[derive(Debug, Clone, PartialEq)]
pub struct ToolParserConfig {
    /// The syntax to parse.
    pub format: ToolFormat,
    /// The tools of the request.
    pub tools: Arc<[Tool]>,
    /// Stop generating after the first tool call.
    pub single_call: bool,
    /// The number of the first call, for formats that number the calls of a conversation.
    pub first_call_number: u64,
}

/// Returns the number that follows those in the `functions.NAME:NUMBER` call IDs of `messages`.
pub(crate) fn next_call_number(messages: &[serde_json::Value]) -> u64 {
    let calls = messages
        .iter()
        .filter_map(|message| message["tool_calls"].as_array())
        .flatten();
    let numbers =
        calls.filter_map(|call| call["id"].as_str()?.rsplit_once(':')?.1.parse::<u32>().ok());
    numbers.max().map_or(0, |last| u64::from(last) + 1)
}

/// Extracts tool calls from the output of one choice.
#[derive(Debug)]
pub(crate) struct ToolCallExtractor {
    parser: Box<dyn ToolParser>,
    single_call: bool,
    calls: ToolCallState,
}

impl ToolCallExtractor {
    pub(crate) fn new(config: &ToolParserConfig) -> Self {
        let mut calls = ToolCallState::default();
        calls.first_number =
            (config.format == ToolFormat::KimiK2).then_some(config.first_call_number);
        Self {
            parser: config.format.new_parser(config.tools.clone()),
            single_call: config.single_call,
            calls,
        }
    }

    /// Whether the parser hit an error, after which its output is incomplete.
    pub(crate) fn has_failed(&self) -> bool {
        self.calls.failed
    }

    /// Whether a call has started and is not yet complete.
    pub(super) fn in_call(&self) -> bool {
        self.calls.in_call
    }

    /// Removes `tags` from the remaining content, but not from arguments.
    pub(super) fn strip_from_content(&mut self, tags: &'static [&'static str]) {
        self.calls.stray_tag = Some(TagScanner::new(tags));
    }

    /// Parses `text` into `delta`. Returns true if the parser failed, or if `single_call` is set and
    /// the first tool call is complete.
    pub(crate) fn push(&mut self, text: &str, delta: &mut ChoiceDelta) -> bool {
        for c in text.chars() {
            let calls = &mut self.calls;
            self.parser.push(c, &mut ToolCallSink { calls, delta });
            if self.calls.failed
                || (self.single_call && self.calls.count > 0 && !self.calls.in_call)
            {
                return true;
            }
        }
        false
    }

    /// Flushes the parser and returns whether there were any calls. A truncated call is left
    /// incomplete.
    pub(crate) fn finish(&mut self, truncated: bool, delta: &mut ChoiceDelta) -> bool {
        if self.calls.failed {
            return false;
        }
        self.calls.truncated = truncated;
        let calls = &mut self.calls;
        let mut sink = ToolCallSink { calls, delta };
        self.parser.finish(&mut sink);
        if !truncated {
            sink.end_call();
        }
        sink.flush_text();
        self.calls.count > 0
    }
}
