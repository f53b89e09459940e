//! Parser for the tool calls of MiniMax M3, in which each argument is an element named by its key:
//! `<tool_call><invoke name="NAME"><KEY>VALUE</KEY></invoke></tool_call>`.
//!
//! A reserved token precedes every tag, so a tag is never part of a value, and one that is out of
//! place makes the call malformed. Strings are streamed here. Any other value may consist of nested
//! elements, which `dynamo-parsers-v2` converts by the tool's schema once the value is complete.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use dynamo_parsers_v2::{UnifiedParser, UnifiedParserEvent, UnifiedParserExt};
use serde_json::value::RawValue;

use super::dynamo::{create_parser, isolate};
use crate::chat::parse::tag_scanner::TagScanner;
use crate::chat::parse::tool_parsers::escape::{escaped, quoted};
use crate::chat::parse::tool_parsers::parser::{MAX_NAME_BYTES, Tool, ToolCallSink, ToolParser};
use crate::chat::parse::tool_parsers::schema::JsonTypes;
use crate::metrics::fallback::Fallback;

/// The token before each tag.
pub(crate) const NAMESPACE: &str = "]<]minimax[>[";
pub(crate) const TAGS: &[&str] = &["]<]minimax[>[<tool_call>", "]<]minimax[>[</tool_call>"];

/// The crate recurses over nested elements without a limit, and a stack overflow aborts the process.
const MAX_DEPTH: usize = 128;

#[derive(derive_more::Debug)]
pub(crate) struct MinimaxM3Parser {
    tools: Arc<[Tool]>,
    state: ParserState,
    scanner: TagScanner,
    /// The text after the namespace token, until its `>`.
    tag: Option<String>,
    /// Input that is not yet written, including its tags.
    pending: String,
    /// The tool of the current call.
    name: String,
    /// The keys of the current call so far.
    keys: HashSet<String>,
    /// Created for the first value that needs it, because it copies the schemas.
    #[debug(skip)]
    converter: Option<Box<dyn UnifiedParser>>,
}

#[derive(Debug, PartialEq, Eq)]
enum ParserState {
    Text,
    BeforeCall,
    AfterCall,
    BetweenValues,
    /// In a string, with its key.
    String(String),
    /// In any other value, with the names of the open elements from its key on.
    Elements(Vec<String>),
}

impl ToolParser for MinimaxM3Parser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        if let Some(tag) = &mut self.tag {
            tag.push(c);
            if c == '>' || tag.len() > MAX_NAME_BYTES {
                let tag = self.tag.take().unwrap_or_default();
                self.on_tag(&tag, out);
            }
            return;
        }

        let mut text = String::new();
        let found = self.scanner.push(c, &mut text);
        self.on_text(&text, out);
        self.tag = found.map(|_| String::new());
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        let mut rest = String::new();
        self.scanner.finish(&mut rest);
        rest.extend(self.tag.take().map(|tag| format!("{NAMESPACE}{tag}")));

        match self.state {
            ParserState::AfterCall => {}
            _ if out.calls.truncated && out.in_call() => {}
            _ => {
                self.pending.push_str(&rest);
                self.flush_as_text(out);
            }
        }
    }
}

impl MinimaxM3Parser {
    pub(crate) fn new(tools: Arc<[Tool]>) -> Self {
        Self {
            tools,
            state: ParserState::Text,
            scanner: TagScanner::new(&[NAMESPACE]),
            tag: None,
            pending: String::new(),
            name: String::new(),
            keys: HashSet::new(),
            converter: None,
        }
    }

    fn on_text(&mut self, text: &str, out: &mut ToolCallSink<'_>) {
        match self.state {
            ParserState::Text => out.push_text(text),
            ParserState::String(_) => out.push_arguments(&escaped(text)),
            ParserState::Elements(_) => self.pending.push_str(text),
            ParserState::BeforeCall | ParserState::AfterCall | ParserState::BetweenValues => {
                self.pending.push_str(text);
                if !text.trim().is_empty() {
                    self.flush_as_text(out);
                }
            }
        }
    }

