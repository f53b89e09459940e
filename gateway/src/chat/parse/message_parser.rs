//! Splits chat output into reasoning, content and tool calls.
//!
//! Reasoning is removed first, so stop strings apply only to content and tool calls.

use super::reasoning_parser::{ReasoningConfig, ReasoningFormat, ReasoningParser, SplitOutput};
use super::stray_tag::StrayTagFilter;
use super::tool_parsers::{ToolCallExtractor, ToolParserConfig};
use super::{ChoiceDelta, ChoiceFinishReason};

/// The parsers of a request. By default, all output is content.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MessageParserConfig {
    /// Enables reasoning extraction.
    pub reasoning: Option<ReasoningConfig>,
    /// Enables tool call parsing.
    pub tools: Option<ToolParserConfig>,
    /// A constraint defines the content, so no reasoning tag is removed from it.
    pub has_constrained_content: bool,
}

impl MessageParserConfig {
    /// Returns the tags that the enabled parsers scan for.
    pub fn tags(&self) -> Vec<&'static str> {
        let tools = self.tools.iter().flat_map(|config| config.format.tags());
        let reasoning = self.reasoning.iter().map(|config| config.format);
        let reasoning =
            reasoning.flat_map(|format| format.tags().iter().chain(format.framing_tags()));
        reasoning.chain(tools).copied().collect()
    }

    /// Returns the special tokens that end the turn even if the model does not list them as EOS.
    pub fn stop_tokens(&self) -> &'static [&'static str] {
        match self.reasoning.map(|config| config.format) {
            Some(ReasoningFormat::Harmony) => &["<|call|>", "<|return|>"],
            Some(ReasoningFormat::Gemma4) => &["<|tool_response>"],
            _ => &[],
        }
    }
}

/// Parsing state of one choice.
#[derive(Debug)]
pub(super) struct MessageParser {
    reasoning: Option<ReasoningParser>,
    tools: Option<ToolCallExtractor>,
    has_constrained_content: bool,
    /// Used without `tools`, which otherwise applies the filter.
    stray_tag: Option<StrayTagFilter>,
}

impl MessageParser {
    pub(super) fn new(config: &MessageParserConfig) -> Self {
        let call_prefixes = config
            .tools
            .as_ref()
            .map(|tools| tools.format.call_prefixes());
        let call_prefixes = call_prefixes.unwrap_or_default();
        Self {
            reasoning: config
                .reasoning
                .map(|config| ReasoningParser::new(config, call_prefixes)),
            tools: config.tools.as_ref().map(ToolCallExtractor::new),
            has_constrained_content: config.has_constrained_content,
            stray_tag: None,
        }
    }

    pub(super) fn reasoning_tokens(&self) -> u64 {
        self.reasoning
            .as_ref()
            .map_or(0, ReasoningParser::num_tokens)
    }

    /// Records that a token starts at byte offset `start` of the output, for counting reasoning
    /// tokens.
    pub(super) fn record_token(&mut self, start: usize) {
        if let Some(reasoning) = &mut self.reasoning {
            reasoning.record_token(start);
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.tools
            .as_ref()
            .is_some_and(ToolCallExtractor::has_failed)
    }

    /// Moves the reasoning in `text` to `delta`, leaving content and tool calls. `is_last` marks the
    /// end of the output.
    pub(super) fn extract_reasoning(
        &mut self,
        text: &mut String,
        is_last: bool,
        delta: &mut ChoiceDelta,
    ) {
        let Some(parser) = self.reasoning.as_mut().filter(|parser| !parser.is_done()) else {
            return;
        };

        let mut content = String::new();
        let mut out = SplitOutput {
            reasoning: &mut delta.reasoning,
            content: &mut content,
        };
        parser.push(text, &mut out);
        if is_last {
            parser.finish(&mut out);
        }
        text.clone_from(&content);

        if let Some(tags) = parser.take_unclosed_tags()
            && !self.has_constrained_content
        {
            let filter = StrayTagFilter::new(tags);
            match &mut self.tools {
                Some(tools) => tools.filter_content(filter),
                None => self.stray_tag = Some(filter),
            }
        }
    }

    /// Flushes the tool call parser and returns the finish reason to report. That is not
    /// `tool_calls` if a call is malformed, or if the token limit or a stop string cut it short.
    pub(super) fn finish(
        &mut self,
        finish: ChoiceFinishReason,
        matched_stop: bool,
        delta: &mut ChoiceDelta,
    ) -> ChoiceFinishReason {
        if let Some(filter) = &mut self.stray_tag {
            filter.finish(&mut delta.text);
        }
        let Some(tools) = &mut self.tools else {
            return finish;
        };

        let truncated = finish == ChoiceFinishReason::Length || (matched_stop && tools.in_call());
        let has_valid_calls = tools.finish(truncated, delta);
        for fallback in tools.fallbacks() {
            fallback.record();
        }

        if has_valid_calls && !truncated {
            ChoiceFinishReason::ToolCalls
        } else {
            finish
        }
    }

    /// Parses content and tool calls into `delta`. Returns true if generation must stop.
    pub(super) fn push_content(&mut self, text: &str, delta: &mut ChoiceDelta) -> bool {
        match (&mut self.tools, &mut self.stray_tag) {
            (Some(tools), _) => return tools.push(text, delta),
            (None, Some(filter)) => filter.push(text, &mut delta.text),
            (None, None) => delta.text.push_str(text),
        }
        false
    }
}
