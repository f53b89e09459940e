//! One answer: its tokens in, its text, log-probabilities and end out.

use super::delta::Finish;
use super::delta::TokenEntry;
use super::delta::Piece;
use std::collections::VecDeque;
use std::sync::Arc;

use starling_ids::TokenId;
use starling_protocol::sampling::FinishReason;
use starling_protocol::sampling::SampledToken;

use super::Decoding;
use super::Detokenizer;
use super::MessageRules;
use super::message_parser::Message;
use super::stop_strings::StopMatcher;

/// What all answers of one request share.
#[derive(Debug)]
pub struct TextRules {
    /// How tokens become bytes.
    pub decoding: Arc<Decoding>,
    /// Texts that end an answer; not shown. None of them empty.
    pub stops: Arc<[String]>,
    /// Stop texts are looked for only behind this many tokens.
    pub tokens_min: u32,
    /// Leave control tokens out of the text.
    pub skip_special: bool,
    /// But for these, which `message` looks for.
    pub shown: Arc<[TokenId]>,
    /// Keep an entry per token.
    pub logprobs: bool,
    /// What parts the text has.
    pub message: MessageRules,
}







/// An entry whose text is not out yet.
#[derive(Debug)]
struct Waiting {
    entry: TokenEntry,
    /// Where its text begins, in bytes of the decoded answer.
    start: usize,
}

/// The state of one answer.
#[derive(Debug)]
pub struct ChoiceText {
    rules: Arc<TextRules>,
    detokenizer: Detokenizer,
    stop: StopMatcher,
    message: Message,
    /// Bytes and characters decoded, held-back ones included.
    decoded: usize,
    decoded_chars: usize,
    /// Bytes handed out.
    released: usize,
    waiting: VecDeque<Waiting>,
    scratch: String,
    /// Text behind the stop search.
    passed: String,
    tokens: u64,
    finish: Option<Finish>,
}

impl ChoiceText {
    /// An answer without tokens.
    #[must_use]
    pub fn new(rules: Arc<TextRules>) -> Self {
        Self {
            detokenizer: Detokenizer::new(rules.decoding.clone(), rules.skip_special).showing(rules.shown.clone()),
            stop: StopMatcher::new(rules.stops.clone()),
            message: Message::new(&rules.message),
            decoded: 0,
            decoded_chars: 0,
            released: 0,
            waiting: VecDeque::new(),
            scratch: String::new(),
            passed: String::new(),
            tokens: 0,
            finish: None,
            rules,
        }
    }

    /// Tokens so far, up to and including the one that ended the answer.
    #[must_use]
    pub fn tokens(&self) -> u64 {
        self.tokens
    }

    /// Of these, spent on thoughts.
    #[must_use]
    pub fn reasoning_tokens(&self) -> u64 {
        self.message.reasoning_tokens()
    }

    /// Set when the answer is over.
    #[must_use]
    pub fn finish(&self) -> Option<Finish> {
        self.finish
    }

    /// Takes new tokens and appends what they show to `out`. After the end, does nothing.
    ///
    /// With [`FinishReason::Stop`] the last token is the one that ended the answer: counted, never shown.
    pub fn push(&mut self, tokens: &[SampledToken], finish: Option<FinishReason>, out: &mut Piece) {
        for (index, token) in tokens.iter().enumerate() {
            if self.finish.is_some() {
                return;
            }
            self.tokens += 1;
            if finish == Some(FinishReason::Stop) && index + 1 == tokens.len() {
                break;
            }
            self.push_token(token, out);
        }
        if self.finish.is_some() {
            return;
        }
        match finish {
            Some(FinishReason::Stop) => self.end(Finish::Stop, out),
            Some(FinishReason::Length) => self.end(Finish::Length, out),
            // The caller turns these into errors before they come here.
            Some(FinishReason::Cancelled | FinishReason::Error) | None => {}
        }
    }

    fn push_token(&mut self, token: &SampledToken, out: &mut Piece) {
        if self.rules.logprobs {
            let entry = TokenEntry { token: token.clone(), char_offset: self.decoded_chars };
            self.waiting.push_back(Waiting { entry, start: self.decoded });
        }
        self.message.token(self.decoded);
        self.scratch.clear();
        self.detokenizer.push(token.id, &mut self.scratch);
        let stopped = self.release(out);
        self.release_entries(self.released, out);
        if stopped {
            // Tokens that begin at or behind the cut show nothing of themselves.
            self.waiting.clear();
            self.over(Finish::Stop, out);
        }
    }

    /// Sends `scratch` through the stop search. True when the text ends there.
    fn release(&mut self, out: &mut Piece) -> bool {
        self.decoded += self.scratch.len();
        if self.rules.logprobs {
            self.decoded_chars += self.scratch.chars().count();
        }
        self.passed.clear();
        let searched = self.tokens > u64::from(self.rules.tokens_min);
        let stopped = if searched {
            self.stop.push(&self.scratch, &mut self.passed)
        } else {
            self.passed.push_str(&self.scratch);
            false
        };
        self.released += self.passed.len();
        self.message.push(&self.passed, out) || stopped
    }

    fn release_entries(&mut self, end: usize, out: &mut Piece) {
        while let Some(first) = self.waiting.front()
            && first.start < end
        {
            out.entries.extend(self.waiting.pop_front().map(|waiting| waiting.entry));
        }
    }

    fn end(&mut self, finish: Finish, out: &mut Piece) {
        self.scratch.clear();
        self.detokenizer.finish(&mut self.scratch);
        if self.release(out) {
            self.release_entries(self.released, out);
            self.waiting.clear();
        } else {
            self.passed.clear();
            self.stop.finish(&mut self.passed);
            self.message.push(&self.passed, out);
            self.release_entries(usize::MAX, out);
        }
        self.over(finish, out);
    }

    fn over(&mut self, finish: Finish, out: &mut Piece) {
        self.finish = Some(self.message.finish(finish, out));
        out.finish = self.finish;
    }
}
