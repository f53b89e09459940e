//! Pythonic tool call parser: `[NAME(KEY=VALUE, …), …]`.
//!
//! No tag distinguishes calls from other text, so a list counts only if it starts with one of the
//! request's tools, called with keyword arguments or none.

use std::sync::Arc;

use crate::chat::parse::tag_scanner::TagScanner;
use crate::chat::parse::tool_parsers::literal::LiteralTranscoder;
use crate::chat::parse::tool_parsers::parser::{Tool, ToolCallSink, ToolParser, is_name_char};

/// Bounds the text that is held back while it may still be the start of a call.
const MAX_HEADER_BYTES: usize = 512;

/// Optional tags around the list.
pub(crate) const TAGS: &[&str] = &["<|python_start|>", "<|python_end|>"];

#[derive(Debug)]
pub(crate) struct PythonicParser {
    tools: Arc<[Tool]>,
    scanner: TagScanner,
    /// The text from `[` or `,` up to the first key of a possible call.
    header: String,
    /// The current list has had a call.
    in_list: bool,
    arguments: Option<LiteralTranscoder>,
}

impl ToolParser for PythonicParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        if let Some(arguments) = &mut self.arguments {
            let is_complete = arguments.push(c, &mut text);
            out.push_arguments(&text);
            if is_complete {
                out.end_call();
                self.arguments = None;
            }
        } else if self.in_list || !self.header.is_empty() {
            self.push_header(c, out);
        } else {
            self.scanner.push(c, &mut text);
            if c == '[' {
                self.header.extend(text.pop());
            }
            out.push_text(&text);
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        self.scanner.finish(&mut self.header);
        out.push_text(&self.header);
    }
}

impl PythonicParser {
    pub(crate) fn new(tools: Arc<[Tool]>) -> Self {
        Self {
            tools,
            scanner: TagScanner::new(TAGS),
            header: String::new(),
            in_list: false,
            arguments: None,
        }
    }

    fn push_header(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        let is_separator = c == ',' && self.header.trim().is_empty();
        let continues = is_name_char(c) || c.is_whitespace() || c == '(' || is_separator;
        if continues && self.header.len() < MAX_HEADER_BYTES {
            return self.header.push(c);
        }

        let header = std::mem::take(&mut self.header);
        let in_list = std::mem::take(&mut self.in_list);
        let call = header.trim().trim_start_matches(['[', ',']).trim();
        if let Some((name, key)) = call.split_once('(')
            && c == if key.is_empty() { ')' } else { '=' }
            && !key.contains('(')
            && (in_list || self.tools.iter().any(|tool| tool.name == name))
            && let Some(declared) = out.begin_call(name)
        {
            self.in_list = true;
            self.arguments = Some(LiteralTranscoder::new(self.tools.clone(), &declared));
            call[name.len()..]
                .chars()
                .chain([c])
                .for_each(|c| self.push(c, out));
        } else if !(in_list && c == ']' && call.is_empty()) {
            out.push_text(&header);
            self.push(c, out);
        }
    }
}
