//! Streaming tool call parsers, one per [`ToolFormat`].
//!
//! Parsers consume one character at a time, so chunk boundaries cannot affect the result. Output is
//! never repaired, and text that is not a call is emitted as content.

mod deepseek;
mod glm;
mod hermes;
mod json;
mod llama;
mod mistral;
mod parser;
mod qwen_coder;
#[cfg(test)]
mod tests;
mod xml_arguments;

use std::sync::Arc;

pub use parser::Tool;
use parser::{ToolCallSink, ToolCallState, ToolParser};
use serde::{Deserialize, Serialize};
use strum::{EnumString, VariantArray};

use super::ChoiceDelta;

/// A model's tool call syntax. Parses from the name of the matching vLLM parser.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, EnumString, VariantArray)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum ToolFormat {
    /// `<tool_call>{"name": …, "arguments": …}</tool_call>`: Hermes, Qwen 2.5 and 3, SmolLM.
    Hermes,
    /// `{"name": …, "parameters": …}` without tags: Llama 3.
    Llama3Json,
    /// `[TOOL_CALLS]`, then a JSON list, or a name and its arguments.
    Mistral,
    /// `<function=NAME><parameter=KEY>VALUE</parameter></function>`: Qwen 3 Coder.
    Qwen3Coder,
    /// `<｜tool▁calls▁begin｜>`: DeepSeek V3, V3.1 and R1.
    DeepseekV3,
    /// `<tool_call>NAME<arg_key>KEY</arg_key><arg_value>VALUE</arg_value></tool_call>`: GLM 4.5 and
    /// later.
    Glm45,
}

impl ToolFormat {
    /// Returns the format's delimiters, which detokenization must keep even if they are special
    /// tokens.
    pub const fn tags(self) -> &'static [&'static str] {
        match self {
            Self::Hermes => hermes::TAGS,
            Self::Llama3Json => llama::TAGS,
            Self::Mistral => mistral::TAGS,
            Self::Qwen3Coder => qwen_coder::TAGS,
            Self::DeepseekV3 => deepseek::TAGS,
            Self::Glm45 => glm::TAGS,
        }
    }

    fn new_parser(self, tools: &Arc<[Tool]>) -> Box<dyn ToolParser> {
        match self {
            Self::Hermes => Box::new(hermes::HermesParser::default()),
            Self::Llama3Json => Box::new(llama::LlamaParser::new(tools.clone())),
            Self::Mistral => Box::new(mistral::MistralParser::default()),
            Self::Qwen3Coder => Box::new(qwen_coder::QwenCoderParser::new(tools.clone())),
            Self::DeepseekV3 => Box::new(deepseek::DeepSeekParser::default()),
            Self::Glm45 => Box::new(glm::GlmParser::new(tools.clone())),
        }
    }
}

/// Tool call parser settings of a request.
#[derive(Debug, Clone, PartialEq)]
pub struct ToolParserConfig {
    /// The syntax to parse.
    pub format: ToolFormat,
    /// The tools of the request.
    pub tools: Arc<[Tool]>,
    /// Stop generating after the first tool call.
    pub single_call: bool,
}

/// Extracts tool calls from the output of one choice.
#[derive(Debug)]
pub(crate) struct ToolCallExtractor {
    parser: Box<dyn ToolParser>,
    single_call: bool,
    calls: ToolCallState,
}

impl ToolCallExtractor {
    pub(crate) fn new(config: &ToolParserConfig) -> Self {
        Self {
            parser: config.format.new_parser(&config.tools),
            single_call: config.single_call,
            calls: ToolCallState::default(),
        }
    }

    /// Parses `text` into `delta`. Returns true if `single_call` is set and the first tool call is
    /// complete.
    pub(crate) fn push(&mut self, text: &str, delta: &mut ChoiceDelta) -> bool {
        for c in text.chars() {
            let calls = &mut self.calls;
            self.parser.push(c, &mut ToolCallSink { calls, delta });
            if self.single_call && self.calls.count > 0 && !self.calls.in_call {
                return true;
            }
        }
        false
    }

    /// Flushes the parser and returns whether there were any calls. A truncated call is left
    /// incomplete.
    pub(crate) fn finish(&mut self, truncated: bool, delta: &mut ChoiceDelta) -> bool {
        let calls = &mut self.calls;
        let mut sink = ToolCallSink { calls, delta };
        self.parser.finish(&mut sink);
        if !truncated {
            sink.end_call();
        }
        if self.calls.count == 0 {
            delta
                .text
                .push_str(&std::mem::take(&mut self.calls.pending_whitespace));
        }
        self.calls.count > 0
    }
}
