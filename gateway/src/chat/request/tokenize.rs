//! Parses the bodies of vLLM's `/tokenize` and `/detokenize`.

use starling_ids::TokenId;
use starling_protocol::pass_through::EngineApi;

use super::ChatRequest;
use crate::RequestLimits;
use crate::chat::render::prompt_options::PromptOptions;
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::json_parser::{JsonNode, ValueBudget};
use crate::chat::validate::{ValidationError, invalid_value};

/// The input of a tokenizer endpoint.
#[derive(Debug)]
pub enum TokenizerInput {
    /// Text to tokenize.
    Text(String, PromptOptions),
    /// A conversation to render and tokenize.
    Chat(Box<ChatRequest>),
    /// Token IDs to decode.
    Tokens(Vec<TokenId>),
}

/// `POST /tokenize` or `POST /detokenize`.
#[derive(Debug)]
pub struct TokenizerRequest {
    /// May be omitted if only one model is served.
    pub model: Option<String>,
    /// What to convert.
    pub input: TokenizerInput,
    /// Also return the vocabulary entry of each token.
    pub return_token_strs: bool,
}

impl TokenizerRequest {
    /// Parses the body of `api`, which is tokenization or detokenization.
    pub fn parse(
        api: EngineApi,
        body: &[u8],
        limits: &RequestLimits,
    ) -> Result<Self, ValidationError> {
        match api {
            EngineApi::Tokenize => Self::parse_tokenize(body, limits),
            _ => Self::parse_detokenize(body, limits),
        }
    }

    /// Parses a `/tokenize` body, which has either `prompt` or `messages`.
    fn parse_tokenize(body: &[u8], limits: &RequestLimits) -> Result<Self, ValidationError> {
        let budget = ValueBudget::new(limits.max_json_values);
        let mut fields = FieldReader::parse(body, &budget)?;
        let model = fields.string("model")?;
        let return_token_strs = fields.boolean("return_token_strs")?.unwrap_or(false);
        let input = if let Some(text) = fields.string("prompt")? {
            let options = PromptOptions {
                add_special_tokens: fields.boolean("add_special_tokens")?,
                ..PromptOptions::default()
            };
            fields.finish_request()?;
            TokenizerInput::Text(text, options)
        } else {
            let name = model.clone().unwrap_or_default();
            TokenizerInput::Chat(ChatRequest::from_fields(fields, name, limits, &budget)?.into())
        };
        Ok(Self {
            model,
            input,
            return_token_strs,
        })
    }

    /// Parses a `/detokenize` body.
    fn parse_detokenize(body: &[u8], limits: &RequestLimits) -> Result<Self, ValidationError> {
        let budget = ValueBudget::new(limits.max_json_values).with_prompt_field("tokens");
        let mut fields = FieldReader::parse(body, &budget)?;
        let model = fields.string("model")?;
        let input = match fields.prompt_at("tokens") {
            Some(JsonNode::List { ids, rest }) if rest.is_empty() => TokenizerInput::Tokens(ids),
            _ => return Err(invalid_value("tokens", "must be a list of token IDs")),
        };
        fields.finish_request()?;
        Ok(Self {
            model,
            input,
            return_token_strs: false,
        })
    }

    /// Returns the approximate heap usage in bytes.
    pub fn heap_bytes(&self) -> usize {
        match &self.input {
            TokenizerInput::Text(text, _) => text.len(),
            TokenizerInput::Chat(request) => request.heap_bytes(),
            TokenizerInput::Tokens(ids) => size_of_val(ids.as_slice()),
        }
    }
}
