//! Sends media along with token IDs.
//!
//! A request is built as for text and converted just before it is sent, so that disaggregation and
//! structured output need no case for media. The server expands the placeholders itself, and its
//! prompt is compared with the expected one before any output is forwarded.

use serde_json::Value;
use starling_engine::SequenceError;
use starling_ids::TokenId;
use starling_protocol::media::{MediaItem, collapse, toggle_marks};

use super::json_fields::{parse_count, parse_token_ids};

/// The expanded prompt that the request's block hashes stand for.
#[derive(Debug)]
pub(crate) struct ExpectedPrompt {
    pub(crate) tokens: Vec<TokenId>,
    /// A JSON pointer to where the first event has the server's prompt, or only its length.
    reported_at: &'static str,
}

impl ExpectedPrompt {
    /// Takes a prompt that is marked with `items`.
    pub(crate) fn new(marked: &[TokenId], items: &[MediaItem], reported_at: &'static str) -> Self {
        Self {
            tokens: toggle_marks(marked, items).into_owned(),
            reported_at,
        }
    }

    /// Returns the prompt with one placeholder for each item.
    pub(crate) fn collapse(&self, items: &[MediaItem]) -> Result<Vec<TokenId>, SequenceError> {
        collapse(&self.tokens, items)
            .ok_or_else(|| SequenceError::rejected("a media item lies outside the prompt"))
    }

    /// Adds the prompt's length to the connector's parameters, if there are any at `pointer`. The
    /// connector moves blocks before the first token can show that the prompts differ.
    pub(crate) fn declare(&self, body: &mut Value, pointer: &str) {
        if let Some(params) = body.pointer_mut(pointer) {
            params["num_prompt_tokens"] = self.tokens.len().into();
        }
    }

    /// Compares the prompt with that in the first event of the response.
    pub(crate) fn check(&self, event: &Value) -> Result<(), SequenceError> {
        let expected = self.tokens.len();
        let reported = event.pointer(self.reported_at).unwrap_or(&Value::Null);
        let ids = parse_token_ids(reported).unwrap_or_default();
        let count = parse_count(reported).map(|count| count as usize);
        if ids == self.tokens || count == Some(expected) {
            return Ok(());
        }

        let actual = count.unwrap_or(ids.len());
        Err(SequenceError::Media(format!(
            "the engine's prompt of {actual} tokens differs from the expected one of {expected}"
        )))
    }
}
