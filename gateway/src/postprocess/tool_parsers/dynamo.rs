//! Adapter for the parsers of the `dynamo-parsers-v2` crate.
//!
//! The crate's parser is created at the tag that opens the calls, so ordinary content never reaches
//! it. `docs/tool-calling.md` explains which families use the crate.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use dynamo_parsers_v2::{
    UnifiedParser, UnifiedParserEvent, UnifiedParserExt, UnifiedParserInit,
    UnifiedParserStartingState, create_unified_parser_for_family,
};
use tracing::dispatcher::{Dispatch, with_default};

use super::parser::{Tool, ToolCallSink, ToolParser};
use crate::postprocess::tag_scanner::TagScanner;

/// A model family in the crate's registry.
#[derive(Debug)]
pub(super) struct DynamoFamily {
    name: &'static str,
    /// The tags that open and close the calls, then any other special tokens.
    pub(super) tags: &'static [&'static str],
    /// The opening and closing tags that the crate expects in place of the model's.
    crate_tags: &'static [&'static str],
}

impl DynamoFamily {
    const fn new(name: &'static str, tags: &'static [&'static str]) -> Self {
        Self {
            name,
            tags,
            crate_tags: tags,
        }
    }
}

pub(super) const DEEPSEEK_V32: DynamoFamily = DynamoFamily {
    tags: &["<｜DSML｜function_calls>", "</｜DSML｜function_calls>"],
    ..DEEPSEEK_V4
};
pub(super) const DEEPSEEK_V4: DynamoFamily = DynamoFamily::new(
    "deepseek_v4",
    &["<｜DSML｜tool_calls>", "</｜DSML｜tool_calls>"],
);
pub(super) const DEEPSEEK_V41: DynamoFamily =
    DynamoFamily::new("deepseek_v41", &["<｜DSML｜ calls>", "</｜DSML｜ calls>"]);
pub(super) const KIMI_K2: DynamoFamily = DynamoFamily::new(
    "kimi_k2",
    &[
        "<|tool_calls_section_begin|>",
        "<|tool_calls_section_end|>",
        "<|tool_call_begin|>",
        "<|tool_call_argument_begin|>",
        "<|tool_call_end|>",
    ],
);
pub(super) const KIMI_K3: DynamoFamily = DynamoFamily::new(
    "kimi_k3",
    &["<|open|>tools<|sep|>", "<|close|>tools<|sep|>"],
);
pub(super) const MINIMAX_M3: DynamoFamily = DynamoFamily::new(
    "minimax_m3",
    &["]<]minimax[>[<tool_call>", "]<]minimax[>[</tool_call>"],
);

#[derive(derive_more::Debug)]
pub(super) struct DynamoParser {
    family: &'static DynamoFamily,
    tools: Arc<[Tool]>,
    scanner: TagScanner,
    #[debug(skip)]
    parser: Option<Box<dyn UnifiedParser>>,
    /// The input since the opening tag, kept until the first call because the crate discards what
    /// it cannot parse.
    unparsed: String,
    /// The crate's index of the latest call.
    call_index: Option<usize>,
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
        } else if self.call_index.is_none() {
            self.unparsed.push(c);
        }

        text.extend(found.map(|index| self.family.crate_tags[index]));
        if !self.nesting.push(c) {
            out.calls.failed = true;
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
            let output = isolate(|| parser.finish());
            self.emit(output.map(|output| output.events), out);
            out.push_text(&self.unparsed);
        }
    }
}

impl DynamoParser {
    /// `tools` may be empty if the format states the type of each value.
    pub(super) fn new(family: &'static DynamoFamily, tools: Arc<[Tool]>) -> Self {
        Self {
            family,
            tools,
            scanner: TagScanner::new(&family.tags[..1]),
            parser: None,
            unparsed: String::new(),
            call_index: None,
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

    fn emit(&mut self, events: Option<Vec<UnifiedParserEvent>>, out: &mut ToolCallSink<'_>) {
        out.calls.failed |= events.is_none();
        for event in events.into_iter().flatten() {
            match event {
                UnifiedParserEvent::Text(text) if self.call_index.is_some() => out.push_text(&text),
                UnifiedParserEvent::Reasoning(text) => out.delta.reasoning.push_str(&text),
                UnifiedParserEvent::ToolCall(call) => {
                    if self.call_index.replace(call.tool_index) != Some(call.tool_index) {
                        self.unparsed = String::new();
                        out.begin_call(&call.name.unwrap_or_default());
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
