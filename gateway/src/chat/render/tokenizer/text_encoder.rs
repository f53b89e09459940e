//! Encodes text with the `tokenizers` crate, with or without its special tokens.
//!
//! Version 1.0 needs no fast path around it. With warm caches, SmolLM2's vocabulary and the regex of
//! GPT-2, Llama 3 or Tekken, one core encodes 140 to 250 MB/s of prose, code or Chinese, in texts of
//! 1,000 characters or 100,000 tokens. Hand-written splitting with a word cache reached 20 to 145.
//!
//! The crate keeps a word cache and its buffers for each call that has run concurrently, so at most
//! for each thread of the tokenizer pool. The buffers never shrink, are outside any [`WorkBudget`],
//! and are freed only with their tokenizer. A text that could grow them beyond
//! [`MAX_RETAINED_BYTES`] is therefore encoded by a temporary tokenizer.

use std::sync::OnceLock;

use serde_json::Value as Json;
use starling_ids::TokenId;
use starling_protocol::control_tokens::is_control_token;
use tokenizers::{EncodeOptions, Tokenizer};

use super::tokenizer_limits;
use crate::chat::render::{PromptError, WorkBudget};

/// What `tokenizers` allocates for each byte of a text that is one long word, its worst case.
const ENCODING_BYTES_PER_BYTE: usize = 50;
/// The expansion of text that `ENCODING_BYTES_PER_BYTE` includes.
const USUAL_EXPANSION: usize = 3;
/// The most that one thread's buffers keep between calls. A temporary tokenizer takes a tenth of a
/// second or more to load, so this allows 650 KB of text that has no chunk boundary.
const MAX_RETAINED_BYTES: usize = 32 << 20;
/// An estimate of what loading a tokenizer allocates for each byte of its file.
const LOADING_BYTES_PER_BYTE: usize = 10;

/// One model's `tokenizer.json`.
#[derive(derive_more::Debug)]
pub(super) struct TextEncoder {
    #[debug(skip)]
    tokenizer: Tokenizer,
    /// The source of `tokenizer`, which shares the loaded value.
    #[debug(skip)]
    original: LazyTokenizer,
    /// The memory that encoding needs for each byte of text.
    bytes_per_byte: usize,
    /// An edited copy for [`Self::encode_plain`] at the start of a prompt, if `original` cannot do it.
    #[debug(skip)]
    plain_start: Option<LazyTokenizer>,
    /// The same after a special token, if `plain_start` cannot do it.
    #[debug(skip)]
    plain_rest: Option<LazyTokenizer>,
}

/// A tokenizer with its converted file, since a loaded one can be neither edited nor copied.
struct LazyTokenizer {
    json: String,
    loaded: OnceLock<Result<Tokenizer, PromptError>>,
}

impl LazyTokenizer {
    fn new(file: &Json) -> Self {
        Self {
            json: file.to_string(),
            loaded: OnceLock::new(),
        }
    }

    fn get(&self) -> Result<&Tokenizer, PromptError> {
        let loaded = self.loaded.get_or_init(|| parse(&self.json));
        loaded.as_ref().map_err(Clone::clone)
    }
}

impl TextEncoder {
    /// Checks the file against [`tokenizer_limits`] and loads it.
    pub(super) fn load(json: &str) -> Result<Self, PromptError> {
        let expansion = tokenizer_limits::check(json).map_err(PromptError::invalid_tokenizer)?;

        let mut file: Json = json.parse().map_err(PromptError::invalid_tokenizer)?;
        // A prompt is never cut or padded, and it gets its special tokens from the template.
        for section in ["truncation", "padding", "post_processor"] {
            if let Some(section) = file.get_mut(section) {
                *section = Json::Null;
            }
        }
        // `tokenizers::from_str` would indent the converted file, which multiplies a nested one.
        tokenizers::canonicalize_value(&mut file).map_err(PromptError::invalid_tokenizer)?;
        let original = LazyTokenizer::new(&file);

        let plain_start = declare_control_tokens(&mut file).then(|| LazyTokenizer::new(&file));
        let plain_rest = remove_first_prefix(&mut file).then(|| LazyTokenizer::new(&file));
        drop(file);
        Ok(Self {
            tokenizer: original.get()?.clone(),
            original,
            bytes_per_byte: ENCODING_BYTES_PER_BYTE * expansion.div_ceil(USUAL_EXPANSION),
            plain_start,
            plain_rest,
        })
    }

    pub(super) fn tokenizer(&self) -> &Tokenizer {
        &self.tokenizer
    }

