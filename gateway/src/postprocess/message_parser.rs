//! The parts of a chat answer: thoughts first, then text and tool calls.
//!
//! Behind the stop search, so that a stop text ends an answer wherever it stands. Without rules, all is text.

use super::Finish;
use super::Piece;
use super::reasoning_parser::ReasoningRules;
use super::reasoning_parser::Thoughts;
use super::tool_parsers::ToolRules;
use super::tool_parsers::ToolText;

/// How the text of a request's answers is read.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MessageRules {
    /// Part the thoughts from the answer.
    pub reasoning: Option<ReasoningRules>,
    /// Read tool calls.
    pub tools: Option<ToolRules>,
}

impl MessageRules {
    /// The marks that an answer is searched for.
    #[must_use]
    pub fn marks(&self) -> Vec<&'static str> {
        let reasoning = self.reasoning.iter().flat_map(|rules| rules.format.marks());
        reasoning.chain(self.tools.iter().flat_map(|rules| rules.format.marks())).copied().collect()
    }
}

/// One answer while it grows.
#[derive(Debug)]
pub(super) struct Message {
    thoughts: Option<Thoughts>,
    tools: Option<ToolText>,
}

impl Message {
    /// An answer without text.
    pub(super) fn new(rules: &MessageRules) -> Self {
        Self { thoughts: rules.reasoning.map(Thoughts::new), tools: rules.tools.as_ref().map(ToolText::new) }
    }

    /// Tokens of its thoughts.
    pub(super) fn reasoning_tokens(&self) -> u64 {
        self.thoughts.as_ref().map_or(0, Thoughts::tokens)
    }

    /// A token comes whose text begins at this byte.
    pub(super) fn token(&mut self, start: usize) {
        if let Some(thoughts) = &mut self.thoughts {
            thoughts.token(start);
        }
    }

    /// Reads on. True when the answer may say no more.
    pub(super) fn push(&mut self, text: &str, piece: &mut Piece) -> bool {
        let Some(thoughts) = self.thoughts.as_mut().filter(|thoughts| !thoughts.over()) else {
            return self.speak(text, piece);
        };
        let mut spoken = String::new();
        thoughts.push(text, piece, &mut spoken);
        self.speak(&spoken, piece)
    }

    /// The text is over, by `finish`; says what the client is told. An answer that was cut has what was there.
    pub(super) fn finish(&mut self, finish: Finish, piece: &mut Piece) -> Finish {
        if let Some(thoughts) = &mut self.thoughts {
            let mut spoken = String::new();
            thoughts.finish(piece, &mut spoken);
            self.speak(&spoken, piece);
        }
        let cut = finish == Finish::Length;
        let calls = self.tools.as_mut().is_some_and(|tools| tools.finish(cut, piece));
        if calls && !cut { Finish::ToolCalls } else { finish }
    }

    fn speak(&mut self, text: &str, piece: &mut Piece) -> bool {
        match &mut self.tools {
            Some(tools) => tools.push(text, piece),
            None => {
                piece.text.push_str(text);
                false
            }
        }
    }
}
