//! Qwen3 Coder tool call parser:
//! `<tool_call><function=NAME><parameter=KEY>VALUE</parameter></function></tool_call>`, one tag per
//! line.

use std::sync::Arc;

use super::parser::{Tool, ToolCallSink, ToolParser};
use super::xml_arguments::XmlArgumentWriter;
use crate::postprocess::tag_scanner::TagScanner;

const OPEN: &str = "<tool_call>";
const CLOSE: &str = "</tool_call>";
const FUNCTION: &str = "<function=";
const FUNCTION_END: &str = "</function>";
const PARAMETER: &str = "<parameter=";
const PARAMETER_END: &str = "</parameter>";
pub(super) const TAGS: &[&str] = &[
    OPEN,
    CLOSE,
    FUNCTION,
    FUNCTION_END,
    PARAMETER,
    PARAMETER_END,
];

#[derive(Debug)]
pub(super) struct QwenCoderParser {
    state: ParserState,
    scanner: TagScanner,
    /// A partial name, or whitespace between tags.
    pending: String,
    arguments: XmlArgumentWriter,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParserState {
    Text,
    AfterOpenTag,
    Name,
    BetweenParameters,
    Key,
    Value,
    AfterFunction,
}

impl ParserState {
    const fn scanner(self) -> TagScanner {
        TagScanner::new(match self {
            Self::Text => &[OPEN, FUNCTION],
            Self::AfterOpenTag => &[FUNCTION],
            Self::Name | Self::Key => &[">"],
            Self::BetweenParameters => &[PARAMETER, FUNCTION_END],
            Self::Value => &[PARAMETER_END],
            Self::AfterFunction => &[CLOSE],
        })
    }
}

impl ToolParser for QwenCoderParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        let found = self.scanner.push(c, &mut text);
        self.on_text(&text, out);
        if let Some(tag) = found {
            self.on_tag(tag, out);
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        // Inside a call, a partial tag is treated as a truncated closing tag and dropped.
        if self.state == ParserState::Text {
            self.scanner.finish(&mut text);
        }
        match self.state {
            ParserState::Text => out.push_text(&text),
            ParserState::AfterOpenTag => out.push_text(&format!("{OPEN}{}", self.pending)),
            ParserState::Name => out.push_text(&format!("{FUNCTION}{}", self.pending)),
            ParserState::Value => self.arguments.flush_truncated(out),
            ParserState::BetweenParameters | ParserState::Key | ParserState::AfterFunction => {}
        }
    }
}

impl QwenCoderParser {
    pub(super) fn new(tools: Arc<[Tool]>) -> Self {
        let state = ParserState::Text;
        Self {
            state,
            scanner: state.scanner(),
            pending: String::new(),
            arguments: XmlArgumentWriter::new(tools),
        }
    }

    fn transition(&mut self, state: ParserState) {
        self.state = state;
        self.scanner = state.scanner();
        self.pending.clear();
    }

    fn on_text(&mut self, text: &str, out: &mut ToolCallSink<'_>) {
        match self.state {
            ParserState::Text => out.push_text(text),
            ParserState::BetweenParameters => {}
            ParserState::Name | ParserState::Key => self.pending.push_str(text),
            ParserState::Value => self.arguments.push_value(text, out),
            ParserState::AfterOpenTag | ParserState::AfterFunction => {
                self.pending.push_str(text);
                if !self.pending.trim().is_empty() {
                    // Not a call: emit the input, including an unmatched opening tag, as content.
                    self.scanner.finish(&mut self.pending);
                    if self.state == ParserState::AfterOpenTag {
                        self.pending.insert_str(0, OPEN);
                    }
                    out.push_text(&self.pending);
                    self.transition(ParserState::Text);
                }
            }
        }
    }

    /// Advances the state after a complete tag. `tag` indexes the current state's list in
    /// `ParserState::scanner`.
    fn on_tag(&mut self, tag: usize, out: &mut ToolCallSink<'_>) {
        let next = match (self.state, tag) {
            (ParserState::Text, 0) => ParserState::AfterOpenTag,
            (ParserState::Text | ParserState::AfterOpenTag, _) => ParserState::Name,
            (ParserState::Name, _) => {
                self.arguments.begin_call(self.pending.trim(), out);
                ParserState::BetweenParameters
            }
            (ParserState::BetweenParameters, 0) => ParserState::Key,
            (ParserState::BetweenParameters, _) => {
                self.arguments.end_call(out);
                ParserState::AfterFunction
            }
            (ParserState::Key, _) => {
                self.arguments.begin_value(self.pending.trim(), out);
                ParserState::Value
            }
            (ParserState::Value, _) => {
                self.arguments.end_value(out);
                ParserState::BetweenParameters
            }
            (ParserState::AfterFunction, _) => ParserState::Text,
        };
        self.transition(next);
    }
}
