//! Extracts reasoning from output that is a sequence of messages, as in Harmony:
//! `<|start|>assistant<|channel|>analysis<|message|>…<|end|>`.
//!
//! A header's channel and recipient (`to=NAME`) determine where the body goes. Tool calls are passed
//! on in the content, for the tool call parser.

use super::{ReasoningConfig, ReasoningFormat, Section, SplitOutput};
use crate::chat::parse::tag_scanner::TagScanner;

/// A longer header is treated as content.
const MAX_HEADER_BYTES: usize = 1024;

#[derive(Debug)]
pub(super) struct ChannelParser {
    format: ReasoningFormat,
    state: ParserState,
    scanner: TagScanner,
    header: String,
    has_reasoning: bool,
    has_content: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParserState {
    Header,
    Reasoning,
    Content,
    ToolCall,
}

impl ChannelParser {
    pub(super) fn new(config: ReasoningConfig) -> Self {
        Self {
            format: config.format,
            state: if config.starts_in_reasoning {
                ParserState::Reasoning
            } else {
                ParserState::Header
            },
            scanner: TagScanner::new(config.format.framing_tags()),
            header: String::new(),
            has_reasoning: config.starts_in_reasoning,
            has_content: false,
        }
    }

    pub(super) fn section(&self) -> Section {
        match self.state {
            ParserState::Header => Section::Undecided,
            ParserState::Reasoning => Section::Reasoning,
            ParserState::Content | ParserState::ToolCall => Section::Content,
        }
    }

    pub(super) fn push(&mut self, c: char, out: &mut SplitOutput<'_>) {
        let mut text = String::new();
        let tag = self.scanner.push_for_tag(c, &mut text);
        self.on_text(&text, out);
        let Some(tag) = tag else {
            return;
        };
        let in_header = self.state == ParserState::Header;
        match tag {
            "<|message|>" if in_header => self.begin_body(out),
            "<|channel|>" | "<|constrain|>" if in_header => self.header.push_str(tag),
            "<|message|>" | "<|constrain|>" => self.on_text(tag, out),
            "<|start|>" | "<|channel|>" => {
                self.end_message(out);
                self.header.push_str(tag);
            }
            _ => self.end_message(out),
        }
    }

    pub(super) fn finish(&mut self, out: &mut SplitOutput<'_>) {
        let mut text = String::new();
        self.scanner.finish(&mut text);
        self.on_text(&text, out);
        if !self.has_header_markup() {
            out.content.push_str(&self.header);
        }
    }

    fn on_text(&mut self, text: &str, out: &mut SplitOutput<'_>) {
        match self.state {
            ParserState::Reasoning => out.reasoning.push_str(text),
            ParserState::Content | ParserState::ToolCall => out.content.push_str(text),
            ParserState::Header => {
                self.header.push_str(text);
                // There is no header if the prompt ends inside a message.
                let is_header =
                    self.has_header_markup() || "to=".starts_with(self.header.trim_start());
                if !is_header || self.header.len() > MAX_HEADER_BYTES {
                    out.content.push_str(&std::mem::take(&mut self.header));
                    self.state = ParserState::Content;
                }
            }
        }
    }

    fn has_header_markup(&self) -> bool {
        let header = self.header.trim_start();
        header.starts_with("<|") || header.starts_with("to=")
    }

    fn begin_body(&mut self, out: &mut SplitOutput<'_>) {
        let header = std::mem::take(&mut self.header);
        let is_harmony = self.format == ReasoningFormat::Harmony;
        self.state = match word_after(&header, "to=") {
            Some("self") => ParserState::Reasoning,
            // The client cannot run gpt-oss's built-in tools.
            Some(name) if is_harmony && (name == "python" || name.starts_with("browser.")) => {
                ParserState::Reasoning
            }
            None | Some("user" | "assistant" | "commentary") => {
                match word_after(&header, "<|channel|>") {
                    Some("analysis") => ParserState::Reasoning,
                    _ => ParserState::Content,
                }
            }
            Some(name) if is_harmony => {
                let name = name.strip_prefix("functions.").unwrap_or(name);
                out.content
                    .extend(["<|channel|>commentary to=functions.", name, "<|message|>"]);
                ParserState::ToolCall
            }
            // Muse repeats the name in the body.
            Some(_) => ParserState::ToolCall,
        };

        let has_previous_message = match self.state {
            ParserState::Reasoning => std::mem::replace(&mut self.has_reasoning, true),
            ParserState::Content => std::mem::replace(&mut self.has_content, true),
            ParserState::Header | ParserState::ToolCall => false,
        };
        if has_previous_message {
            self.on_text("\n", out);
        }
    }

    fn end_message(&mut self, out: &mut SplitOutput<'_>) {
        if self.state == ParserState::ToolCall && self.format == ReasoningFormat::Harmony {
            out.content.push_str("<|call|>");
        }
        self.state = ParserState::Header;
        self.header.clear();
    }
}

fn word_after<'a>(header: &'a str, prefix: &str) -> Option<&'a str> {
    let (_, rest) = header.split_once(prefix)?;
    rest.split('<').next()?.split_whitespace().next()
}