    /// Encodes `text`, in which the text of a special token becomes that token.
    pub(super) fn encode(
        &self,
        text: &str,
        budget: &WorkBudget,
    ) -> Result<Vec<TokenId>, PromptError> {
        self.encode_within(&self.original, text, &EncodeOptions::no_specials(), budget)
    }

    /// Encodes `text`, in which the text of a control token stays text. `is_start` is false if it
    /// follows a special token.
    pub(super) fn encode_plain(
        &self,
        text: &str,
        is_start: bool,
        budget: &WorkBudget,
    ) -> Result<Vec<TokenId>, PromptError> {
        let copy = self.plain_rest.as_ref().filter(|_| !is_start);
        let source = copy.or(self.plain_start.as_ref()).unwrap_or(&self.original);
        let options = EncodeOptions::no_specials().with_encode_special_tokens(true);
        self.encode_within(source, text, &options, budget)
    }

    fn encode_within(
        &self,
        source: &LazyTokenizer,
        text: &str,
        options: &EncodeOptions,
        budget: &WorkBudget,
    ) -> Result<Vec<TokenId>, PromptError> {
        let buffer_bytes = text.len() * self.bytes_per_byte;
        if buffer_bytes <= MAX_RETAINED_BYTES {
            let _memory = budget.reserve(buffer_bytes)?;
            return encode_with(source.get()?, text, options);
        }

        let _memory = budget.reserve(buffer_bytes + source.json.len() * LOADING_BYTES_PER_BYTE)?;
        let temporary = parse(&source.json)?;
        encode_with(&temporary, text, options)
    }
}

pub(super) fn encode_with(
    tokenizer: &Tokenizer,
    text: &str,
    options: &EncodeOptions,
) -> Result<Vec<TokenId>, PromptError> {
    let mut tokens = Vec::with_capacity(text.len() / 3);
    let result = tokenizer.encode_into(text, options, &mut tokens);
    result.map_err(PromptError::untokenizable)?;
    Ok(tokens.into_iter().map(TokenId::from).collect())
}

fn parse(converted: &str) -> Result<Tokenizer, PromptError> {
    tokenizers::from_json(converted).map_err(PromptError::invalid_tokenizer)
}

/// Marks all control tokens as special, since the crate can leave only those as text. Returns
/// whether any was not.
fn declare_control_tokens(file: &mut Json) -> bool {
    let tokens = file.get_mut("added_tokens").and_then(Json::as_array_mut);
    let mut has_changed = false;
    for token in tokens.into_iter().flatten() {
        let text = token["content"].as_str().unwrap_or_default();
        if token["special"] == false && is_control_token(text, false) {
            token["special"] = true.into();
            has_changed = true;
        }
    }
    has_changed
}

/// Removes the space that Metaspace puts only before the start of a prompt. Returns whether there
/// was one.
fn remove_first_prefix(file: &mut Json) -> bool {
    let scheme = file.pointer_mut("/piece_normalizer/prepend");
    let Some(scheme) = scheme.filter(|scheme| **scheme == "first") else {
        return false;
    };
    *scheme = "never".into();
    true
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures;

    #[test]
    fn encodes_a_million_spaces() {
        // A backtracking regex engine fails on this input.
        let encoder = TextEncoder::load(&fixtures::bundle().tokenizer_json).unwrap();
        for whitespace in [" ", "\u{a0}"] {
            let text = whitespace.repeat(1_100_000) + "x";
            let ids = encoder.encode(&text, &WorkBudget::default()).unwrap();
            assert_eq!(ids.len(), text.len());
        }
    }

    #[test]
    fn huge_word_does_not_reach_the_tokenizer_that_is_kept() {
        let mut encoder = TextEncoder::load(&fixtures::bundle().tokenizer_json).unwrap();
        encoder.original.loaded.take();
        let budget = WorkBudget::default();

        let word = "z".repeat(MAX_RETAINED_BYTES / encoder.bytes_per_byte + 1);
        let expected = vec![fixtures::byte_token(b'z'); word.len()];
        assert!(encoder.encode(&word, &budget).unwrap() == expected);
        assert!(encoder.original.loaded.get().is_none());

        assert!(encoder.encode(&word[1..], &budget).unwrap() == expected[1..]);
        assert!(encoder.original.loaded.get().is_some());
    }

    #[test]
    fn settings_for_training_batches_are_ignored() {
        let mut file: Json = fixtures::bundle().tokenizer_json.parse().unwrap();
        file["truncation"] =
            json!({"direction": "Right", "max_length": 1, "strategy": "LongestFirst", "stride": 0});
        let encoder = TextEncoder::load(&file.to_string()).unwrap();
        let ids = encoder.encode("ab", &WorkBudget::default()).unwrap();
        assert_eq!(ids, b"ab".map(fixtures::byte_token));
    }
}