    fn on_tag(&mut self, tag: &str, out: &mut ToolCallSink<'_>) {
        if tag == "<tool_call>" && !out.in_call() {
            self.flush_as_text(out);
        }
        self.pending.extend([NAMESPACE, tag]);

        let name = tag.strip_prefix('<').and_then(|tag| tag.strip_suffix('>'));
        let name = name.filter(|name| !name.is_empty() && !name.contains('<'));
        match name.and_then(|name| self.next_state(name, out)) {
            Some(state @ (ParserState::BeforeCall | ParserState::Elements(_))) => {
                self.state = state
            }
            Some(state) => {
                self.state = state;
                self.pending.clear();
            }
            None => self.flush_as_text(out),
        }
    }

    /// Returns the state after the tag `<name>`, or `None` if the tag is out of place.
    fn next_state(&mut self, name: &str, out: &mut ToolCallSink<'_>) -> Option<ParserState> {
        let state = std::mem::replace(&mut self.state, ParserState::Text);
        match (state, name.strip_prefix('/')) {
            (ParserState::Text, None) => (name == "tool_call").then_some(ParserState::BeforeCall),
            (ParserState::BeforeCall | ParserState::AfterCall, None) => {
                let tool = name.strip_prefix("invoke name=")?;
                self.name = out.begin_call(tool.trim().trim_matches(['"', '\'']))?;
                self.keys.clear();
                out.push_arguments("{");
                Some(ParserState::BetweenValues)
            }
            (ParserState::AfterCall, Some("tool_call")) => Some(ParserState::Text),
            (ParserState::BetweenValues, None) => self.begin_value(name, out),
            (ParserState::BetweenValues, Some("invoke")) => {
                out.push_arguments("}");
                out.end_call();
                Some(ParserState::AfterCall)
            }
            (ParserState::BetweenValues, Some("tool_call")) => {
                out.record(Fallback::ToolCallRepaired);
                out.push_arguments("}");
                out.end_call();
                Some(ParserState::Text)
            }
            (ParserState::String(key), Some(closed)) if closed == key => {
                out.push_arguments("\"");
                Some(ParserState::BetweenValues)
            }
            (ParserState::Elements(mut open), None) => {
                open.push(name.to_owned());
                out.calls.failed |= open.len() > MAX_DEPTH;
                Some(ParserState::Elements(open))
            }
            (ParserState::Elements(mut open), Some(closed)) => {
                open.pop().filter(|name| name == closed)?;
                if !open.is_empty() {
                    return Some(ParserState::Elements(open));
                }
                out.push_arguments(self.convert_value(closed)?.get());
                Some(ParserState::BetweenValues)
            }
            _ => None,
        }
    }

    fn begin_value(&mut self, key: &str, out: &mut ToolCallSink<'_>) -> Option<ParserState> {
        let separator = if self.keys.is_empty() { "" } else { "," };
        if key.starts_with("invoke name=") || !self.keys.insert(key.to_owned()) {
            return None;
        }

        out.push_arguments(&format!("{separator}{}:", quoted(key)));
        if JsonTypes::of_argument(&self.tools, &self.name, key) != JsonTypes::STRING {
            return Some(ParserState::Elements(vec![key.to_owned()]));
        }
        out.push_arguments("\"");
        Some(ParserState::String(key.to_owned()))
    }

    /// Converts the pending element by giving it to the crate as a call with one argument.
    fn convert_value(&mut self, key: &str) -> Option<Box<RawValue>> {
        let call = format!(
            "{}{NAMESPACE}<invoke name=\"{}\">{}{NAMESPACE}</invoke>{}",
            TAGS[0], self.name, self.pending, TAGS[1]
        );
        // A converter that fails is dropped, because it may be left inside the call.
        let converter = self.converter.take();
        let mut converter = converter.or_else(|| create_parser("minimax_m3", &self.tools))?;

        let mut json = String::new();
        for event in isolate(|| converter.push(&call))? {
            if let UnifiedParserEvent::ToolCall(delta) = event {
                json.push_str(&delta.arguments);
            }
        }
        let mut arguments: HashMap<String, Box<RawValue>> = serde_json::from_str(&json).ok()?;
        self.converter = Some(converter);
        arguments.remove(key)
    }

    /// Emits the pending input as content. An open call is malformed.
    fn flush_as_text(&mut self, out: &mut ToolCallSink<'_>) {
        out.abandon_call();
        out.push_text(&self.pending);
        self.pending.clear();
        self.state = ParserState::Text;
    }
}
