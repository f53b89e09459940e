//! Splits chat output into reasoning, content and tool calls.
//!
//! Runs after stop string matching, so a stop string ends the output in any of the three.

use super::reasoning_parser::{ReasoningConfig, ReasoningParser};
use super::tool_parsers::{ToolCallExtractor, ToolParserConfig};
use super::{ChoiceDelta, ChoiceFinishReason};

/// The parsers of a request. By default, all output is content.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MessageParserConfig {
    /// Enables reasoning extraction.
    pub reasoning: Option<ReasoningConfig>,
    /// Enables tool call parsing.
    pub tools: Option<ToolParserConfig>,
}

impl MessageParserConfig {
    /// Returns the tags that the enabled parsers scan for.
    pub fn tags(&self) -> Vec<&'static str> {
        let tools = self.tools.iter().flat_map(|config| config.format.tags());
        let reasoning = self.reasoning.map(|config| *config.format.tags());
        reasoning
            .into_iter()
            .flatten()
            .chain(tools.copied())
            .collect()
    }
}

/// Parsing state of one choice.
#[derive(Debug)]
pub(super) struct MessageParser {
    reasoning: Option<ReasoningParser>,
    tools: Option<ToolCallExtractor>,
}

impl MessageParser {
    pub(super) fn new(config: &MessageParserConfig) -> Self {
        Self {
            reasoning: config.reasoning.map(ReasoningParser::new),
            tools: config.tools.as_ref().map(ToolCallExtractor::new),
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

    /// Parses `text` into `delta`. Returns true if generation must stop because only one tool call
    /// is allowed and it is complete.
    pub(super) fn push(&mut self, text: &str, delta: &mut ChoiceDelta) -> bool {
        let Some(reasoning) = self.reasoning.as_mut().filter(|parser| !parser.is_done()) else {
            return self.push_content(text, delta);
        };
        let mut content = String::new();
        reasoning.push(text, delta, &mut content);
        self.push_content(&content, delta)
    }

    /// Flushes the parsers and returns the finish reason to report.
    pub(super) fn finish(
        &mut self,
        finish: ChoiceFinishReason,
        delta: &mut ChoiceDelta,
    ) -> ChoiceFinishReason {
        if let Some(reasoning) = &mut self.reasoning {
            let mut content = String::new();
            reasoning.finish(delta, &mut content);
            self.push_content(&content, delta);
        }
        let truncated = finish == ChoiceFinishReason::Length;
        if let Some(tools) = &mut self.tools
            && tools.finish(truncated, delta)
            && !truncated
        {
            ChoiceFinishReason::ToolCalls
        } else {
            finish
        }
    }

    fn push_content(&mut self, text: &str, delta: &mut ChoiceDelta) -> bool {
        match &mut self.tools {
            Some(tools) => tools.push(text, delta),
            None => {
                delta.text.push_str(text);
                false
            }
        }
    }
}
