//! Generates chat requests from English text.
//!
//! Every twentieth word is random, like names and typos in real prompts, so that a tokenizer cache
//! cannot hit on all of them.

use serde_json::json;

use crate::BoxError;

const RANDOM_WORD_INTERVAL: usize = 20;

/// Parameters shared by all requests.
#[derive(Debug, Clone)]
pub(crate) struct RequestSpec {
    pub(crate) model: String,
    pub(crate) prompt_words: usize,
    pub(crate) max_tokens: usize,
    pub(crate) stream: bool,
}

/// Generates request bodies deterministically from a seed.
#[derive(Debug)]
pub(crate) struct PromptGenerator {
    vocabulary: Vec<String>,
    rng_state: u64,
    spec: RequestSpec,
}

impl PromptGenerator {
    /// Builds the vocabulary from the alphabetic words in `file`.
    pub(crate) fn new(file: &str, seed: u64, spec: RequestSpec) -> Result<Self, BoxError> {
        let text =
            std::fs::read_to_string(file).map_err(|error| format!("--text {file}: {error}"))?;
        let is_alphabetic = |word: &&str| {
            word.trim_end_matches(['.', ',', ';', ':'])
                .bytes()
                .all(|byte| byte.is_ascii_alphabetic())
        };
        let vocabulary: Vec<String> = text
            .split_whitespace()
            .filter(is_alphabetic)
            .map(str::to_owned)
            .collect();
        if vocabulary.is_empty() {
            Err("--text has no words".into())
        } else {
            Ok(Self {
                vocabulary,
                rng_state: seed,
                spec,
            })
        }
    }

    /// Returns a request body with a new random prompt.
    pub(crate) fn next_body(&mut self) -> Vec<u8> {
        let mut prompt = String::with_capacity(self.spec.prompt_words * 8);
        for position in 0..self.spec.prompt_words {
            if position % RANDOM_WORD_INTERVAL == 0 {
                (0..6).for_each(|_| prompt.push(char::from(b'a' + self.next_below(26) as u8)));
            } else {
                let word = self.next_below(self.vocabulary.len());
                prompt.push_str(&self.vocabulary[word]);
            }
            prompt.push(' ');
        }
        let RequestSpec {
            model,
            max_tokens,
            stream,
            ..
        } = &self.spec;
        let messages = json!([{"role": "user", "content": prompt}]);
        let body = json!({"model": model, "messages": messages, "max_tokens": max_tokens, "stream": stream, "ignore_eos": true});
        body.to_string().into_bytes()
    }

    fn next_below(&mut self, bound: usize) -> usize {
        // Linear congruential generator.
        self.rng_state = self
            .rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.rng_state >> 33) as usize % bound
    }
}
