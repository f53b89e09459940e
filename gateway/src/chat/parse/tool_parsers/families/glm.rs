//! GLM tool call parser:
//! `<tool_call>NAME<arg_key>KEY</arg_key><arg_value>VALUE</arg_value></tool_call>`, with optional
//! newlines.
//!
//! Values are not escaped, so the input after a closing tag is held back until the next tag shows
//! whether the value ended there.

use std::sync::{Arc, LazyLock};

use crate::chat::parse::tag_scanner::TagScanner;
use crate::chat::parse::tool_parsers::parser::{
    MAX_NAME_BYTES, Tool, ToolCallSink, ToolParser, is_name_char,
};
use crate::chat::parse::tool_parsers::xml_arguments::{XmlArgumentWriter, is_mention};
use crate::metrics::fallback::Fallback;

const OPEN: &str = "<tool_call>";
const CLOSE: &str = "</tool_call>";
const KEY: &str = "<arg_key>";
const KEY_END: &str = "</arg_key>";
const VALUE: &str = "<arg_value>";
const VALUE_END: &str = "</arg_value>";
pub(crate) const TAGS: &[&str] = &[OPEN, CLOSE, KEY, KEY_END, VALUE, VALUE_END];

/// The opening tag followed by each character that can start a function name.
pub(crate) static CALL_PREFIXES: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let initials = ('a'..='z').chain('A'..='Z').chain(['_']);
    initials.map(|c| &*format!("{OPEN}{c}").leak()).collect()
});

#[derive(Debug)]
pub(crate) struct GlmParser {
    state: ParserState,
    scanner: TagScanner,
    /// Input since the tag that started the state.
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
    /// After the call's closing tag inside a value.
    UnclosedValue,
}

impl ToolParser for GlmParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        let found = self.scanner.push_for_tag(c, &mut text);
        match self.state {
            ParserState::Text => out.push_text(&text),
            ParserState::Value => self.arguments.push_value(&text, out),
            _ => self.pending.push_str(&text),
        }

        if let Some(tag) = found {
            self.on_tag(tag, out);
        } else if self.state == ParserState::Name && !is_name(&self.pending) {
            self.flush_as_text(out);
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        let truncated = out.calls.truncated;
        match self.state {
            ParserState::Value | ParserState::UnclosedValue if truncated => {
                self.arguments.push_value(&self.pending, out);
                self.arguments.flush_truncated(out);
            }
            ParserState::AfterValue if truncated => self.arguments.end_value(out),
            ParserState::Key | ParserState::AfterKey if truncated => {}
            ParserState::AfterValue | ParserState::UnclosedValue => self.end_unclosed_call(out),
            _ => {
                self.scanner.finish(&mut self.pending);
                self.flush_as_text(out);
            }
        }
    }
}

impl GlmParser {
    pub(crate) fn new(tools: Arc<[Tool]>) -> Self {
        Self {
            state: ParserState::Text,
            scanner: TagScanner::new(&[OPEN]),
            pending: String::new(),
            arguments: XmlArgumentWriter::new(tools),
        }
    }

    fn transition(&mut self, state: ParserState) {
        self.state = state;
        self.pending.clear();
        self.scanner.set_tags(match state {
            ParserState::Text => &[OPEN],
            _ => TAGS,
        });
    }

