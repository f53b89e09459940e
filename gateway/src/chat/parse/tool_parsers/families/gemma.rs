//! Gemma 4 tool call parser: `<|tool_call>call:NAME{KEY:VALUE,…}<tool_call|>`. Strings are enclosed
//! in `<|"|>` and are not escaped.

use std::sync::Arc;

use crate::chat::parse::tag_scanner::TagScanner;
use crate::chat::parse::tool_parsers::literal::LiteralTranscoder;
use crate::chat::parse::tool_parsers::parser::{Tool, ToolCallSink, ToolParser, is_name_char};
use crate::metrics::fallback::Fallback;

const OPEN: &str = "<|tool_call>call:";
const CLOSE: &str = "<tool_call|>";
const QUOTE: &str = "<|\"|>";
pub(crate) const TAGS: &[&str] = &[OPEN, CLOSE, QUOTE];

#[derive(Debug)]
pub(crate) struct GemmaParser {
    tools: Arc<[Tool]>,
    state: ParserState,
    scanner: TagScanner,
    name: String,
    arguments: LiteralTranscoder,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParserState {
    Text,
    Name,
    Arguments,
    String,
}

impl ToolParser for GemmaParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        let tag = self.scanner.push_for_tag(c, &mut text);
        let mut json = String::new();

        match (self.state, tag) {
            (ParserState::Text, Some(OPEN)) => self.transition(ParserState::Name),
            (ParserState::Text, Some(tag)) => out.push_closing_tag(tag),
            (ParserState::Text, None) => out.push_text(&text),
            (ParserState::Name, _) => self.push_name(c, out),
            (ParserState::Arguments, Some(QUOTE)) => {
                self.arguments.begin_string(&mut json);
                self.transition(ParserState::String);
            }
            (ParserState::Arguments, Some(_)) => {
                out.record(Fallback::ToolCallRepaired);
                self.arguments.push('}', &mut json);
                self.transition(ParserState::Text);
            }
            (ParserState::Arguments, None) => {
                if text.chars().any(|c| self.arguments.push(c, &mut json)) {
                    self.transition(ParserState::Text);
                }
            }
            (ParserState::String, None) => self.arguments.push_string(&text, &mut json),
            (ParserState::String, Some(_)) => {
                self.arguments.end_string(&mut json);
                self.transition(ParserState::Arguments);
            }
        }

        out.push_arguments(&json);
        if self.state == ParserState::Text {
            out.end_call();
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        match self.state {
            ParserState::Text => self.scanner.finish(&mut text),
            ParserState::Name => text.extend([OPEN, &self.name]),
            ParserState::Arguments | ParserState::String => {}
        }
        out.push_text(&text);
    }
}

impl GemmaParser {
    pub(crate) fn new(tools: Arc<[Tool]>) -> Self {
        Self {
            tools,
            state: ParserState::Text,
            scanner: TagScanner::new(&[OPEN, CLOSE]),
            name: String::new(),
            arguments: LiteralTranscoder::default(),
        }
    }

    fn transition(&mut self, state: ParserState) {
        self.state = state;
        self.scanner.set_tags(match state {
            ParserState::Text => &[OPEN, CLOSE],
            ParserState::Name => &[],
            ParserState::Arguments => &[QUOTE, CLOSE],
            ParserState::String => &[QUOTE],
        });
    }

    fn push_name(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        if is_name_char(c) || c == ' ' {
            return self.name.push(c);
        }
        let name = std::mem::take(&mut self.name);
        if c == '{'
            && let Some(declared) = out.begin_call(name.trim())
        {
            self.arguments = LiteralTranscoder::new(self.tools.clone(), &declared);
            self.transition(ParserState::Arguments);
        } else {
            out.push_text(&[OPEN, &name].concat());
            self.transition(ParserState::Text);
        }
        self.push(c, out);
    }
}
