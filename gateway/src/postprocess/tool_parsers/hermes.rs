//! Hermes tool call parser: `<tool_call>{"name": "f", "arguments": {…}}</tool_call>`. The tags may
//! also enclose a list of calls.

use super::json::{JsonCallParser, ParseStatus};
use super::parser::{ToolCallSink, ToolParser};
use crate::postprocess::tag_scanner::TagScanner;

const OPEN: &str = "<tool_call>";
const CLOSE: &str = "</tool_call>";
pub(super) const TAGS: &[&str] = &[OPEN, CLOSE];

#[derive(Debug)]
pub(super) struct HermesParser {
    open_tag: TagScanner,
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
            open_tag: TagScanner::new(&[OPEN]),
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
        let found = self.open_tag.push(c, &mut text);
        out.push_text(&text);
        self.block = found.map(|_| ToolCallBlock::default());
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        self.open_tag.finish(&mut text);
        if let Some(block) = self.block.take() {
            block.flush_as_text(&mut text);
        }
        out.push_text(&text);
    }
}

impl ToolCallBlock {
    /// Returns true when the block closes. A closing tag inside an argument is ignored.
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) -> bool {
        if let Some(object) = &mut self.object {
            match object.push(c, out) {
                ParseStatus::Incomplete => {}
                ParseStatus::Complete => {
                    self.has_call = true;
                    self.object = None;
                    self.raw.clear();
                }
                ParseStatus::NotACall => self
                    .raw
                    .extend(self.object.take().map(JsonCallParser::into_raw)),
            }
            return false;
        }

        if c == '{' {
            self.object = Some(JsonCallParser::new(None));
            return false;
        }

        self.raw.push(c);
        let closed = self.raw.ends_with(CLOSE);
        if closed && !self.has_call {
            out.push_text(OPEN);
            out.push_text(&self.raw);
        }
        closed
    }

    /// Appends the part of an unclosed block that is not a call to `text`.
    fn flush_as_text(self, text: &mut String) {
        let has_call =
            self.has_call || self.object.as_ref().is_some_and(JsonCallParser::is_started);
        let mut rest = self.raw;
        rest.extend(self.object.map(JsonCallParser::into_raw));
        if has_call && CLOSE.starts_with(rest.trim_start()) {
            return;
        }
        if !has_call {
            text.push_str(OPEN);
        }
        text.push_str(&rest);
    }
}
