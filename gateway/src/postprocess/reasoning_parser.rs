//! Extracts reasoning, such as the text between `<think>` and `</think>`.
//!
//! The opening tag must end the prompt or start the output. Whitespace around the tags is dropped,
//! matching the templates that render reasoning back into a prompt.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::ChoiceDelta;
use super::tag_scanner::TagScanner;

/// How a model delimits reasoning. Parses from the name of the matching vLLM parser.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum ReasoningFormat {
    /// `<think>`, with an optional opening tag: DeepSeek R1.
    DeepseekR1,
    /// `<think>`, in the output or at the end of the prompt: Qwen 3, QwQ, SmolLM 3 and most others.
    Qwen3,
    /// `[THINK]`: Magistral, Ministral.
    Mistral,
}

impl ReasoningFormat {
    /// Detects the format from a chat template's source.
    pub fn from_template(source: &str) -> Option<Self> {
        [Self::Qwen3, Self::Mistral]
            .into_iter()
            .find(|format| source.contains(format.tags()[0]))
    }

    /// Returns the opening and closing tags.
    pub const fn tags(self) -> &'static [&'static str; 2] {
        match self {
            Self::DeepseekR1 | Self::Qwen3 => &["<think>", "</think>"],
            Self::Mistral => &["[THINK]", "[/THINK]"],
        }
    }

    /// Whether the output for `prompt` starts inside the reasoning block.
    pub fn starts_in_reasoning(self, prompt: &str) -> bool {
        let [open_tag, close_tag] = self.tags();
        let prompt = prompt.trim_end();
        prompt.ends_with(open_tag) || (self == Self::DeepseekR1 && !prompt.ends_with(close_tag))
    }
}

/// Reasoning parser settings of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReasoningConfig {
    /// The model's reasoning tags.
    pub format: ReasoningFormat,
    /// The output starts with reasoning even without an opening tag.
    pub starts_in_reasoning: bool,
}

/// Streaming reasoning parser for one choice.
#[derive(Debug)]
pub(super) struct ReasoningParser {
    starts_in_reasoning: bool,
    state: ParserState,
    open_tag: TagScanner,
    close_tag: TagScanner,
    /// Text that is buffered until later input determines whether to emit it.
    pending: String,
    bytes_read: usize,
    counter: ReasoningTokenCounter,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParserState {
    /// Only whitespace or a partial opening tag so far.
    Start,
    /// Skipping whitespace before the reasoning.
    AfterOpenTag,
    Reasoning,
    /// Skipping whitespace before the content.
    AfterCloseTag,
    Content,
}

/// Counts tokens that start inside the reasoning block, including its closing tag.
#[derive(Debug, Default)]
struct ReasoningTokenCounter {
    count: u64,
    /// Byte offsets of tokens that have not been parsed yet.
    starts: VecDeque<usize>,
}

impl ReasoningParser {
    pub(super) fn new(config: ReasoningConfig) -> Self {
        let tags = config.format.tags();
        Self {
            starts_in_reasoning: config.starts_in_reasoning,
            state: ParserState::Start,
            open_tag: TagScanner::new(&tags[..1]),
            close_tag: TagScanner::new(&tags[1..]),
            pending: String::new(),
            bytes_read: 0,
            counter: ReasoningTokenCounter::default(),
        }
    }

    /// Whether all remaining output is content.
    pub(super) fn is_done(&self) -> bool {
        self.state == ParserState::Content
    }

    pub(super) fn num_tokens(&self) -> u64 {
        self.counter.count
    }

    /// Records that a token starts at byte offset `start` of the output, for counting reasoning
    /// tokens.
    pub(super) fn record_token(&mut self, start: usize) {
        if matches!(
            self.state,
            ParserState::Start | ParserState::AfterOpenTag | ParserState::Reasoning
        ) {
            self.counter.starts.push_back(start);
        }
    }

    /// Appends reasoning to `delta` and everything else to `content`.
    pub(super) fn push(&mut self, text: &str, delta: &mut ChoiceDelta, content: &mut String) {
        for (offset, c) in text.char_indices() {
            if self.is_done() {
                content.push_str(&text[offset..]);
                break;
            }
            self.bytes_read += c.len_utf8();
            self.push_char(c, delta, content);
        }
        self.counter.advance_to(self.bytes_read);
    }

    /// Flushes buffered text at the end of the output.
    pub(super) fn finish(&mut self, delta: &mut ChoiceDelta, content: &mut String) {
        match self.state {
            ParserState::Start => {
                self.open_tag.finish(&mut self.pending);
                self.start_without_tag(delta, content);
            }
            ParserState::AfterOpenTag | ParserState::Reasoning => {
                let mut text = String::new();
                self.close_tag.finish(&mut text);
                self.push_reasoning(&text, delta);
            }
            ParserState::AfterCloseTag | ParserState::Content => {}
        }
    }