    fn on_tag(&mut self, tag: &str, out: &mut ToolCallSink<'_>) {
        use ParserState::{AfterKey, AfterValue, Key, Name, Text, UnclosedValue, Value};
        match (self.state, tag) {
            (Text, _) => self.transition(Name),
            (Name, KEY | CLOSE) => self.begin_call(tag, out),
            // One of the key's tags may be missing.
            (Key, KEY_END | VALUE) | (AfterValue, KEY_END) if self.is_key() => {
                if (self.state, tag) != (Key, KEY_END) {
                    out.record(Fallback::ToolCallRepaired);
                }
                self.arguments.end_value(out);
                self.arguments.begin_value(self.pending.trim(), out);
                self.transition(if tag == VALUE { Value } else { AfterKey });
            }
            (AfterKey, VALUE) if self.pending.trim().is_empty() => self.transition(Value),
            (AfterKey, VALUE_END) if !self.pending.contains(['<', '>']) => {
                out.record(Fallback::ToolCallRepaired);
                let value = self.pending.strip_prefix('\n').unwrap_or(&self.pending);
                self.arguments.push_value(value, out);
                self.transition(AfterValue);
            }
            (Value, VALUE_END) => self.transition(AfterValue),
            (Value, KEY) if !is_mention(self.arguments.last_char()) => {
                self.arguments.end_unclosed_value(VALUE_END, out);
                self.transition(Key);
            }
            (Value, CLOSE) => {
                self.transition(UnclosedValue);
                self.pending.push_str(tag);
            }
            (Value, VALUE) if self.arguments.restart_value(out) => {}
            (Value, _) => self.arguments.push_value(tag, out),
            (AfterValue, VALUE_END)
                if self.pending.trim().is_empty() && self.arguments.expects_closing_tag() =>
            {
                out.record(Fallback::ToolCallRepaired);
            }
            (AfterValue | UnclosedValue, VALUE_END) => {
                if self.state == AfterValue {
                    self.arguments.push_value(VALUE_END, out);
                }
                self.arguments.push_value(&self.pending, out);
                self.transition(AfterValue);
            }
            (AfterValue, KEY | CLOSE | OPEN) if self.pending.trim().is_empty() => {
                self.arguments.end_value(out);
                self.between_values(tag, out);
            }
            (AfterValue | UnclosedValue, OPEN) if self.pending.trim_end().ends_with(CLOSE) => {
                self.end_unclosed_call(out);
                self.transition(Name);
            }
            (AfterValue | UnclosedValue, CLOSE | OPEN) | (UnclosedValue, KEY_END) => {
                self.pending.push_str(tag);
            }
            _ => {
                self.pending.extend((tag != OPEN).then_some(tag));
                self.flush_as_text(out);
                if tag == OPEN {
                    self.transition(Name);
                }
            }
        }
    }

    /// Starts a call of the pending name, which `tag` ended.
    fn begin_call(&mut self, tag: &str, out: &mut ToolCallSink<'_>) {
        self.arguments.select_tool(self.pending.trim());
        if self.arguments.begin_call(out) {
            self.between_values(tag, out);
        } else {
            self.pending.push_str(tag);
            self.flush_as_text(out);
        }
    }

    /// Handles a tag at a point where no value is open.
    fn between_values(&mut self, tag: &str, out: &mut ToolCallSink<'_>) {
        if tag != KEY {
            self.arguments.end_call(out);
        }
        self.transition(match tag {
            KEY => ParserState::Key,
            OPEN => ParserState::Name,
            _ => ParserState::Text,
        });
    }

    /// Ends the call at the last closing tag, because no later tag closed the value.
    fn end_unclosed_call(&mut self, out: &mut ToolCallSink<'_>) {
        let is_unclosed = self.state == ParserState::UnclosedValue;
        let end = self.pending.rfind(CLOSE).filter(|_| is_unclosed);
        let (value, rest) = self.pending.split_at(end.unwrap_or(0));

        let text = rest.replace(CLOSE, "");
        let previous = value.chars().next_back().or(self.arguments.last_char());
        if is_mention(previous) && !text.trim().is_empty() {
            return self.flush_as_text(out);
        }

        out.record(Fallback::ToolCallRepaired);
        if is_unclosed {
            self.arguments.push_value(value, out);
            self.arguments.end_unclosed_value(VALUE_END, out);
        }
        self.arguments.end_call(out);
        out.push_text(&text);
        self.transition(ParserState::Text);
    }

    /// Emits the pending input as content. An open call is malformed.
    fn flush_as_text(&mut self, out: &mut ToolCallSink<'_>) {
        self.arguments.abandon_call(out);
        if self.state == ParserState::Name {
            out.push_text(OPEN);
        }
        out.push_text(&self.pending);
        self.transition(ParserState::Text);
    }

    fn is_key(&self) -> bool {
        let key = self.pending.trim();
        !key.is_empty() && !key.contains(['<', '>', '\n'])
    }
}

/// Whether `text` can be the start of a function name, apart from surrounding whitespace.
fn is_name(text: &str) -> bool {
    text.len() <= MAX_NAME_BYTES && text.trim().chars().all(is_name_char)
}
