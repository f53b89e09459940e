//! Llama 3 tool call parser: `{"name": "f", "parameters": {…}}`, separated by `;`, with an optional
//! `<|python_tag|>` prefix.
//!
//! No tag distinguishes a call from other JSON output, so an object is a call only if it starts
//! with the name of one of the request's tools.

use std::sync::Arc;

use crate::chat::parse::tag_scanner::TagScanner;
use crate::chat::parse::tool_parsers::json::{
    JsonCallParser, JsonValueScanner, ParseStatus, ValuePosition,
};
use crate::chat::parse::tool_parsers::parser::{Tool, ToolCallSink, ToolParser};

pub(crate) const TAGS: &[&str] = &["<|python_tag|>"];

#[derive(Debug)]
pub(crate) struct LlamaParser {
    tools: Arc<[Tool]>,
    tag: TagScanner,
    object: Option<JsonCallParser>,
    /// The rest of an object with another name, whose members must not become calls.
    skipped: Option<JsonValueScanner>,
    /// Only separators have followed the last call.
    after_call: bool,
}

impl LlamaParser {
    pub(crate) fn new(tools: Arc<[Tool]>) -> Self {
        Self {
            tools,
            tag: TagScanner::new(TAGS),
            object: None,
            skipped: None,
            after_call: false,
        }
    }
}

impl ToolParser for LlamaParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        if let Some(skipped) = &mut self.skipped {
            if skipped.push(c) == ValuePosition::Last {
                self.skipped = None;
            }
            return out.push_text(c.encode_utf8(&mut [0; 4]));
        }

        if let Some(object) = &mut self.object {
            match object.push(c, out) {
                ParseStatus::Incomplete => {}
                ParseStatus::Complete => {
                    self.object = None;
                    self.after_call = true;
                }
                ParseStatus::NotACall => {
                    self.skipped = object
                        .has_name()
                        .then(|| JsonValueScanner::starting_with('{'));
                    let raw = self.object.take().map(JsonCallParser::into_raw);
                    out.push_text(&raw.unwrap_or_default());
                }
            }
            return;
        }

        if self.after_call && (matches!(c, ';' | ',') || c.is_whitespace()) {
            return;
        }
        self.after_call = false;

        let mut text = String::new();
        self.tag.push(c, &mut text);
        if c == '{' {
            text.pop();
            self.object = Some(JsonCallParser::new(Some(self.tools.clone())));
        }
        out.push_text(&text);
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        if let Some(object) = &self.object {
            object.finish(out);
        }
        let mut text = String::new();
        self.tag.finish(&mut text);
        text.extend(self.object.take().map(JsonCallParser::into_raw));
        out.push_text(&text);
    }
}