    fn push_char(&mut self, c: char, delta: &mut ChoiceDelta, content: &mut String) {
        match self.state {
            ParserState::Start => {
                if self.open_tag.push(c, &mut self.pending).is_some() {
                    self.pending.clear();
                    self.state = ParserState::AfterOpenTag;
                } else if !self.pending.trim_start().is_empty() {
                    self.open_tag.finish(&mut self.pending);
                    self.start_without_tag(delta, content);
                }
            }
            ParserState::AfterOpenTag | ParserState::Reasoning => {
                let mut text = String::new();
                let closed = self.close_tag.push(c, &mut text).is_some();
                self.push_reasoning(&text, delta);
                if closed {
                    self.pending.clear();
                    self.state = ParserState::AfterCloseTag;
                    self.counter.end(self.bytes_read);
                }
            }
            ParserState::AfterCloseTag if c.is_whitespace() => {}
            ParserState::AfterCloseTag | ParserState::Content => {
                self.state = ParserState::Content;
                content.push(c);
            }
        }
    }

    /// Handles output that does not begin with the opening tag: the buffered text is reasoning if
    /// `starts_in_reasoning` is set, and content otherwise.
    fn start_without_tag(&mut self, delta: &mut ChoiceDelta, content: &mut String) {
        let pending = std::mem::take(&mut self.pending);
        if self.starts_in_reasoning {
            self.state = ParserState::AfterOpenTag;
            pending
                .chars()
                .for_each(|c| self.push_char(c, delta, content));
        } else {
            self.state = ParserState::Content;
            self.counter = ReasoningTokenCounter::default();
            content.push_str(&pending);
        }
    }

    fn push_reasoning(&mut self, text: &str, delta: &mut ChoiceDelta) {
        for c in text.chars() {
            if !c.is_whitespace() {
                delta.reasoning.push_str(&self.pending);
                delta.reasoning.push(c);
                self.pending.clear();
                self.state = ParserState::Reasoning;
            } else if self.state == ParserState::Reasoning {
                self.pending.push(c);
            }
        }
    }
}

impl ReasoningTokenCounter {
    fn advance_to(&mut self, offset: usize) {
        while self.starts.front().is_some_and(|start| *start < offset) {
            self.starts.pop_front();
            self.count += 1;
        }
    }

    /// Stops counting at `offset`.
    fn end(&mut self, offset: usize) {
        self.advance_to(offset);
        self.starts.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the reasoning, content and reasoning token count, with one token per character.
    fn parse(format: ReasoningFormat, prompt: &str, text: &str) -> (String, String, u64) {
        let mut parser = ReasoningParser::new(ReasoningConfig {
            format,
            starts_in_reasoning: format.starts_in_reasoning(prompt),
        });
        let mut delta = ChoiceDelta::default();
        let mut content = String::new();
        for (offset, c) in text.char_indices() {
            parser.record_token(offset);
            parser.push(c.encode_utf8(&mut [0; 4]), &mut delta, &mut content);
        }
        parser.finish(&mut delta, &mut content);
        (delta.reasoning, content, parser.num_tokens())
    }

    #[test]
    fn extracts_reasoning_between_tags() {
        use ReasoningFormat::{DeepseekR1, Mistral, Qwen3};
        let tagged = "<think>\nhm <b>\n</think>\n\nYes. </think>";
        let cases = [
            (Qwen3, "", tagged, ("hm <b>", "Yes. </think>", 23)),
            (Qwen3, "a<think>\n", "hm</think> Yes", ("hm", "Yes", 10)),
            (Qwen3, "a<think>\n", "</think>Yes", ("", "Yes", 8)),
            (
                Qwen3,
                "a<think></think>",
                " <thin air",
                ("", " <thin air", 0),
            ),
            (Qwen3, "", "\n<think>cut </thi", ("cut </thi", "", 17)),
            (Qwen3, "", "<thi", ("", "<thi", 0)),
            (DeepseekR1, "", "hm</think>Yes", ("hm", "Yes", 10)),
            (DeepseekR1, "", tagged, ("hm <b>", "Yes. </think>", 23)),
            (Mistral, "", "[THINK]hm[/THINK]Yes", ("hm", "Yes", 17)),
        ];
        for (format, prompt, text, (reasoning, content, tokens)) in cases {
            assert_eq!(
                parse(format, prompt, text),
                (reasoning.into(), content.into(), tokens),
                "{format:?} {text:?}"
            );
        }
    }
}
