//! DeepSeek tool call parser.
//!
//! V3.1 emits `<｜tool▁call▁begin｜>NAME<｜tool▁sep｜>{…}<｜tool▁call▁end｜>`. V3 and R1 emit `function`
//! before the separator, and the name and code-fenced arguments after it.

use super::json::{JsonValueScanner, ValuePosition};
use super::parser::{ToolCallSink, ToolParser};
use crate::postprocess::tag_scanner::TagScanner;

const CALLS: &str = "<｜tool▁calls▁begin｜>";
const CALLS_END: &str = "<｜tool▁calls▁end｜>";
const CALL: &str = "<｜tool▁call▁begin｜>";
const CALL_END: &str = "<｜tool▁call▁end｜>";
const SEPARATOR: &str = "<｜tool▁sep｜>";
pub(super) const TAGS: &[&str] = &[CALLS, CALLS_END, CALL, CALL_END, SEPARATOR];

#[derive(Debug)]
pub(super) struct DeepSeekParser {
    open_tag: TagScanner,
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
    /// Skipping the optional Markdown code fence before or after the arguments.
    Fence,
    Arguments(JsonValueScanner),
}

impl Default for DeepSeekParser {
    fn default() -> Self {
        Self {
            open_tag: TagScanner::new(&[CALLS]),
            state: ParserState::Text,
            pending: String::new(),
        }
    }
}

impl ToolParser for DeepSeekParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        match &mut self.state {
            ParserState::Text => {
                let mut text = String::new();
                if self.open_tag.push(c, &mut text).is_some() {
                    self.state = ParserState::BetweenCalls;
                }
                return out.push_text(&text);
            }
            ParserState::Arguments(value) => {
                out.push_arguments(c.encode_utf8(&mut [0; 4]));
                if value.push(c) == ValuePosition::Last {
                    out.end_call();
                    self.state = ParserState::Fence;
                }
                return;
            }
            ParserState::BetweenCalls
            | ParserState::Header
            | ParserState::Name
            | ParserState::Fence => self.pending.push(c),
        }

        if let Some(next) = self.next_state(c, out) {
            self.state = next;
            self.pending.clear();
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        self.open_tag.finish(&mut text);
        if matches!(self.state, ParserState::Header | ParserState::Name) {
            text.push_str(CALL);
            text.push_str(&self.pending);
        }
        out.push_text(&text);
    }
}

impl DeepSeekParser {
    /// Returns the state to enter after `c`, or `None` to stay in the current one and keep
    /// buffering.
    fn next_state(&self, c: char, out: &mut ToolCallSink<'_>) -> Option<ParserState> {
        match &self.state {
            ParserState::BetweenCalls if self.pending.ends_with(CALL) => Some(ParserState::Header),
            ParserState::BetweenCalls if self.pending.ends_with(CALLS_END) => {
                Some(ParserState::Text)
            }
            ParserState::Header => {
                let name = self.pending.strip_suffix(SEPARATOR)?.trim();
                if name == "function" {
                    return Some(ParserState::Name);
                }

                out.begin_call(name);
                Some(ParserState::Fence)
            }
            ParserState::Name if c == '\n' => {
                out.begin_call(self.pending.trim());
                Some(ParserState::Fence)
            }
            ParserState::Fence if self.pending.ends_with(CALL_END) => {
                out.end_call();
                Some(ParserState::BetweenCalls)
            }
            ParserState::Fence if c == '{' && out.in_call() => {
                out.push_arguments("{");
                Some(ParserState::Arguments(JsonValueScanner::starting_with(c)))
            }
            _ => None,
        }
    }
}
