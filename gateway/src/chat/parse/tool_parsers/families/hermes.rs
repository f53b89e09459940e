//! Hermes tool call parser: `<tool_call>{"name": "f", "arguments": {…}}</tool_call>`. The tags may
//! also enclose a list of calls.

use crate::chat::parse::tag_scanner::TagScanner;
use crate::chat::parse::tool_parsers::json::{JsonCallParser, ParseStatus};
use crate::chat::parse::tool_parsers::parser::{ToolCallSink, ToolParser, is_filler};

const OPEN: &str = "<tool_call>";
const CLOSE: &str = "</tool_call>";
pub(crate) const TAGS: &[&str] = &[OPEN, CLOSE];

#[derive(Debug)]
pub(crate) struct HermesParser {
    scanner: TagScanner,
    block: Option<ToolCallBlock>,
}

/// Parsing state between the opening and closing tags.
#[derive(Debug, Default)]
struct ToolCallBlock {
    object: Option<JsonCallParser>,
    /// Text outside any call.
    raw: String,
    has_call: bool,
}

impl Default for HermesParser {
    fn default() -> Self {
        Self {
            scanner: TagScanner::new(TAGS),
            block: None,
        }
    }
}

impl ToolParser for HermesParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        if let Some(block) = &mut self.block {
            if block.push(c, out) {
                self.block = None;
            }
            return;
        }
        let mut text = String::new();
        let tag = self.scanner.push_for_tag(c, &mut text);
        out.push_text(&text);
        match tag {
            Some(OPEN) => self.block = Some(ToolCallBlock::default()),
            Some(tag) => out.push_closing_tag(tag),
            None => {}
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        self.scanner.finish(&mut text);
        out.push_text(&text);

        if let Some(block) = &mut self.block {
            if let Some(object) = &block.object {
                object.finish(out);
            }
            block.flush_as_text(out);
        }
    }
}

impl ToolCallBlock {
    /// Returns true when the block ends. A closing tag inside an argument is ignored.
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) -> bool {
        if let Some(object) = &mut self.object {
            let status = object.push(c, out);
            if object.is_started() {
                self.has_call = true;
                self.flush_padding(out);
            }
            match status {
                ParseStatus::Incomplete => {}
                ParseStatus::Complete => self.object = None,
                ParseStatus::NotACall => self.flush_as_text(out),
            }
            return status == ParseStatus::NotACall;
        }

        if c == '{' {
            self.object = Some(JsonCallParser::new(None));
            return false;
        }

        self.raw.push(c);
        if let Some(before) = self.raw.strip_suffix(OPEN) {
            self.raw.truncate(before.len());
            self.flush_as_text(out);
            self.has_call = false;
        }
        let closed = self.raw.ends_with(CLOSE);
        if closed {
            self.flush_as_text(out);
        }
        closed
    }

    /// Emits the text beside a call, unless it is list syntax or a code fence.
    fn flush_padding(&mut self, out: &mut ToolCallSink<'_>) {
        let raw = std::mem::take(&mut self.raw);
        let raw = raw.strip_suffix(CLOSE).unwrap_or(&raw);
        let core = raw.trim_matches(|c| is_filler(c) || c == '[');
        if core != "json" && !CLOSE.starts_with(core) {
            out.push_text(raw);
        }
    }

    /// Emits the part of the block that is not a call.
    fn flush_as_text(&mut self, out: &mut ToolCallSink<'_>) {
        self.raw
            .extend(self.object.take().map(JsonCallParser::into_raw));
        if self.has_call {
            self.flush_padding(out);
        } else {
            out.push_text(OPEN);
            out.push_text(&std::mem::take(&mut self.raw));
        }
    }
}
