//! GLM tool call parser:
//! `<tool_call>NAME<arg_key>KEY</arg_key><arg_value>VALUE</arg_value></tool_call>`, with optional
//! newlines.

use std::sync::{Arc, LazyLock};

use super::parser::{Tool, ToolCallSink, ToolParser};
use super::xml_arguments::XmlArgumentWriter;
use crate::postprocess::tag_scanner::TagScanner;

const OPEN: &str = "<tool_call>";
const CLOSE: &str = "</tool_call>";
const KEY: &str = "<arg_key>";
const KEY_END: &str = "</arg_key>";
const VALUE: &str = "<arg_value>";
const VALUE_END: &str = "</arg_value>";
pub(super) const TAGS: &[&str] = &[OPEN, CLOSE, KEY, KEY_END, VALUE, VALUE_END];

/// The opening tag followed by each character that can start a function name.
pub(super) static CALL_PREFIXES: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let initials = ('a'..='z').chain('A'..='Z').chain(['_']);
    initials.map(|c| &*format!("{OPEN}{c}").leak()).collect()
});

#[derive(Debug)]
pub(super) struct GlmParser {
    state: ParserState,
    scanner: TagScanner,
    /// The partial function name or key.
    pending: String,
    arguments: XmlArgumentWriter,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParserState {
    Text,
    Name,
    Key,
    AfterKey,
    Value,
    AfterValue,
}

impl ParserState {
    const fn scanner(self) -> TagScanner {
        TagScanner::new(match self {
            Self::Text => &[OPEN],
            Self::Name | Self::AfterValue => &[KEY, CLOSE],
            Self::Key => &[KEY_END],
            Self::AfterKey => &[VALUE],
            Self::Value => &[VALUE_END],
        })
    }
}

impl ToolParser for GlmParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        let found = self.scanner.push(c, &mut text);
        match self.state {
            ParserState::Text => out.push_text(&text),
            ParserState::Name | ParserState::Key => self.pending.push_str(&text),
            ParserState::Value => self.arguments.push_value(&text, out),
            ParserState::AfterKey | ParserState::AfterValue => {}
        }
        if let Some(tag_index) = found {
            self.state = self.next_state(tag_index, out);
            self.scanner = self.state.scanner();
            self.pending.clear();
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        match self.state {
            ParserState::Text => {
                self.scanner.finish(&mut text);
                out.push_text(&text);
            }
            ParserState::Name => out.push_text(&format!("{OPEN}{}", self.pending)),
            ParserState::Value => self.arguments.flush_truncated(out),
            ParserState::Key | ParserState::AfterKey | ParserState::AfterValue => {}
        }
    }
}

impl GlmParser {
    pub(super) fn new(tools: Arc<[Tool]>) -> Self {
        let state = ParserState::Text;
        Self {
            state,
            scanner: state.scanner(),
            pending: String::new(),
            arguments: XmlArgumentWriter::new(tools),
        }
    }

    fn next_state(&mut self, tag_index: usize, out: &mut ToolCallSink<'_>) -> ParserState {
        match self.state {
            ParserState::Text => return ParserState::Name,
            ParserState::Name => self.arguments.begin_call(self.pending.trim(), out),
            ParserState::Key => {
                self.arguments.begin_value(self.pending.trim(), out);
                return ParserState::AfterKey;
            }
            ParserState::AfterKey => return ParserState::Value,
            ParserState::Value => {
                self.arguments.end_value(out);
                return ParserState::AfterValue;
            }
            ParserState::AfterValue => {}
        }
        if tag_index == 0 {
            return ParserState::Key;
        }
        self.arguments.end_call(out);
        ParserState::Text
    }
}
