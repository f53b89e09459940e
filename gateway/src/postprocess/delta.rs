//! Incremental output of one choice: text, reasoning, tool calls, logprobs and finish reason.

use starling_protocol::sampling::SampledToken;

/// Why an answer ended, as the client is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finish {
    /// An end-of-sequence token, a stop token or a stop text.
    Stop,
    /// The token budget or the context is used up.
    Length,
    /// As [`Finish::Stop`], and the answer calls tools.
    ToolCalls,
}

impl Finish {
    /// The word on the wire.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Length => "length",
            Self::ToolCalls => "tool_calls",
        }
    }
}

/// A token of the answer and where its text begins.
#[derive(Debug, Clone, PartialEq)]
pub struct TokenEntry {
    /// The token with its log-probabilities.
    pub token: SampledToken,
    /// Characters of the answer before it.
    pub char_offset: usize,
}

/// What was added to a tool call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallPiece {
    /// Which call of the answer, from 0.
    pub index: u32,
    /// The tool, when the call begins.
    pub name: Option<String>,
    /// More of its arguments, as the model wrote them.
    pub arguments: String,
}

/// What some tokens added to an answer.
#[derive(Debug, Default, PartialEq)]
pub struct Piece {
    /// New text, possibly none.
    pub text: String,
    /// New thoughts; they come before the text.
    pub reasoning: String,
    /// News of tool calls, in order.
    pub calls: Vec<CallPiece>,
    /// Entries of the tokens whose text is out, in order; empty unless asked for.
    pub entries: Vec<TokenEntry>,
    /// Set once, with the answer's last text.
    pub finish: Option<Finish>,
}

impl Piece {
    /// Empties it and keeps its memory.
    pub fn clear(&mut self) {
        self.text.clear();
        self.reasoning.clear();
        self.calls.clear();
        self.entries.clear();
        self.finish = None;
    }

    /// Nothing a client would want to see.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let silent = self.text.is_empty() && self.reasoning.is_empty() && self.calls.is_empty();
        silent && self.entries.is_empty() && self.finish.is_none()
    }
}
