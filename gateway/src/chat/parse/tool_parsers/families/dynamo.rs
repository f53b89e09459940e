//! Adapter for the parsers of the `dynamo-parsers-v2` crate, which parses Kimi's tool calls.
//!
//! The crate's parser is created at the tag that opens the calls, so ordinary content never reaches
//! it.
//!
//! The other formats have their own parsers, because version 0.11.10 lacks them or does worse. In
//! the table, one tag or delimiter of a call with two arguments is removed or repeated, and the
//! crate is set to reject malformed calls where it can be. A wrong call is reported as complete,
//! with an argument lost or changed.
//!
//! | Format | Wrong calls | Streams a long string | Also |
//! |---|---|---|---|
//! | Hermes | 0 of 28 | yes | Completes `"print("}")"` as `"print("`, and takes no list of calls |
//! | Qwen 3 Coder | 6 of 16 | yes | Ends a value at a `</parameter>` in its text |
//! | GLM 4.7 | 7 of 20 | yes | |
//! | Gemma 4 | 3 of 18 | no | |
//! | Mistral | 0 of 17 | no | |
//! | DeepSeek V4, V4.1 | 6 and 3 of 16 | no | |
//! | MiniMax M2, M3 | 5 of 16 each | no | |
//! | Muse | 5 of 16 | no | Ignores the schema's types |
//!
//! The crate's Harmony parser is left out, because it downloads a vocabulary at run time. Its
//! reasoning parsers exist only as part of its tool call parsers, so they cannot be paired with
//! these.

use std::panic::{AssertUnwindSafe, catch_unwind};

use dynamo_parsers_v2::{
    UnifiedParser, UnifiedParserEvent, UnifiedParserExt, UnifiedParserInit,
    UnifiedParserStartingState, create_unified_parser_for_family,
};
use tracing::dispatcher::{Dispatch, with_default};

use crate::chat::parse::tag_scanner::TagScanner;
use crate::chat::parse::tool_parsers::parser::{Tool, ToolCallSink, ToolParser};
use crate::metrics::fallback::Fallback;

/// A model family in the crate's registry.
#[derive(Debug)]
pub(crate) struct DynamoFamily {
    name: &'static str,
    /// The tags that open and close the calls, then any other special tokens.
    pub(crate) tags: &'static [&'static str],
    /// The start of the tag that opens one call.
    call_tag: &'static str,
    /// The crate may report a call only after the next one has started.
    reports_late: bool,
    /// For [`ValueCloser`]. Empty if values have no fixed tags.
    value_tags: &'static [&'static str],
}

pub(crate) const KIMI_K2: DynamoFamily = DynamoFamily {
    name: "kimi_k2",
    tags: &[
        "<|tool_calls_section_begin|>",
        "<|tool_calls_section_end|>",
        "<|tool_call_begin|>",
        "<|tool_call_argument_begin|>",
        "<|tool_call_end|>",
    ],
    call_tag: "<|tool_call_begin|>",
    reports_late: false,
    value_tags: &[],
};
pub(crate) const KIMI_K3: DynamoFamily = DynamoFamily {
    name: "kimi_k3",
    tags: &["<|open|>tools<|sep|>", "<|close|>tools<|sep|>"],
    call_tag: "<|open|>call",
    reports_late: true,
    value_tags: &[
        "<|open|>argument ",
        "<|close|>argument<|sep|>",
        "<|close|>call<|sep|>",
    ],
};

#[derive(derive_more::Debug)]
pub(crate) struct DynamoParser {
    family: &'static DynamoFamily,
    scanner: TagScanner,
    #[debug(skip)]
    parser: Option<Box<dyn UnifiedParser>>,
    /// The input since the opening tag or the last call, kept because the crate discards what it
    /// cannot parse.
    unparsed: String,
    /// The crate's index of the latest call.
    call_index: Option<usize>,
    values: ValueCloser,
}

impl ToolParser for DynamoParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        let found = self.scanner.push(c, &mut text);

        if self.parser.is_none() {
            out.push_text(&std::mem::take(&mut text));
            if found.is_none() {
                return;
            }
            // Both formats state the type of each value, so the crate needs no schemas.
            self.parser = create_parser(self.family.name, &[]);
            self.scanner.set_tags(&self.family.tags[..2]);
            self.unparsed.push_str(self.family.tags[0]);
        } else if !out.in_call() {
            self.unparsed.push(c);
        }

        text.extend(found.map(|index| self.family.tags[index]));
        let text = self.values.push(&text, out);
        if let Some(value) = self.values.unopened_value.take() {
            // The crate would complete the call without this argument.
            if out.in_call() {
                out.push_text(&value);
            }
            self.emit(None, out);
        } else if !text.is_empty() {
            let events = self
                .parser
                .as_mut()
                .and_then(|parser| isolate(|| parser.push(&text)));
            self.emit(events, out);
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        let Some(parser) = &mut self.parser else {
            self.scanner.finish(&mut self.unparsed);
            return out.push_text(&self.unparsed);
        };
        // The crate could complete a truncated call, which would hide the truncation.
        if !out.calls.truncated {
            let mut rest = self.values.finish();
            self.scanner.finish(&mut rest);
            let events = isolate(|| parser.push(&rest))
                .zip(isolate(|| parser.finish()))
                .map(|(mut events, output)| {
                    events.extend(output.events);
                    events
                });
            self.emit(events, out);
            out.push_text(self.unparsed_calls());
        }
    }
}

impl DynamoParser {
    pub(crate) fn new(family: &'static DynamoFamily) -> Self {
        Self {
            family,
            scanner: TagScanner::new(&family.tags[..1]),
            parser: None,
            unparsed: String::new(),
            call_index: None,
            values: ValueCloser::new(family.value_tags),
        }
    }

