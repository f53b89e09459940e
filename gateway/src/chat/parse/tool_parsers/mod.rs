//! Streaming tool call parsers, one per [`ToolFormat`]. They are in `families`, and the files here
//! are the parts that they share.
//!
//! Parsers consume one character at a time, so chunk boundaries cannot affect the result. An error
//! with only one reading is repaired. Anything else that is not a valid call is emitted as content.

mod argument_stream;
mod escape;
mod families;
mod format;
mod json;
mod json_validator;
mod literal;
mod parser;
mod python_string;
#[cfg(test)]
mod recovery_tests;
mod schema;
#[cfg(test)]
mod tests;
mod xml_arguments;

use std::sync::Arc;

pub use format::ToolFormat;
pub use parser::Tool;
pub(crate) use parser::find_tool;
use parser::{ToolCallSink, ToolCallState, ToolParser, is_filler};

use super::ChoiceDelta;
use super::stray_tag::StrayTagFilter;
use crate::metrics::fallback::Fallback;

/// Bounds the input that is held back while a tag may still end an interrupted call.
const MAX_UNEXPECTED_BYTES: usize = 256;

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
    format: ToolFormat,
    parser: Box<dyn ToolParser>,
    calls: ToolCallState,
}

impl ToolCallExtractor {
    pub(crate) fn new(config: &ToolParserConfig) -> Self {
        let format = config.format;
        Self {
            format,
            parser: format.new_parser(config.tools.clone()),
            calls: ToolCallState {
                tools: config.tools.clone(),
                argument_tags: format.argument_tags(),
                single_call: config.single_call,
                first_number: (format == ToolFormat::KimiK2).then_some(config.first_call_number),
                ..ToolCallState::default()
            },
        }
    }

    /// Whether the parser hit an error, after which its output is incomplete.
    pub(crate) fn has_failed(&self) -> bool {
        self.calls.failed
    }

    /// Whether a call has started and is not yet complete.
    pub(super) fn in_call(&self) -> bool {
        self.calls.arguments.is_some()
    }

    /// The fallbacks that were applied to the output.
    pub(super) fn fallbacks(&self) -> &[Fallback] {
        &self.calls.fallbacks
    }

    /// Applies `filter` to the remaining content, but not to arguments.
    pub(super) fn filter_content(&mut self, filter: StrayTagFilter) {
        self.calls.stray_tag = Some(filter);
    }

    /// Parses `text` into `delta`. Returns true if the parser failed, or if `single_call` is set and
    /// the first tool call is complete.
    pub(crate) fn push(&mut self, text: &str, delta: &mut ChoiceDelta) -> bool {
        for c in text.chars() {
            if self.is_done() {
                break;
            }

            let calls = &mut self.calls;
            match &mut calls.unexpected {
                Some(unexpected) => unexpected.push(c),
                None => self.parser.push(c, &mut ToolCallSink { calls, delta }),
            }
            if self.calls.unexpected.is_some() {
                self.recover(false, delta);
            }
        }
        self.is_done()
    }

    /// Flushes the parser and returns whether there were calls and none was malformed. A truncated
    /// call is left incomplete.
    pub(crate) fn finish(&mut self, truncated: bool, delta: &mut ChoiceDelta) -> bool {
        if self.calls.failed {
            return false;
        }
        self.calls.truncated = truncated;
        self.recover(true, delta);

        let is_done = self.is_done();
        let calls = &mut self.calls;
        let mut sink = ToolCallSink { calls, delta };
        if !is_done {
            self.parser.finish(&mut sink);
        }

        if let Some(text) = sink.calls.unexpected.take() {
            sink.abandon_call();
            sink.push_text(&text);
        } else if truncated {
            sink.flush_truncated_call();
        } else {
            sink.end_call();
        }
        sink.flush_text();

        self.calls.count > 0 && !self.fallbacks().contains(&Fallback::ToolCallMalformed)
    }

    fn is_done(&self) -> bool {
        self.calls.failed || (self.calls.single_call && self.calls.count > 0 && !self.in_call())
    }

    /// Ends a call that unexpected input interrupted, and parses that input again from outside the
    /// call. The call is valid only before a tag or the end of the output, because other
    /// text may be the rest of a string with an unescaped quote.
    fn recover(&mut self, is_last: bool, delta: &mut ChoiceDelta) {
        let Some(text) = self.calls.unexpected.take() else {
            return;
        };
        let rest = text.trim_start_matches(is_filler);
        let tags = self.format.tags();
        let is_tag = tags.iter().any(|tag| rest.starts_with(tag));
        let may_be_tag = tags.iter().any(|tag| tag.starts_with(rest));
        if may_be_tag && !is_tag && !is_last && text.len() < MAX_UNEXPECTED_BYTES {
            self.calls.unexpected = Some(text);
            return;
        }

        let arguments = self.calls.arguments.as_ref();
        let is_complete = arguments.is_some_and(|arguments| arguments.json.is_complete());
        // The arguments are still to come, so ending the call here would run it without them.
        let opens_arguments = arguments.is_some_and(|arguments| arguments.json.is_empty())
            && (self.format.tag_before_json()).is_some_and(|tag| rest.starts_with(tag));
        let is_end = is_last && rest.is_empty() && !self.calls.truncated;
        let calls = &mut self.calls;
        let mut sink = ToolCallSink { calls, delta };
        let remainder = if (is_complete && may_be_tag) || (is_tag && !opens_arguments) || is_end {
            sink.record(Fallback::ToolCallRepaired);
            sink.end_call();
            rest
        } else {
            sink.abandon_call();
            &text
        };

        self.parser = self.format.new_parser(self.calls.tools.clone());
        self.push(remainder, delta);
    }
}
