//! Harmony tool call parser: `<|channel|>commentary to=functions.NAME<|message|>{…}<|call|>`. The
//! recipient may also precede the channel.
//!
//! Messages without a recipient are handled by [`crate::postprocess::reasoning_parser`].

use super::parser::{ToolCallSink, ToolParser, is_name_char};
use crate::postprocess::tag_scanner::TagScanner;

const AFTER_CHANNEL: &str = "<|channel|>commentary to=functions.";
const AFTER_ROLE: &str = "<|start|>assistant to=functions.";
const MESSAGE: &str = "<|message|>";
const CALL: &str = "<|call|>";
const END: &str = "<|end|>";
pub(super) const TAGS: &[&str] = &[
    AFTER_CHANNEL,
    AFTER_ROLE,
    MESSAGE,
    CALL,
    END,
    "<|constrain|>",
];

#[derive(Debug)]
pub(super) struct HarmonyParser {
    scanner: TagScanner,
    /// The header being read, from the function name on.
    header: Option<String>,
}

impl Default for HarmonyParser {
    fn default() -> Self {
        Self {
            scanner: TagScanner::new(&[AFTER_CHANNEL, AFTER_ROLE]),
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
                self.header = Some(String::new());
                self.scanner.set_tags(&[MESSAGE]);
            }
            Some(MESSAGE) => {
                let header = self.header.take().unwrap_or_default();
                out.begin_call(
                    header
                        .split(|c| !is_name_char(c))
                        .next()
                        .unwrap_or_default(),
                );
                self.scanner.set_tags(&[CALL, END]);
            }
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
