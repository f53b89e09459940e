//! What a model thinks before it answers: the text between `<think>` and `</think>`.
//!
//! A template may have opened the thoughts in the prompt; otherwise they are there only when the answer begins with the
//! opening mark. White space around the marks belongs to neither side, as in the templates that write thoughts back
//! into a prompt.

use std::collections::VecDeque;
use std::str::FromStr;

use serde::Deserialize;
use serde::Serialize;

use super::Piece;
use super::UnknownParser;
use super::tag_scanner::Marks;

/// A way to mark thoughts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReasoningFormat {
    /// `<think>`; the answer begins with thoughts whether or not it says so: DeepSeek R1.
    DeepseekR1,
    /// `<think>`, in the answer or at the end of the prompt: Qwen 3, QwQ, SmolLM 3 and most others.
    Qwen3,
    /// `[THINK]`: Magistral, Ministral.
    Mistral,
}

impl ReasoningFormat {
    /// All, by the names that vLLM gives them.
    pub const NAMES: [(&str, Self); 3] =
        [("deepseek_r1", Self::DeepseekR1), ("qwen3", Self::Qwen3), ("mistral", Self::Mistral)];

    /// The way that a chat template knows, if any.
    #[must_use]
    pub fn of_template(source: &str) -> Option<Self> {
        let known = [("<think>", Self::Qwen3), ("[THINK]", Self::Mistral)];
        known.into_iter().find(|(mark, _)| source.contains(mark)).map(|(_, format)| format)
    }

    /// The opening and the closing mark.
    #[must_use]
    pub const fn marks(self) -> &'static [&'static str; 2] {
        match self {
            Self::DeepseekR1 | Self::Qwen3 => &["<think>", "</think>"],
            Self::Mistral => &["[THINK]", "[/THINK]"],
        }
    }

    /// True when an answer to this prompt begins inside the thoughts.
    #[must_use]
    pub fn begun_by(self, prompt: &str) -> bool {
        let [open, close] = self.marks();
        let prompt = prompt.trim_end();
        prompt.ends_with(open) || (self == Self::DeepseekR1 && !prompt.ends_with(close))
    }
}

impl FromStr for ReasoningFormat {
    type Err = UnknownParser;

    fn from_str(text: &str) -> Result<Self, UnknownParser> {
        Self::NAMES.iter().find(|(name, _)| *name == text).map(|(_, format)| *format).ok_or(UnknownParser)
    }
}

/// How the thoughts of a request's answers are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReasoningRules {
    /// How the model marks them.
    pub format: ReasoningFormat,
    /// The prompt has opened them.
    pub begun: bool,
}

/// The thoughts of one answer while it grows.
#[derive(Debug)]
pub(super) struct Thoughts {
    /// An answer without an opening mark begins with thoughts all the same.
    begun: bool,
    place: Place,
    open: Marks,
    close: Marks,
    /// What is shown only when more follows.
    held: String,
    /// Bytes read.
    read: usize,
    tokens: TokenCount,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    /// Nothing but white space yet, or the beginning of a mark.
    Before,
    /// Behind the opening mark; white space is left out until the first thought.
    Opened,
    Inside,
    /// Behind the closing mark; white space is left out until the answer.
    Closed,
    Over,
}

/// Counts the tokens whose text begins within the thoughts, the closing mark included.
#[derive(Debug, Default)]
struct TokenCount {
    count: u64,
    /// Where tokens begin whose text has not been read.
    starts: VecDeque<usize>,
}

impl Thoughts {
    /// An answer without text.
    pub(super) fn new(rules: ReasoningRules) -> Self {
        let marks = rules.format.marks();
        Self {
            begun: rules.begun,
            place: Place::Before,
            open: Marks::new(&marks[..1]),
            close: Marks::new(&marks[1..]),
            held: String::new(),
            read: 0,
            tokens: TokenCount::default(),
        }
    }

    /// True when all that follows is the answer.
    pub(super) fn over(&self) -> bool {
        self.place == Place::Over
    }

    /// Tokens of the thoughts so far.
    pub(super) fn tokens(&self) -> u64 {
        self.tokens.count
    }

    /// A token comes whose text begins at this byte of the answer.
    pub(super) fn token(&mut self, start: usize) {
        if matches!(self.place, Place::Before | Place::Opened | Place::Inside) {
            self.tokens.starts.push_back(start);
        }
    }

    /// Reads on, and appends to `spoken` what is no thought.
    pub(super) fn push(&mut self, text: &str, piece: &mut Piece, spoken: &mut String) {
        for (at, c) in text.char_indices() {
            if self.over() {
                spoken.push_str(&text[at..]);
                break;
            }
            self.read += c.len_utf8();
            self.take(c, piece, spoken);
        }
        self.tokens.read(self.read);
    }

