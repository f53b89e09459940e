//! Separates reasoning from the rest of a model's output, and counts its tokens.

mod channels;
mod format;
mod tagged;

use std::collections::VecDeque;

use channels::ChannelParser;
pub use format::{ReasoningConfig, ReasoningFormat};
use tagged::TaggedParser;

/// Streaming reasoning parser for one choice.
#[derive(Debug)]
pub(super) struct ReasoningParser {
    syntax: Syntax,
    bytes_read: usize,
    /// Byte offsets of tokens that are not yet known to be reasoning or content.
    token_starts: VecDeque<usize>,
    num_tokens: u64,
}

#[derive(Debug)]
enum Syntax {
    Tagged(TaggedParser),
    Channels(ChannelParser),
}

/// The buffers that a parser appends to. Tool calls are part of `content`.
pub(super) struct SplitOutput<'a> {
    pub(super) reasoning: &'a mut String,
    pub(super) content: &'a mut String,
}

/// The part of the output that a parser is reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Section {
    /// A partial tag or header, which belongs to the section that follows.
    Undecided,
    Reasoning,
    Content,
}

impl ReasoningParser {
    /// Any of `call_prefixes` ends the reasoning and starts the content.
    pub(super) fn new(config: ReasoningConfig, call_prefixes: &'static [&'static str]) -> Self {
        let syntax = match config.format {
            ReasoningFormat::Harmony | ReasoningFormat::Muse => {
                Syntax::Channels(ChannelParser::new(config))
            }
            _ => Syntax::Tagged(TaggedParser::new(config, call_prefixes)),
        };
        Self {
            syntax,
            bytes_read: 0,
            token_starts: VecDeque::new(),
            num_tokens: 0,
        }
    }

    /// Whether all remaining output is content, unchanged.
    pub(super) fn is_done(&self) -> bool {
        matches!(&self.syntax, Syntax::Tagged(parser) if parser.is_done())
    }

    /// Returns, once, the format's tags if the content began without a closing tag.
    pub(super) fn take_unclosed_tags(&mut self) -> Option<&'static [&'static str; 2]> {
        match &mut self.syntax {
            Syntax::Tagged(parser) => parser.unclosed_tags.take(),
            Syntax::Channels(_) => None,
        }
    }

    /// The tokens that start inside reasoning, including its delimiters.
    pub(super) fn num_tokens(&self) -> u64 {
        self.num_tokens
    }

    /// Records that a token starts at byte offset `start` of the output.
    pub(super) fn record_token(&mut self, start: usize) {
        if !self.is_done() {
            self.token_starts.push_back(start);
        }
    }

    pub(super) fn push(&mut self, text: &str, out: &mut SplitOutput<'_>) {
        for c in text.chars() {
            let before = self.section();
            match &mut self.syntax {
                Syntax::Tagged(parser) => parser.push(c, out),
                Syntax::Channels(parser) => parser.push(c, out),
            }
            self.bytes_read += c.len_utf8();
            self.count_tokens(before);
        }
    }

    /// Flushes buffered text at the end of the output.
    pub(super) fn finish(&mut self, out: &mut SplitOutput<'_>) {
        match &mut self.syntax {
            Syntax::Tagged(parser) => parser.finish(out),
            Syntax::Channels(parser) => parser.finish(out),
        }
    }

    fn section(&self) -> Section {
        match &self.syntax {
            Syntax::Tagged(parser) => parser.section(),
            Syntax::Channels(parser) => parser.section(),
        }
    }

    /// Attributes the tokens read so far, given the section before the latest character.
    fn count_tokens(&mut self, before: Section) {
        let section = match before {
            Section::Undecided => self.section(),
            decided => decided,
        };
        while section != Section::Undecided
            && self
                .token_starts
                .front()
                .is_some_and(|start| *start < self.bytes_read)
        {
            self.token_starts.pop_front();
            self.num_tokens += u64::from(section == Section::Reasoning);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the reasoning, content and reasoning token count, with one token per character.
    fn parse(format: ReasoningFormat, prompt: &str, text: &str) -> (String, String, u64) {
        let mut parser = ReasoningParser::new(
            ReasoningConfig {
                format,
                starts_in_reasoning: format.starts_in_reasoning(prompt),
            },
            &[],
        );
        let mut reasoning = String::new();
        let mut content = String::new();
        let mut out = SplitOutput {
            reasoning: &mut reasoning,
            content: &mut content,
        };
        for (offset, c) in text.char_indices() {
            parser.record_token(offset);
            parser.push(c.encode_utf8(&mut [0; 4]), &mut out);
        }
        parser.finish(&mut out);
        (reasoning, content, parser.num_tokens())
    }

    #[test]
    fn markup_never_reaches_the_content() {
        use ReasoningFormat::{Gemma4, Granite, Harmony, KimiK3, MinimaxM3, Muse};
        let cases = [
            (Gemma4, "<|channel>thought\nhm\n<channel|>Yes", "hm"),
            (Granite, "<think>hm</think><response>Yes</response>", "hm"),
            (MinimaxM3, "</mm:think>Yes", ""),
            (
                KimiK3,
                "<|open|>response<|sep|>Yes<|close|>response<|sep|>",
                "",
            ),
            (
                Muse,
                " to=self<|message|>hm<|eom|><|start|>assistant to=user<|message|>Yes",
                "hm",
            ),
            (
                Harmony,
                "<|channel|>analysis<|message|>hm<|channel|>final<|message|>Yes",
                "hm",
            ),
            (Harmony, "Yes<|end|><|start|>assis", ""),
        ];

        for (format, text, expected) in cases {
            let (reasoning, content, _) = parse(format, "", text);
            assert_eq!((&*reasoning, &*content), (expected, "Yes"), "{text}");
        }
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
