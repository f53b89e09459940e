//! Extracts reasoning between two tags, such as `<think>` and `</think>`.
//!
//! The opening tag must end the prompt or start the output. Whitespace around the tags is dropped,
//! matching the templates that render reasoning back into a prompt.

use super::{ReasoningConfig, ReasoningFormat, Section, SplitOutput};
use crate::chat::parse::tag_scanner::TagScanner;

/// Bytes of whitespace that may precede the opening tag.
const MAX_LEADING_WHITESPACE: usize = 16;

#[derive(Debug)]
pub(super) struct TaggedParser {
    config: ReasoningConfig,
    state: ParserState,
    scanner: TagScanner,
    /// Finds a tool call that starts before the closing tag.
    call_scanner: TagScanner,
    /// The format's tags, if the content began without a closing tag, which may still follow.
    pub(super) unclosed_tags: Option<&'static [&'static str; 2]>,
    /// Whitespace that is dropped if a tag follows.
    pending: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParserState {
    /// Only whitespace or a partial tag so far.
    Start,
    /// Skipping whitespace before the reasoning.
    AfterOpenTag,
    Reasoning,
    /// Skipping whitespace before the content.
    AfterCloseTag,
    Content,
}

impl TaggedParser {
    pub(super) fn new(config: ReasoningConfig, call_prefixes: &'static [&'static str]) -> Self {
        Self {
            config,
            state: ParserState::Start,
            scanner: TagScanner::new(config.format.tags()),
            call_scanner: TagScanner::new(call_prefixes),
            unclosed_tags: None,
            pending: String::new(),
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.state == ParserState::Content && self.config.format.framing_tags().is_empty()
    }

    pub(super) fn section(&self) -> Section {
        match self.state {
            ParserState::Start if !self.config.starts_in_reasoning => Section::Undecided,
            ParserState::AfterCloseTag | ParserState::Content => Section::Content,
            _ => Section::Reasoning,
        }
    }

    pub(super) fn push(&mut self, c: char, out: &mut SplitOutput<'_>) {
        let mut text = String::new();
        let tag = self.scanner.push(c, &mut text);
        self.on_text(&text, out);
        match (self.state, tag) {
            (_, None) | (ParserState::AfterCloseTag | ParserState::Content, _) => {}
            (ParserState::Start, Some(0)) => self.transition(ParserState::AfterOpenTag),
            _ => {
                self.flush_call_prefix(out);
                self.transition(ParserState::AfterCloseTag);
            }
        }
    }

    pub(super) fn finish(&mut self, out: &mut SplitOutput<'_>) {
        if self.state == ParserState::Start {
            self.start_without_tag(out);
        }
        let mut text = String::new();
        self.scanner.finish(&mut text);
        self.on_text(&text, out);
        self.flush_call_prefix(out);
    }

    fn transition(&mut self, state: ParserState) {
        let format = self.config.format;
        self.scanner.set_tags(match state {
            ParserState::AfterOpenTag => &format.tags()[1..],
            // Granite frames its content only after reasoning.
            ParserState::Content if format == ReasoningFormat::Granite => &[],
            _ => format.framing_tags(),
        });
        self.state = state;
        self.pending.clear();
    }

    fn on_text(&mut self, text: &str, out: &mut SplitOutput<'_>) {
        if self.state == ParserState::Start && !text.is_empty() {
            self.pending.push_str(text);
            let tag_may_follow = text.trim().is_empty()
                && self.pending.len() <= MAX_LEADING_WHITESPACE
                && self.config.format != ReasoningFormat::LeadingThink;
            if !tag_may_follow {
                self.start_without_tag(out);
            }
            return;
        }
        for c in text.chars() {
            match self.state {
                ParserState::AfterOpenTag | ParserState::Reasoning => self.scan_for_call(c, out),
                ParserState::AfterCloseTag if c.is_whitespace() => {}
                _ => {
                    self.state = ParserState::Content;
                    out.content.push(c);
                }
            }
        }
    }

    /// Handles output that does not begin with a tag: the buffered text is reasoning if
    /// `starts_in_reasoning` is set, and content otherwise.
    fn start_without_tag(&mut self, out: &mut SplitOutput<'_>) {
        let mut text = std::mem::take(&mut self.pending);
        self.scanner.finish(&mut text);

        if self.config.starts_in_reasoning {
            self.transition(ParserState::AfterOpenTag);
        } else {
            // The closing tag of these two formats may be ordinary text.
            let format = self.config.format;
            let is_text = matches!(
                format,
                ReasoningFormat::LeadingThink | ReasoningFormat::Granite32
            );
            self.unclosed_tags = (!is_text).then_some(format.tags());
            self.transition(ParserState::Content);
        }
        text.chars().for_each(|c| self.push(c, out));
    }

    fn scan_for_call(&mut self, c: char, out: &mut SplitOutput<'_>) {
        let mut text = String::new();
        let call_prefix = self.call_scanner.push_for_tag(c, &mut text);
        self.push_reasoning(&text, out);
        if let Some(prefix) = call_prefix {
            out.content.push_str(prefix);
            self.unclosed_tags = Some(self.config.format.tags());
            self.transition(ParserState::Content);
        }
    }

    fn flush_call_prefix(&mut self, out: &mut SplitOutput<'_>) {
        let mut text = String::new();
        self.call_scanner.finish(&mut text);
        self.push_reasoning(&text, out);
    }

    fn push_reasoning(&mut self, text: &str, out: &mut SplitOutput<'_>) {
        for c in text.chars() {
            if !c.is_whitespace() {
                out.reasoning.push_str(&self.pending);
                out.reasoning.push(c);
                self.pending.clear();
                self.state = ParserState::Reasoning;
            } else if self.state == ParserState::Reasoning {
                self.pending.push(c);
            }
        }
    }
}
