//! Parser for tool calls with one XML-style element per function and per parameter, such as
//! `<tool_call><function=NAME><parameter=KEY>VALUE</parameter></function></tool_call>`.
//!
//! Values are not escaped, so a parameter's closing tag ends its value only if another tag of the
//! format follows.

use super::parser::{ToolCallSink, ToolParser};
use super::xml_arguments::XmlArgumentWriter;
use crate::postprocess::tag_scanner::TagScanner;

/// A format's tags, ordered so that each parser state scans for a contiguous range.
type XmlTags = &'static [&'static str; 6];

const FUNCTION: usize = 0;
const BLOCK: usize = 1;
const BLOCK_END: usize = 2;
const FUNCTION_END: usize = 3;
const PARAMETER: usize = 4;
const PARAMETER_END: usize = 5;

pub(super) const QWEN: XmlTags = &[
    "<function=",
    "<tool_call>",
    "</tool_call>",
    "</function>",
    "<parameter=",
    "</parameter>",
];
pub(super) const MINIMAX: XmlTags = &[
    "<invoke name=",
    "<minimax:tool_call>",
    "</minimax:tool_call>",
    "</invoke>",
    "<parameter name=",
    "</parameter>",
];
pub(super) const MUSE: XmlTags = &[
    "<atem:invoke name=",
    "<atem:function_calls>",
    "</atem:function_calls>",
    "</atem:invoke>",
    "<atem:parameter name=",
    "</atem:parameter>",
];

#[derive(Debug)]
pub(super) struct XmlParser {
    tags: XmlTags,
    state: ParserState,
    scanner: TagScanner,
    /// A partial name, or a tag and whitespace that may turn out to be ordinary text.
    pending: String,
    arguments: XmlArgumentWriter,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParserState {
    Text,
    BlockStart,
    Name,
    AfterName,
    Key,
    Value,
    AfterValue,
    AfterFunction,
}

impl ToolParser for XmlParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        let found = self.scanner.push_for_tag(c, &mut text);
        self.on_text(&text, out);
        if let Some(tag) = found {
            self.on_tag(tag, out);
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        match self.state {
            ParserState::Text | ParserState::BlockStart => {
                self.scanner.finish(&mut self.pending);
                out.push_text(&self.pending);
            }
            ParserState::Name => out.push_text(&[self.tags[FUNCTION], &self.pending].concat()),
            ParserState::Value => self.arguments.flush_truncated(out),
            ParserState::AfterValue if out.calls.truncated => self.arguments.end_value(out),
            ParserState::AfterValue => self.on_tag(self.tags[FUNCTION_END], out),
            ParserState::AfterName | ParserState::Key | ParserState::AfterFunction => {}
        }
    }
}

impl XmlParser {
    pub(super) fn new(tags: XmlTags, arguments: XmlArgumentWriter) -> Self {
        Self {
            tags,
            state: ParserState::Text,
            scanner: TagScanner::new(&tags[..=BLOCK]),
            pending: String::new(),
            arguments,
        }
    }

    fn transition(&mut self, state: ParserState) {
        self.state = state;
        self.pending.clear();
        self.scanner.set_tags(match state {
            ParserState::Text => &self.tags[..=BLOCK],
            ParserState::BlockStart => &self.tags[..=FUNCTION],
            ParserState::AfterFunction => &self.tags[..=BLOCK_END],
            ParserState::Name | ParserState::Key => &[">"],
            ParserState::AfterName => &self.tags[BLOCK_END..=PARAMETER],
            ParserState::AfterValue => &self.tags[BLOCK_END..],
            ParserState::Value => &self.tags[PARAMETER_END..],
        });
    }

    fn on_text(&mut self, text: &str, out: &mut ToolCallSink<'_>) {
        match self.state {
            ParserState::Text => out.push_text(text),
            ParserState::AfterName => {}
            ParserState::Name | ParserState::Key => self.pending.push_str(text),
            ParserState::Value => self.arguments.push_value(text, out),
            _ if text.trim().is_empty() => self.pending.push_str(text),
            ParserState::AfterValue => {
                self.pending.push_str(text);
                self.arguments.push_value(&self.pending, out);
                self.transition(ParserState::Value);
            }
            ParserState::BlockStart | ParserState::AfterFunction => {
                self.pending.push_str(text);
                out.push_text(&self.pending);
                self.transition(ParserState::Text);
            }
        }
    }

    fn on_tag(&mut self, tag: &str, out: &mut ToolCallSink<'_>) {
        let name = self.pending.trim().trim_matches(['"', '\'']);
        let next = match self.tags.iter().position(|known| *known == tag) {
            Some(BLOCK) => ParserState::BlockStart,
            Some(FUNCTION) => ParserState::Name,
            Some(PARAMETER) => {
                self.arguments.end_value(out);
                ParserState::Key
            }
            Some(PARAMETER_END) => {
                self.arguments.push_value(&self.pending, out);
                ParserState::AfterValue
            }
            Some(FUNCTION_END) => {
                self.arguments.end_call(out);
                ParserState::AfterFunction
            }
            Some(BLOCK_END) => {
                self.arguments.end_call(out);
                ParserState::Text
            }
            _ if self.state == ParserState::Name => {
                self.arguments.begin_call(name, out);
                ParserState::AfterName
            }
            _ => {
                self.arguments.begin_value(name, out);
                ParserState::Value
            }
        };

        self.transition(next);
        if matches!(next, ParserState::BlockStart | ParserState::AfterValue) {
            self.pending.push_str(tag);
        }
    }
}
