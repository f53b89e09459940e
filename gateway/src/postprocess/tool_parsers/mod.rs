//! Tool calls in the text of an answer: a file for each way in which models write them.
//!
//! [`ToolFormat`] says which ways there are. A parser takes an answer character by character, so that it cannot matter how
//! the text was cut; `Sink` has the rules that hold for all of them.
//! Never: a parser repairs or drops what a model wrote. What turns out to be no call is text.

mod parser;
mod deepseek;
mod glm;
mod hermes;
mod json;
mod llama;
mod mistral;
mod qwen_coder;
#[cfg(test)]
mod tests;
mod xml_arguments;

pub use parser::Tool;
use parser::Parser;
use parser::Calls;
use parser::Sink;
use std::fmt::Debug;
use std::str::FromStr;
use std::sync::Arc;

use serde::Deserialize;
use serde::Serialize;

use super::Piece;
use super::UnknownParser;


/// A way to write tool calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToolFormat {
    /// `<tool_call>{"name": …, "arguments": …}</tool_call>`: Hermes, Qwen 2.5 and 3, SmolLM.
    Hermes,
    /// `{"name": …, "parameters": …}` without a mark: Llama 3.
    Llama3Json,
    /// `[TOOL_CALLS]`, then a JSON list, or a name and its arguments.
    Mistral,
    /// `<function=NAME><parameter=KEY>VALUE</parameter></function>`: Qwen 3 Coder.
    Qwen3Coder,
    /// `<｜tool▁calls▁begin｜>`: DeepSeek V3, V3.1 and R1.
    DeepseekV3,
    /// `<tool_call>NAME<arg_key>KEY</arg_key><arg_value>VALUE</arg_value></tool_call>`: GLM 4.5 and later.
    Glm45,
}

impl ToolFormat {
    /// All, by the names that vLLM gives them.
    pub const NAMES: [(&str, Self); 6] = [
        ("hermes", Self::Hermes),
        ("llama3_json", Self::Llama3Json),
        ("mistral", Self::Mistral),
        ("qwen3_coder", Self::Qwen3Coder),
        ("deepseek_v3", Self::DeepseekV3),
        ("glm45", Self::Glm45),
    ];

    /// What begins or parts calls. Where these are control tokens, a parser needs them in the text.
    #[must_use]
    pub const fn marks(self) -> &'static [&'static str] {
        match self {
            Self::Hermes => hermes::MARKS,
            Self::Llama3Json => llama::MARKS,
            Self::Mistral => mistral::MARKS,
            Self::Qwen3Coder => qwen_coder::MARKS,
            Self::DeepseekV3 => deepseek::MARKS,
            Self::Glm45 => glm::MARKS,
        }
    }

    fn parser(self, offered: &Arc<[Tool]>) -> Box<dyn Parser> {
        match self {
            Self::Hermes => Box::new(hermes::Hermes::default()),
            Self::Llama3Json => Box::new(llama::Llama::new(offered.clone())),
            Self::Mistral => Box::new(mistral::Mistral::default()),
            Self::Qwen3Coder => Box::new(qwen_coder::QwenCoder::new(offered.clone())),
            Self::DeepseekV3 => Box::new(deepseek::DeepSeek::default()),
            Self::Glm45 => Box::new(glm::Glm::new(offered.clone())),
        }
    }
}

impl FromStr for ToolFormat {
    type Err = UnknownParser;

    fn from_str(text: &str) -> Result<Self, UnknownParser> {
        Self::NAMES.iter().find(|(name, _)| *name == text).map(|(_, format)| *format).ok_or(UnknownParser)
    }
}

/// How the calls of a request's answers are read.
#[derive(Debug, Clone, PartialEq)]
pub struct ToolRules {
    /// How the model writes them.
    pub format: ToolFormat,
    /// The tools of the request.
    pub offered: Arc<[Tool]>,
    /// An answer ends with its first call.
    pub one: bool,
}


/// The calls of one answer while it grows.
#[derive(Debug)]
pub(crate) struct ToolText {
    parser: Box<dyn Parser>,
    one: bool,
    calls: Calls,
}



impl ToolText {
    /// An answer without text.
    pub(crate) fn new(rules: &ToolRules) -> Self {
        Self { parser: rules.format.parser(&rules.offered), one: rules.one, calls: Calls::default() }
    }

    /// Reads on. True when the answer has the one call that it may have.
    pub(crate) fn push(&mut self, text: &str, piece: &mut Piece) -> bool {
        for c in text.chars() {
            self.parser.push(c, &mut Sink { calls: &mut self.calls, piece });
            if self.one && self.calls.begun > 0 && !self.calls.open {
                return true;
            }
        }
        false
    }

    /// The text is over; `cut` when it was not the model that ended it. True when there are calls.
    pub(crate) fn finish(&mut self, cut: bool, piece: &mut Piece) -> bool {
        let mut sink = Sink { calls: &mut self.calls, piece };
        self.parser.finish(&mut sink);
        if !cut {
            sink.end();
        }
        if self.calls.begun == 0 {
            piece.text.push_str(&std::mem::take(&mut self.calls.space));
        }
        self.calls.begun > 0
    }
}

