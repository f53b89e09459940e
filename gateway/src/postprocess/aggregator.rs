//! All answers of one prompt, and the fold that turns their pieces into a whole reply.
//!
//! A streamed reply writes the pieces, a unary reply folds them: there is no second way to an answer.

use std::sync::Arc;

use starling_protocol::generate::GenerateFrame;
use starling_protocol::sampling::FinishReason;
use thiserror::Error;

use super::ChoiceText;
use super::Finish;
use super::Piece;
use super::TextRules;
use super::TokenEntry;

/// A frame that is not part of a good answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum FrameFault {
    /// More answers than were asked for.
    #[error("the worker sent answer {0}, which was not asked for")]
    UnknownChoice(u32),
    /// The engine gave up on the request.
    #[error("the engine failed on this request")]
    EngineFailed,
    /// The worker cancelled it without being asked.
    #[error("the worker cancelled this request")]
    Cancelled,
}

/// The answers to one prompt while they grow. Each has its own state; they share nothing that changes.
#[derive(Debug)]
pub struct Answers {
    choices: Vec<ChoiceText>,
    open: usize,
    cached_tokens: Option<u32>,
}

impl Answers {
    /// `choices` answers without tokens.
    #[must_use]
    pub fn new(rules: &Arc<TextRules>, choices: u32) -> Self {
        let choices: Vec<_> = (0..choices).map(|_| ChoiceText::new(rules.clone())).collect();
        Self { open: choices.len(), choices, cached_tokens: None }
    }

    /// Takes a frame and appends what it shows to `out`, which belongs to answer `frame.choice`.
    pub fn absorb(&mut self, frame: &GenerateFrame, out: &mut Piece) -> Result<(), FrameFault> {
        match frame.finish {
            Some(FinishReason::Error) => return Err(FrameFault::EngineFailed),
            Some(FinishReason::Cancelled) => return Err(FrameFault::Cancelled),
            Some(FinishReason::Stop | FinishReason::Length) | None => {}
        }
        let choice = self.choices.get_mut(frame.choice as usize).ok_or(FrameFault::UnknownChoice(frame.choice))?;
        // Later answers find the prompt cached by the first, so only the first tells what the prompt cost.
        if frame.choice == 0 && self.cached_tokens.is_none() {
            self.cached_tokens = frame.cached_tokens;
        }
        let was_open = choice.finish().is_none();
        choice.push(&frame.tokens, frame.finish, out);
        if was_open && choice.finish().is_some() {
            self.open -= 1;
        }
        Ok(())
    }

    /// True when every answer has ended.
    #[must_use]
    pub fn done(&self) -> bool {
        self.open == 0
    }

    /// Whether one choice has a finish reason.
    #[must_use]
    pub fn is_finished(&self, choice: u32) -> bool {
        self.choices.get(choice as usize).is_some_and(|choice| choice.finish().is_some())
    }

    /// Prompt tokens that came from a cache.
    #[must_use]
    pub fn cached_tokens(&self) -> u64 {
        u64::from(self.cached_tokens.unwrap_or(0))
    }

    /// Tokens of all answers.
    #[must_use]
    pub fn completion_tokens(&self) -> u64 {
        self.choices.iter().map(ChoiceText::tokens).sum()
    }

    /// Of these, spent on thoughts.
    #[must_use]
    pub fn reasoning_tokens(&self) -> u64 {
        self.choices.iter().map(ChoiceText::reasoning_tokens).sum()
    }
}

/// One whole tool call.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct ToolCall {
    /// The tool.
    pub name: String,
    /// Its arguments, as the model wrote them: JSON, unless the answer was cut or the model erred.
    pub arguments: String,
}

/// One whole answer.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct Answer {
    /// Its text.
    pub text: String,
    /// What the model thought before.
    pub reasoning: String,
    /// Its tool calls.
    pub calls: Vec<ToolCall>,
    /// Its tokens, when log-probabilities were asked for.
    pub entries: Vec<TokenEntry>,
    /// Why it ended.
    pub finish: Option<Finish>,
}

/// The fold of a stream: one [`Answer`] per choice, in order.
#[derive(Debug, Clone, PartialEq)]
pub struct Transcript {
    /// The answers.
    pub answers: Vec<Answer>,
}

impl Transcript {
    /// `choices` empty answers.
    #[must_use]
    pub fn new(choices: usize) -> Self {
        Self { answers: vec![Answer::default(); choices] }
    }

    /// Appends a piece to its answer.
    pub fn absorb(&mut self, choice: usize, piece: &mut Piece) {
        let Some(answer) = self.answers.get_mut(choice) else { return };
        answer.text.push_str(&piece.text);
        answer.reasoning.push_str(&piece.reasoning);
        for news in piece.calls.drain(..) {
            if let Some(name) = news.name {
                answer.calls.push(ToolCall { name, arguments: String::new() });
            }
            if let Some(call) = answer.calls.get_mut(news.index as usize) {
                call.arguments.push_str(&news.arguments);
            }
        }
        answer.entries.append(&mut piece.entries);
        answer.finish = answer.finish.or(piece.finish);
    }
}

#[cfg(test)]
mod tests;