    /// The text is over.
    pub(super) fn finish(&mut self, piece: &mut Piece, spoken: &mut String) {
        match self.place {
            Place::Before => {
                self.open.finish(&mut self.held);
                self.begin(piece, spoken);
            }
            Place::Opened | Place::Inside => {
                let mut text = String::new();
                self.close.finish(&mut text);
                self.think(&text, piece);
            }
            Place::Closed | Place::Over => {}
        }
    }

    fn take(&mut self, c: char, piece: &mut Piece, spoken: &mut String) {
        match self.place {
            Place::Before => {
                if self.open.push(c, &mut self.held).is_some() {
                    self.held.clear();
                    self.place = Place::Opened;
                } else if !self.held.trim_start().is_empty() {
                    self.open.finish(&mut self.held);
                    self.begin(piece, spoken);
                }
            }
            Place::Opened | Place::Inside => {
                let mut text = String::new();
                let closed = self.close.push(c, &mut text).is_some();
                self.think(&text, piece);
                if closed {
                    self.held.clear();
                    self.place = Place::Closed;
                    self.tokens.end(self.read);
                }
            }
            Place::Closed if c.is_whitespace() => {}
            Place::Closed | Place::Over => {
                self.place = Place::Over;
                spoken.push(c);
            }
        }
    }

    /// There is no opening mark: `held` are thoughts or the answer.
    fn begin(&mut self, piece: &mut Piece, spoken: &mut String) {
        let held = std::mem::take(&mut self.held);
        if self.begun {
            self.place = Place::Opened;
            held.chars().for_each(|c| self.take(c, piece, spoken));
        } else {
            self.place = Place::Over;
            self.tokens = TokenCount::default();
            spoken.push_str(&held);
        }
    }

    fn think(&mut self, text: &str, piece: &mut Piece) {
        for c in text.chars() {
            if !c.is_whitespace() {
                piece.reasoning.push_str(&self.held);
                piece.reasoning.push(c);
                self.held.clear();
                self.place = Place::Inside;
            } else if self.place == Place::Inside {
                self.held.push(c);
            }
        }
    }
}

impl TokenCount {
    fn read(&mut self, bytes: usize) {
        while self.starts.front().is_some_and(|start| *start < bytes) {
            self.starts.pop_front();
            self.count += 1;
        }
    }

    /// The thoughts end here.
    fn end(&mut self, bytes: usize) {
        self.read(bytes);
        self.starts.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Thoughts, answer and tokens of the thoughts, a token for each character.
    fn read(format: ReasoningFormat, prompt: &str, text: &str) -> (String, String, u64) {
        let mut thoughts = Thoughts::new(ReasoningRules { format, begun: format.begun_by(prompt) });
        let (mut piece, mut spoken) = (Piece::default(), String::new());
        for (at, c) in text.char_indices() {
            thoughts.token(at);
            thoughts.push(c.encode_utf8(&mut [0; 4]), &mut piece, &mut spoken);
        }
        thoughts.finish(&mut piece, &mut spoken);
        (piece.reasoning, spoken, thoughts.tokens())
    }

    #[test]
    fn thoughts_are_what_stands_between_the_marks() {
        use ReasoningFormat::DeepseekR1;
        use ReasoningFormat::Mistral;
        use ReasoningFormat::Qwen3;
        let marked = "<think>\nhm <b>\n</think>\n\nYes. </think>";
        let cases = [
            (Qwen3, "", marked, ("hm <b>", "Yes. </think>", 23)),
            (Qwen3, "a<think>\n", "hm</think> Yes", ("hm", "Yes", 10)),
            (Qwen3, "a<think>\n", "</think>Yes", ("", "Yes", 8)),
            (Qwen3, "a<think></think>", " <thin air", ("", " <thin air", 0)),
            (Qwen3, "", "\n<think>cut </thi", ("cut </thi", "", 17)),
            (Qwen3, "", "<thi", ("", "<thi", 0)),
            (DeepseekR1, "", "hm</think>Yes", ("hm", "Yes", 10)),
            (DeepseekR1, "", marked, ("hm <b>", "Yes. </think>", 23)),
            (Mistral, "", "[THINK]hm[/THINK]Yes", ("hm", "Yes", 17)),
        ];
        for (format, prompt, text, (thought, said, tokens)) in cases {
            assert_eq!(read(format, prompt, text), (thought.into(), said.into(), tokens), "{format:?} {text:?}");
        }
    }
}
