//! The `input` of an embeddings or classification request.
//!
//! It is kept out of the request's JSON values, because a value for each token ID is 18 times the
//! ID's size. A batch of IDs would then exceed the limit on values long before its text would.

use serde::Serialize;
use starling_ids::TokenId;

use crate::chat::request::PromptInput;
use crate::chat::validate::json_parser::JsonNode;
use crate::chat::validate::{ValidationError, invalid_value};

/// Maximum inputs or documents in one request, as in OpenAI's embeddings API.
pub(super) const MAX_POOLING_INPUTS: usize = 2_048;

/// Serializes in the form in which the client sent it.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum PoolingInput {
    Single(PromptInput),
    Batch(Vec<PromptInput>),
}

impl PoolingInput {
    pub(super) fn parse(node: JsonNode) -> Result<Self, ValidationError> {
        let input = match node {
            JsonNode::List { ids, rest }
                if ids.is_empty() && (1..=MAX_POOLING_INPUTS).contains(&rest.len()) =>
            {
                let prompts: Option<_> = rest.into_iter().map(parse_prompt).collect();
                prompts.map(Self::Batch)
            }
            single => parse_prompt(single).map(Self::Single),
        };

        input.ok_or_else(|| {
            let rule = format!(
                "must be a string, a list of token IDs, or a list of 1 to {MAX_POOLING_INPUTS} of those"
            );
            invalid_value("input", rule)
        })
    }

    pub(super) fn prompts(&self) -> &[PromptInput] {
        match self {
            Self::Single(prompt) => std::slice::from_ref(prompt),
            Self::Batch(prompts) => prompts,
        }
    }

    pub(super) fn token_lists(&self) -> impl Iterator<Item = &[TokenId]> {
        self.prompts().iter().filter_map(|prompt| match prompt {
            PromptInput::Text(_) => None,
            PromptInput::Tokens(ids) => Some(ids.as_slice()),
        })
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let size = |prompt: &PromptInput| match prompt {
            PromptInput::Text(text) => text.capacity(),
            PromptInput::Tokens(ids) => ids.capacity() * size_of::<TokenId>(),
        };
        size_of_val(self.prompts()) + self.prompts().iter().map(size).sum::<usize>()
    }
}

/// Refuses objects, which engines also accept and which could name local files.
fn parse_prompt(node: JsonNode) -> Option<PromptInput> {
    match node {
        JsonNode::Value(serde_json::Value::String(text)) => Some(PromptInput::Text(text)),
        JsonNode::List { ids, rest } if !ids.is_empty() && rest.is_empty() => {
            Some(PromptInput::Tokens(ids))
        }
        _ => None,
    }
}
