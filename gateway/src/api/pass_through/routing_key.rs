//! Stands in for the tokens of a prompt that only the engine can tokenize.
//!
//! A key has roughly one element per token, and prompts with a common prefix have keys with a common
//! prefix. Routers can therefore match and weigh it like a tokenized prompt.

use serde_json::Value;
use starling_ids::TokenId;
use twox_hash::XxHash3_64;

use crate::chat::request::PromptInput;
use crate::chat::request::messages::MEDIA_PART_TYPES;

const BYTES_PER_TOKEN: usize = 4;
/// Assumed length of an image, audio clip or video.
pub(super) const MEDIA_TOKENS: usize = 256;
/// Set in every element, so that a key never matches the blocks of real tokens.
const NON_TOKEN_BIT: TokenId = 1 << 31;

#[derive(Debug)]
pub(super) struct RoutingKey {
    pub(super) elements: Vec<TokenId>,
    /// The length that `elements` would have without `max_len`.
    pub(super) estimated_tokens: usize,
    max_len: usize,
}

impl RoutingKey {
    pub(super) fn new(max_len: usize) -> Self {
        Self {
            elements: Vec::new(),
            estimated_tokens: 0,
            max_len,
        }
    }

    /// Appends the strings, numbers and media digests in `value`.
    pub(super) fn push_value(&mut self, value: &Value) {
        match value {
            Value::Null | Value::Bool(_) => {}
            Value::Number(number) => self.push_tokens(&[number.as_u64().unwrap_or(0) as TokenId]),
            Value::String(text) => self.push_text(text),
            Value::Array(items) => items.iter().for_each(|item| self.push_value(item)),
            Value::Object(members) => {
                if let Some(kind) = value["type"].as_str()
                    && MEDIA_PART_TYPES.contains(&kind)
                {
                    return self.push_media(&value[kind]);
                }
                members.values().for_each(|member| self.push_value(member));
            }
        }
    }

    pub(super) fn push_prompt(&mut self, prompt: &PromptInput) {
        match prompt {
            PromptInput::Text(text) => self.push_text(text),
            PromptInput::Tokens(ids) => self.push_tokens(ids),
        }
    }

    pub(super) fn push_text(&mut self, text: &str) {
        let chunks = text.as_bytes().chunks(BYTES_PER_TOKEN);
        self.extend(chunks.map(|chunk| XxHash3_64::oneshot(chunk) as TokenId));
    }

    pub(super) fn push_tokens(&mut self, ids: &[TokenId]) {
        self.extend(ids.iter().copied());
    }

    fn push_media(&mut self, payload: &Value) {
        let sources = [&payload["url"], &payload["data"], payload];
        let source = sources.into_iter().find_map(Value::as_str).unwrap_or("");
        let digest = XxHash3_64::oneshot(source.as_bytes());
        self.extend((0..MEDIA_TOKENS).map(|index| (digest >> (index % 2 * 32)) as TokenId));
    }

    fn extend(&mut self, elements: impl ExactSizeIterator<Item = TokenId>) {
        self.estimated_tokens += elements.len();
        let kept = elements.take(self.max_len - self.elements.len());
        self.elements
            .extend(kept.map(|element| element | NON_TOKEN_BIT));
    }
}
