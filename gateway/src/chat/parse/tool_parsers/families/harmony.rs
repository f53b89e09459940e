//! Harmony tool call parser: `<|channel|>commentary to=functions.NAME<|message|>{…}<|call|>`. The
//! recipient may also precede the channel.
//!
//! Messages without a recipient are handled by [`crate::chat::parse::reasoning_parser`].

use crate::chat::parse::tag_scanner::TagScanner;
use crate::chat::parse::tool_parsers::parser::{ToolCallSink, ToolParser, is_name_char};

const AFTER_CHANNEL: &str = "<|channel|>commentary to=functions.";
const AFTER_ROLE: &str = "<|start|>assistant to=functions.";
const MESSAGE: &str = "<|message|>";
const CALL: &str = "<|call|>";
const END: &str = "<|end|>";
pub(crate) const TAGS: &[&str] = &[
    AFTER_CHANNEL,
    AFTER_ROLE,
    MESSAGE,
    CALL,
    END,
    "<|constrain|>",
];

#[derive(Debug)]
pub(crate) struct HarmonyParser {
    scanner: TagScanner,
    /// The header being read, from the function name on.
    header: Option<String>,
}

impl Default for HarmonyParser {
    fn default() -> Self {
        Self {
            scanner: TagScanner::new(&[AFTER_CHANNEL, AFTER_ROLE, CALL, END]),
            header: None,
        }
    }
}

impl ToolParser for HarmonyParser {
    fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        let tag = self.scanner.push_for_tag(c, &mut text);
        self.on_text(&text, out);

        match tag {
            None => {}
            Some(AFTER_CHANNEL | AFTER_ROLE) => {
                // A header without a body must not lend its name to the next call.
                if let Some(header) = self.header.replace(String::new()) {
                    out.push_text(&[AFTER_CHANNEL, &header].concat());
                }
                self.scanner.set_tags(&[AFTER_CHANNEL, AFTER_ROLE, MESSAGE]);
            }
            Some(MESSAGE) => {
                let header = self.header.take().unwrap_or_default();
                let name = header.split(|c| !is_name_char(c)).next();
                if out.begin_call(name.unwrap_or_default()).is_some() {
                    self.scanner.set_tags(&[CALL, END]);
                } else {
                    out.push_text(&[AFTER_CHANNEL, &header, MESSAGE].concat());
                    *self = Self::default();
                }
            }
            Some(tag) if !out.in_call() => out.push_closing_tag(tag),
            Some(_) => {
                out.end_call();
                *self = Self::default();
            }
        }
    }

    fn finish(&mut self, out: &mut ToolCallSink<'_>) {
        let mut text = String::new();
        self.scanner.finish(&mut text);
        self.on_text(&text, out);
        if let Some(header) = self.header.take() {
            out.push_text(&[AFTER_CHANNEL, &header].concat());
        }
    }
}

impl HarmonyParser {
    fn on_text(&mut self, text: &str, out: &mut ToolCallSink<'_>) {
        match &mut self.header {
            Some(header) => header.push_str(text),
            None if out.in_call() => out.push_arguments(text),
            None => out.push_text(text),
        }
    }
}
