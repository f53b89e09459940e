//! Generates request bodies from a JSON template, deterministically from a seed.
//!
//! `@@words N@@` stands for N words of a corpus. Every twentieth word is random, like names and
//! typos in real prompts, so that a tokenizer's cache cannot hit on all of them. The string
//! `"@@ids N@@"` stands for an array of N token IDs.

use std::fmt::Write;
use std::ops::Range;

use bytes::Bytes;

use crate::BoxError;

const RANDOM_WORD_INTERVAL: usize = 20;
/// Ordinary tokens in any common vocabulary.
const TOKEN_IDS: Range<usize> = 1_000..30_000;

#[derive(Debug)]
enum Part {
    Literal(String),
    Words(usize),
    TokenIds(usize),
}

#[derive(Debug)]
pub(crate) struct BodyTemplate {
    parts: Vec<Part>,
    vocabulary: Vec<String>,
    random: Random,
}

impl BodyTemplate {
    pub(crate) fn new(template: &str, corpus: &str, seed: u64) -> Result<Self, BoxError> {
        let mut parts = Vec::new();
        for (index, text) in template.split("@@").enumerate() {
            parts.push(match text.split_once(' ') {
                _ if index % 2 == 0 => Part::Literal(text.to_owned()),
                Some(("words", count)) => Part::Words(count.parse()?),
                Some(("ids", count)) => Part::TokenIds(count.parse()?),
                _ => return Err(format!("unknown placeholder {text:?}").into()),
            });
        }

        // Words that need no escaping are valid even in JSON within JSON, such as tool arguments.
        let needs_escape = |character: char| character.is_control() || "\"\\".contains(character);
        let words = corpus.split_whitespace();
        let words = words.filter(|word| !word.contains(needs_escape));
        let vocabulary: Vec<_> = words.map(str::to_owned).collect();
        if vocabulary.is_empty() {
            return Err("the corpus has no words".into());
        }

        Ok(Self {
            parts,
            vocabulary,
            random: Random { state: seed },
        })
    }

    pub(crate) fn next_body(&mut self) -> Bytes {
        let mut body = String::new();
        let mut parts = self.parts.iter().peekable();
        let mut follows_array = false;
        while let Some(part) = parts.next() {
            match part {
                Part::Literal(text) => {
                    // An array replaces the quotes around its placeholder too.
                    let precedes_array = matches!(parts.peek(), Some(Part::TokenIds(_)));
                    let end = text.len() - usize::from(precedes_array);
                    body.push_str(&text[usize::from(follows_array)..end]);
                }
                Part::Words(count) => self.random.write_words(&mut body, &self.vocabulary, *count),
                Part::TokenIds(count) => self.random.write_token_ids(&mut body, *count),
            }
            follows_array = matches!(part, Part::TokenIds(_));
        }
        body.into()
    }
}

/// A linear congruential generator, whose output does not depend on a library's version.
#[derive(Debug)]
struct Random {
    state: u64,
}

impl Random {
    fn next_below(&mut self, bound: usize) -> usize {
        self.state = self
            .state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) as usize % bound
    }

    fn write_words(&mut self, body: &mut String, vocabulary: &[String], count: usize) {
        for position in 0..count {
            if position > 0 {
                body.push(' ');
            }
            if position % RANDOM_WORD_INTERVAL == 0 {
                body.extend((0..6).map(|_| char::from(b'a' + self.next_below(26) as u8)));
            } else {
                body.push_str(&vocabulary[self.next_below(vocabulary.len())]);
            }
        }
    }

    fn write_token_ids(&mut self, body: &mut String, count: usize) {
        body.push('[');
        for position in 0..count {
            let separator = if position > 0 { "," } else { "" };
            let id = TOKEN_IDS.start + self.next_below(TOKEN_IDS.len());
            write!(body, "{separator}{id}").expect("writing to a string cannot fail");
        }
        body.push(']');
    }
}
