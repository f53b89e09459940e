//! DeepSeek tool call parser.
//!
//! V3.1 emits `<｜tool▁call▁begin｜>NAME<｜tool▁sep｜>{…}<｜tool▁call▁end｜>`. V3 and R1 emit `function`
//! before the separator, and the name and code-fenced arguments after it.

use crate::chat::parse::tag_scanner::TagScanner;
use crate::chat::parse::tool_parsers::json::{JsonValueScanner, ValuePosition};
use crate::chat::parse::tool_parsers::parser::{ToolCallSink, ToolParser, is_filler};

const CALLS: &str = "<｜tool▁calls▁begin｜>";
const CALLS_END: &str = "<｜tool▁calls▁end｜>";
const CALL: &str = "<｜tool▁call▁begin｜>";
const CALL_END: &str = "<｜tool▁call▁end｜>";
const SEPARATOR: &str = "<｜tool▁sep｜>";
pub(crate) const TAGS: &[&str] = &[CALLS, CALLS_END, CALL, CALL_END, SEPARATOR];

#[derive(Debug)]
pub(crate) struct DeepSeekParser {
    scanner: TagScanner,
    state: ParserState,
    /// Input since the last state transition.
    pending: String,
}

#[derive(Debug)]
enum ParserState {
    Text,
    BetweenCalls,
    Header,
    Name,
    /// Skipping the optional Markdown code fence before the arguments.
    Fence,
    Arguments(JsonValueScanner),
}

impl Default for DeepSeekParser {
    fn default() -> Self {
        Self {
            scanner: TagScanner::new(TAGS),
            state: ParserState::Text,
            pending: String::new(),
        }
    }
}

impl ToolParser for DeepSeekParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        if let ParserState::Arguments(value) = &mut self.state {
            out.push_arguments(c.encode_utf8(&mut [0; 4]));
            if value.push(c) == ValuePosition::Last {
                self.state = ParserState::BetweenCalls;
            }
            return;
        }

        match self.scanner.push_for_tag(c, &mut self.pending) {
            Some(tag) => self.on_tag(tag, out),
            None => self.on_char(c, out),
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        self.scanner.finish(&mut self.pending);
        if matches!(self.state, ParserState::Fence) && !out.calls.truncated {
            out.abandon_call();
        } else if matches!(self.state, ParserState::BetweenCalls) {
            out.end_call_before(&self.pending);
        }
        self.flush_as_text(out);
    }
}

impl DeepSeekParser {
    fn on_char(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        match (&self.state, c) {
            (ParserState::Text, _) => self.flush_as_text(out),
            (ParserState::Name, '\n') => self.begin_call("", out),
            (ParserState::Fence, '{') => {
                self.pending.clear();
                out.push_arguments("{");
                self.state = ParserState::Arguments(JsonValueScanner::starting_with(c));
            }
            // The opening brace is missing.
            (ParserState::Fence, '"') => out.push_unexpected(&self.pending),
            _ => {}
        }
    }

    fn on_tag(&mut self, tag: &str, out: &mut ToolCallSink<'_>) {
        match (&self.state, tag) {
            (ParserState::Text, CALL_END | CALLS_END) => out.push_closing_tag(tag),
            (ParserState::Header | ParserState::BetweenCalls, SEPARATOR) => {
                if self.pending.trim() == "function" {
                    self.pending.clear();
                    self.state = ParserState::Name;
                } else {
                    self.begin_call(tag, out);
                }
            }
            (_, SEPARATOR) => self.pending.push_str(tag),
            _ => {
                out.end_call_before(&self.pending);
                self.flush_as_text(out);
                self.state = match tag {
                    CALL => ParserState::Header,
                    CALLS_END => ParserState::Text,
                    _ => ParserState::BetweenCalls,
                };
            }
        }
    }

    /// Starts a call of the pending name, which `delimiter` ended.
    fn begin_call(&mut self, delimiter: &str, out: &mut ToolCallSink<'_>) {
        let name = std::mem::take(&mut self.pending);
        self.state = if out.begin_call(name.trim()).is_some() {
            ParserState::Fence
        } else {
            out.push_text(&[CALL, &name, delimiter].concat());
            ParserState::Text
        };
    }

    fn flush_as_text(&mut self, out: &mut ToolCallSink<'_>) {
        let text = std::mem::take(&mut self.pending);
        match self.state {
            ParserState::Header | ParserState::Name => out.push_text(&[CALL, &text].concat()),
            ParserState::Text => out.push_text(&text),
            _ if matches!(text.trim_matches(is_filler), "" | "json") => {}
            _ => out.push_text(&text),
        }
    }
}
