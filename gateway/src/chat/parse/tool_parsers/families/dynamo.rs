//! Adapter for the parsers of the `dynamo-parsers-v2` crate.
//!
//! The crate's parser is created at the tag that opens the calls, so ordinary content never reaches
//! it. `docs/guides/build/tool-calling.md` explains which families use the crate.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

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
    /// The opening and closing tags that the crate expects in place of the model's.
    crate_tags: &'static [&'static str],
    /// The start of the tag that opens one call.
    call_tag: &'static str,
    /// The crate may report a call only after the next one has started.
    reports_late: bool,
    /// For [`ValueCloser`]. Empty if values have no fixed tags.
    value_tags: &'static [&'static str],
}

impl DynamoFamily {
    const fn new(
        name: &'static str,
        tags: &'static [&'static str],
        call_tag: &'static str,
    ) -> Self {
        Self {
            name,
            tags,
            crate_tags: tags,
            call_tag,
            reports_late: false,
            value_tags: &[],
        }
    }

    const fn with_value_tags(self, value_tags: &'static [&'static str; 3]) -> Self {
        Self { value_tags, ..self }
    }
}

pub(crate) const DEEPSEEK_V32: DynamoFamily = DynamoFamily {
    tags: &["<｜DSML｜function_calls>", "</｜DSML｜function_calls>"],
    ..DEEPSEEK_V4
};
pub(crate) const DEEPSEEK_V4: DynamoFamily = DynamoFamily::new(
    "deepseek_v4",
    &["<｜DSML｜tool_calls>", "</｜DSML｜tool_calls>"],
    "<｜DSML｜invoke",
)
.with_value_tags(&[
    "<｜DSML｜parameter ",
    "</｜DSML｜parameter>",
    "</｜DSML｜invoke>",
]);
pub(crate) const DEEPSEEK_V41: DynamoFamily = DynamoFamily::new(
    "deepseek_v41",
    &["<｜DSML｜ calls>", "</｜DSML｜ calls>"],
    "<｜DSML｜ invoke",
)
.with_value_tags(&[
    "<｜DSML｜ parameter ",
    "</｜DSML｜ parameter>",
    "</｜DSML｜ invoke>",
]);
pub(crate) const KIMI_K2: DynamoFamily = DynamoFamily::new(
    "kimi_k2",
    &[
        "<|tool_calls_section_begin|>",
        "<|tool_calls_section_end|>",
        "<|tool_call_begin|>",
        "<|tool_call_argument_begin|>",
        "<|tool_call_end|>",
    ],
    "<|tool_call_begin|>",
);
pub(crate) const KIMI_K3: DynamoFamily = DynamoFamily {
    reports_late: true,
    ..DynamoFamily::new(
        "kimi_k3",
        &["<|open|>tools<|sep|>", "<|close|>tools<|sep|>"],
        "<|open|>call",
    )
    .with_value_tags(&[
        "<|open|>argument ",
        "<|close|>argument<|sep|>",
        "<|close|>call<|sep|>",
    ])
};
pub(crate) const MINIMAX_M3: DynamoFamily = DynamoFamily::new(
    "minimax_m3",
    &["]<]minimax[>[<tool_call>", "]<]minimax[>[</tool_call>"],
    "]<]minimax[>[<invoke",
);

#[derive(derive_more::Debug)]
pub(crate) struct DynamoParser {
    family: &'static DynamoFamily,
    tools: Arc<[Tool]>,
    scanner: TagScanner,
    #[debug(skip)]
    parser: Option<Box<dyn UnifiedParser>>,
    /// The input since the opening tag or the last call, kept because the crate discards what it
    /// cannot parse.
    unparsed: String,
    /// The crate's index of the latest call.
    call_index: Option<usize>,
    values: ValueCloser,
    nesting: NestingLimit,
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
            self.parser = self.create_parser();
            self.scanner.set_tags(&self.family.tags[..2]);
            self.unparsed.push_str(self.family.tags[0]);
        } else if !out.in_call() {
            self.unparsed.push(c);
        }

        text.extend(found.map(|index| self.family.crate_tags[index]));
        let text = self.values.push(&text, out);
        if !self.nesting.push(c) {
            out.calls.failed = true;
        } else if let Some(value) = self.values.unopened_value.take() {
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
    /// `tools` may be empty if the format states the type of each value.
    pub(crate) fn new(family: &'static DynamoFamily, tools: Arc<[Tool]>) -> Self {
        Self {
            family,
            tools,
            scanner: TagScanner::new(&family.tags[..1]),
            parser: None,
            unparsed: String::new(),
            call_index: None,
            values: ValueCloser::new(family.value_tags),
            nesting: NestingLimit::default(),
        }
    }

    fn create_parser(&self) -> Option<Box<dyn UnifiedParser>> {
        let convert = |tool: &Tool| dynamo_parsers_v2::Tool {
            name: tool.name.clone(),
            description: None,
            parameters: tool.parameters.clone(),
            strict: None,
        };
        let tools: Vec<_> = self.tools.iter().map(convert).collect();
        let init = UnifiedParserInit {
            starting_state: UnifiedParserStartingState::Response,
            ..UnifiedParserInit::default()
        };
        let mut parser = isolate(|| create_unified_parser_for_family(self.family.name, &tools))?;
        isolate(|| parser.initialize_request(init))?;
        Some(parser)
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
            *self = Self::new(self.family, self.tools.clone());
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
            *self = Self::new(self.family, self.tools.clone());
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
                        self.nesting.open_elements.clear();
                    }
                }
                _ => {}
            }
        }
    }
}

/// Runs code of the crate, returning `None` on an error or a panic. Its logs and error messages are
/// discarded, because they quote model output.
fn isolate<T, E>(run: impl FnOnce() -> Result<T, E>) -> Option<T> {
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

/// Bounds the nesting of MiniMax M3 elements. The crate recurses over them without a limit, and a
/// stack overflow aborts the process.
#[derive(Debug)]
struct NestingLimit {
    scanner: TagScanner,
    /// The text of each unclosed tag, such as `<item>`. The last one may be incomplete.
    open_elements: Vec<String>,
}

impl Default for NestingLimit {
    fn default() -> Self {
        Self {
            scanner: TagScanner::new(&["]<]minimax[>["]),
            open_elements: Vec::new(),
        }
    }
}

impl NestingLimit {
    const MAX_DEPTH: usize = 128;

    /// Returns false if `c` exceeds the limit.
    fn push(&mut self, c: char) -> bool {
        if self.scanner.push(c, &mut String::new()).is_some() {
            self.open_elements.push(String::new());
        } else if let Some(tag) = self
            .open_elements
            .last_mut()
            .filter(|tag| !tag.ends_with('>'))
        {
            tag.push(c);
            if c == '>'
                && let [outer @ .., open, close] = self.open_elements.as_slice()
                && let Some(name) = close.strip_prefix("</")
                && open.strip_prefix('<') == Some(name)
            {
                self.open_elements.truncate(outer.len());
            }
        }
        self.open_elements.len() <= Self::MAX_DEPTH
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
