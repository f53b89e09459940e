//! Parser for a tag followed by a JSON list of calls: `<TOOLCALL>[{"name": …, "arguments": …}]`.

use crate::chat::parse::tag_scanner::TagScanner;
use crate::chat::parse::tool_parsers::json::{JsonCallParser, ParseStatus};
use crate::chat::parse::tool_parsers::parser::{ToolCallSink, ToolParser};

// Tags that contain a slash are optional closing tags. The others open a list.
pub(crate) const GRANITE: &[&str] = &["<|tool_call|>", "<tool_call>", "</tool_call>"];
pub(crate) const NEMOTRON: &[&str] = &["<TOOLCALL>", "</TOOLCALL>"];
pub(crate) const PHI: &[&str] = &["functools[", "<|tool_call|>", "<|/tool_call|>"];

#[derive(Debug)]
pub(crate) struct JsonListParser {
    scanner: TagScanner,
    /// Inside a list: the text since the tag or the last call, which is content if no call follows.
    pending: Option<String>,
    object: Option<JsonCallParser>,
}

impl JsonListParser {
    pub(crate) fn new(tags: &'static [&'static str]) -> Self {
        Self {
            scanner: TagScanner::new(tags),
            pending: None,
            object: None,
        }
    }

    fn flush_as_text(&mut self, out: &mut ToolCallSink<'_>) {
        let mut text = self.pending.take().unwrap_or_default();
        text.extend(self.object.take().map(JsonCallParser::into_raw));
        self.scanner.finish(&mut text);
        out.push_text(&text);
    }
}

impl ToolParser for JsonListParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        let Some(pending) = &mut self.pending else {
            let mut text = String::new();
            match self.scanner.push_for_tag(c, &mut text) {
                Some(tag) if !tag.contains('/') => self.pending = Some(tag.to_owned()),
                Some(tag) => out.push_closing_tag(tag),
                None => {}
            }
            return out.push_text(&text);
        };

        if let Some(object) = &mut self.object {
            match object.push(c, out) {
                ParseStatus::Incomplete if object.is_started() => pending.clear(),
                ParseStatus::Incomplete => {}
                ParseStatus::Complete => self.object = None,
                ParseStatus::NotACall => self.flush_as_text(out),
            }
            return;
        }

        match c {
            '{' => self.object = Some(JsonCallParser::new(None)),
            ']' if out.calls.count > 0 => self.pending = None,
            c if matches!(c, '[' | ',') || c.is_whitespace() => pending.push(c),
            c => {
                self.flush_as_text(out);
                self.push(c, out);
            }
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        if let Some(object) = &self.object {
            object.finish(out);
        }
        self.flush_as_text(out);
    }
}