    /// Returns the input that belongs to calls which the crate has not reported.
    fn unparsed_calls(&self) -> &str {
        let start = match self.call_index {
            None => Some(0),
            Some(_) => self.unparsed.find(self.family.call_tag),
        };
        start.map_or("", |start| &self.unparsed[start..])
    }

    /// Returns false if the call is refused, which makes the rest of the section content.
    fn begin_call(&mut self, name: &str, out: &mut ToolCallSink<'_>) -> bool {
        let unparsed = self.unparsed_calls();
        if out.begin_call(name).is_none() {
            out.push_text(unparsed);
            *self = Self::new(self.family);
            return false;
        }

        let call_tag = self.family.call_tag;
        if self.family.reports_late {
            let next = unparsed.match_indices(call_tag).nth(1);
            self.unparsed = next.map_or("", |(start, _)| &unparsed[start..]).to_owned();
            return true;
        }

        if let Some((skipped, _)) = unparsed.rsplit_once(call_tag)
            && skipped.contains(call_tag)
        {
            out.push_text(skipped);
        }
        self.unparsed = String::new();
        true
    }

    fn emit(&mut self, events: Option<Vec<UnifiedParserEvent>>, out: &mut ToolCallSink<'_>) {
        let Some(events) = events else {
            out.record(Fallback::ToolCallMalformed);
            out.abandon_call();
            out.push_text(self.unparsed_calls());
            *self = Self::new(self.family);
            return;
        };

        for event in events {
            match event {
                UnifiedParserEvent::Text(text)
                    if self.call_index.is_some()
                        && (text.contains(self.family.call_tag)
                            || self.unparsed_calls().is_empty()) =>
                {
                    self.unparsed.clear();
                    out.push_text(&text);
                }
                UnifiedParserEvent::Reasoning(text) => out.delta.reasoning.push_str(&text),
                UnifiedParserEvent::ToolCall(call) => {
                    if self.call_index != Some(call.tool_index) {
                        if !self.begin_call(&call.name.unwrap_or_default(), out) {
                            return;
                        }
                        self.call_index = Some(call.tool_index);
                    }
                    out.push_arguments(&call.arguments);
                    if call.complete {
                        out.end_call();
                    }
                }
                UnifiedParserEvent::ToolCallAbandoned { tool_index }
                    if self.call_index == Some(tool_index) =>
                {
                    out.abandon_call();
                }
                _ => {}
            }
        }
    }
}

/// Creates the crate's parser for the output that follows the reasoning.
pub(super) fn create_parser(family: &str, tools: &[Tool]) -> Option<Box<dyn UnifiedParser>> {
    let convert = |tool: &Tool| dynamo_parsers_v2::Tool {
        name: tool.name.clone(),
        description: None,
        parameters: tool.parameters.clone(),
        strict: None,
    };
    let tools: Vec<_> = tools.iter().map(convert).collect();
    let init = UnifiedParserInit {
        starting_state: UnifiedParserStartingState::Response,
        ..UnifiedParserInit::default()
    };
    let mut parser = isolate(|| create_unified_parser_for_family(family, &tools))?;
    isolate(|| parser.initialize_request(init))?;
    Some(parser)
}

/// Runs code of the crate, returning `None` on an error or a panic. Its logs and error messages are
/// discarded, because they quote model output.
pub(super) fn isolate<T, E>(run: impl FnOnce() -> Result<T, E>) -> Option<T> {
    with_default(&Dispatch::none(), || catch_unwind(AssertUnwindSafe(run)))
        .ok()?
        .ok()
}

/// Inserts the closing tag of a value if the next value or the end of the call comes first.
#[derive(Debug)]
struct ValueCloser {
    /// The tags that open a value, close a value and close a call.
    tags: &'static [&'static str],
    scanner: TagScanner,
    in_value: bool,
    /// A newline that is not part of the value if the closing tag is missing.
    pending: String,
    /// The text since the last tag, unless that opened a value.
    between_values: String,
    /// Text that a closing tag shows to have been a value.
    unopened_value: Option<String>,
}

impl ValueCloser {
    fn new(tags: &'static [&'static str]) -> Self {
        Self {
            tags,
            scanner: TagScanner::new(tags),
            in_value: false,
            pending: String::new(),
            between_values: String::new(),
            unopened_value: None,
        }
    }

    fn push(&mut self, input: &str, out: &mut ToolCallSink<'_>) -> String {
        let mut text = std::mem::take(&mut self.pending);
        for c in input.chars() {
            let known = text.len();
            let found = self.scanner.push(c, &mut text);
            if !self.in_value && !self.tags.is_empty() {
                self.between_values.push_str(&text[known..]);
            }
            let Some(index) = found else {
                continue;
            };

            let skipped = std::mem::take(&mut self.between_values);
            if index == 1 && !skipped.trim().is_empty() {
                self.unopened_value = Some(skipped);
            }
            if self.in_value && index != 1 {
                out.record(Fallback::ToolCallRepaired);
                text.truncate(text.strip_suffix('\n').unwrap_or(&text).len());
                text.push_str(self.tags[1]);
            }
            text.push_str(self.tags[index]);
            self.in_value = index == 0;
        }

        if self.in_value && text.ends_with('\n') {
            self.pending.extend(text.pop());
        }
        text
    }

    fn finish(&mut self) -> String {
        self.scanner.finish(&mut self.pending);
        std::mem::take(&mut self.pending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_panics_are_contained() {
        assert_eq!(isolate(|| Err::<(), _>("output")), None);
        assert_eq!(isolate::<(), ()>(|| panic!("parser bug")), None);
    }
}
