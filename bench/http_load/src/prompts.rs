//! Request bodies made of English words.
//!
//! Every twentieth word is made up and new, as names and slips are in what people write: a gateway that remembers words
//! must not know them all.

use serde_json::json;

use crate::Failure;

/// One word in so many is made up.
const NEW_EVERY: usize = 20;

/// What every request asks for.
#[derive(Debug, Clone)]
pub(crate) struct Wanted {
    pub(crate) model: String,
    pub(crate) words: usize,
    pub(crate) tokens: usize,
    pub(crate) stream: bool,
}

/// Makes bodies, the same ones in every run with the same seed.
#[derive(Debug)]
pub(crate) struct Prompts {
    known: Vec<String>,
    state: u64,
    wanted: Wanted,
}

impl Prompts {
    /// Words are the plain ones of a text file.
    pub(crate) fn new(file: &str, seed: u64, wanted: Wanted) -> Result<Self, Failure> {
        let text = std::fs::read_to_string(file).map_err(|error| format!("--text {file}: {error}"))?;
        let plain =
            |word: &&str| word.trim_end_matches(['.', ',', ';', ':']).bytes().all(|byte| byte.is_ascii_alphabetic());
        let known: Vec<String> = text.split_whitespace().filter(plain).map(str::to_owned).collect();
        if known.is_empty() { Err("--text has no words".into()) } else { Ok(Self { known, state: seed, wanted }) }
    }

    /// The body of one request whose prompt was not there before.
    pub(crate) fn next(&mut self) -> Vec<u8> {
        let mut prompt = String::with_capacity(self.wanted.words * 8);
        for at in 0..self.wanted.words {
            if at % NEW_EVERY == 0 {
                (0..6).for_each(|_| prompt.push(char::from(b'a' + self.below(26) as u8)));
            } else {
                let word = self.below(self.known.len());
                prompt.push_str(&self.known[word]);
            }
            prompt.push(' ');
        }
        let Wanted { model, tokens, stream, .. } = &self.wanted;
        let messages = json!([{"role": "user", "content": prompt}]);
        let body =
            json!({"model": model, "messages": messages, "max_tokens": tokens, "stream": stream, "ignore_eos": true});
        body.to_string().into_bytes()
    }

    fn below(&mut self, bound: usize) -> usize {
        // A linear congruence is random enough for words.
        self.state = self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) as usize % bound
    }
}
