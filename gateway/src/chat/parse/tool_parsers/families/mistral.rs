//! Mistral tool call parser.
//!
//! `[TOOL_CALLS]` is followed by a JSON list (Mistral 7B v0.3, Nemo), or by a name and arguments
//! with optional tags: `[TOOL_CALLS]f[CALL_ID]a1b2c3d4e[ARGS]{…}` (Mistral Small 3, Magistral,
//! Devstral).

use crate::chat::parse::tag_scanner::TagScanner;
use crate::chat::parse::tool_parsers::json::{
    JsonCallParser, JsonValueScanner, ParseStatus, ValuePosition,
};
use crate::chat::parse::tool_parsers::parser::{ToolCallSink, ToolParser};

const CALLS: &str = "[TOOL_CALLS]";
const ID: &str = "[CALL_ID]";
const ARGS: &str = "[ARGS]";
pub(crate) const TAGS: &[&str] = &[CALLS, ID, ARGS];

#[derive(Debug)]
pub(crate) struct MistralParser {
    open_tag: TagScanner,
    state: ParserState,
}

#[derive(Debug)]
enum ParserState {
    Text,
    /// Input between `[TOOL_CALLS]` and the start of the JSON.
    Header(String),
    /// Between the objects of a list.
    List,
    Object(Box<JsonCallParser>),
    Arguments(JsonValueScanner),
    /// Holds the text up to the next call, which shows whether the arguments have really ended.
    AfterArguments(String),
}

impl Default for MistralParser {
    fn default() -> Self {
        Self {
            open_tag: TagScanner::new(&[CALLS]),
            state: ParserState::Text,
        }
    }
}

impl ToolParser for MistralParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        match &mut self.state {
            ParserState::Text => {
                let mut text = String::new();
                if self.open_tag.push(c, &mut text).is_some() {
                    self.state = ParserState::Header(String::new());
                }

                out.push_text(&text);
            }
            ParserState::Header(header) => {
                let header = std::mem::take(header);
                self.state = parse_header(header, c, out);
            }
            ParserState::List => match c {
                '{' => self.state = begin_object(),
                ',' => {}
                c if c.is_whitespace() => {}
                ']' => self.state = ParserState::Text,
                c => {
                    self.state = ParserState::Text;
                    self.push(c, out);
                }
            },
            ParserState::Object(object) => match object.push(c, out) {
                ParseStatus::Incomplete => {}
                ParseStatus::Complete => self.state = ParserState::List,
                ParseStatus::NotACall => self.flush_as_text(out),
            },
            ParserState::Arguments(value) => {
                out.push_arguments(c.encode_utf8(&mut [0; 4]));
                if value.push(c) == ValuePosition::Last {
                    self.state = ParserState::AfterArguments(String::new());
                }
            }
            ParserState::AfterArguments(text) => {
                text.push(c);
                if text.ends_with(CALLS) {
                    text.truncate(text.len() - CALLS.len());
                    self.flush_as_text(out);
                    self.state = ParserState::Header(String::new());
                }
            }
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        self.open_tag.finish(&mut text);
        out.push_text(&text);

        if let ParserState::Object(object) = &self.state {
            object.finish(out);
        }
        self.flush_as_text(out);
    }
}

impl MistralParser {
    /// Emits buffered input that is not a call as content.
    fn flush_as_text(&mut self, out: &mut ToolCallSink<'_>) {
        match std::mem::replace(&mut self.state, ParserState::Text) {
            ParserState::Header(header) => out.push_text(&(CALLS.to_owned() + &header)),
            ParserState::Object(object) => out.push_text(&object.into_raw()),
            ParserState::AfterArguments(text) => {
                out.end_call_before(&text);
                out.push_text(&text);
            }
            ParserState::Text | ParserState::List | ParserState::Arguments(_) => {}
        }
    }
}

fn begin_object() -> ParserState {
    ParserState::Object(Box::new(JsonCallParser::new(None)))
}

fn parse_header(mut header: String, c: char, out: &mut ToolCallSink<'_>) -> ParserState {
    let at_start = header.trim_start().is_empty();
    match c {
        '[' if at_start => return ParserState::List,
        '{' if at_start => return begin_object(),
        '{' | '"' => {
            // A quote shows that the opening brace is missing.
            let name = header.split('[').next().unwrap_or_default().trim();
            if c == '"' || out.begin_call(name).is_none() {
                out.push_text(&format!("{CALLS}{header}{c}"));
                return ParserState::Text;
            }
            out.push_arguments("{");
            return ParserState::Arguments(JsonValueScanner::starting_with(c));
        }
        c if at_start && c.is_whitespace() && !header.is_empty() => {}
        _ => header.push(c),
    }

    if let Some(before) = header.strip_suffix(CALLS) {
        out.push_text(&[CALLS, before].concat());
        header.clear();
    }
    ParserState::Header(header)
}
