//! Render: applies the chat template and tokenizes the prompt. Performs no I/O.

pub mod chat_template;
mod media_parts;
pub(crate) mod neutralizer;
pub mod parser_selection;
pub mod prompt_end;
pub mod prompt_options;
pub mod reasoning_effort;
pub mod special_tokens;
pub mod tokenizer;
mod work_budget;

use std::time::Duration;

pub use prompt_end::PromptEnd;
use serde_json::Value as Json;
use starling_ids::TokenId;
use thiserror::Error;
pub use tokenizer::{EncodeOptions, ModelTokenizer};
pub use work_budget::WorkBudget;

/// Validated chat template input, in Hugging Face's format.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Conversation {
    /// Normalized chat messages.
    pub messages: Vec<Json>,
    /// Tools that the model may call.
    pub tools: Vec<Json>,
    /// An object of extra template variables, or null.
    pub template_kwargs: Json,
    /// How the rendered prompt ends.
    pub end: PromptEnd,
}

impl Conversation {
    fn client_values(&self) -> [&[Json]; 3] {
        let kwargs = std::slice::from_ref(&self.template_kwargs);
        [&self.messages, &self.tools, kwargs]
    }

    fn text_bytes(&self) -> usize {
        let values = self.client_values().into_iter().flatten();
        values.map(string_bytes).sum()
    }

    fn client_values_mut(&mut self) -> [&mut [Json]; 3] {
        let kwargs = std::slice::from_mut(&mut self.template_kwargs);
        [&mut self.messages, &mut self.tools, kwargs]
    }
}

fn string_bytes(value: &Json) -> usize {
    match value {
        Json::String(text) => text.len(),
        Json::Array(items) => items.iter().map(string_bytes).sum(),
        Json::Object(members) => members.values().map(string_bytes).sum(),
        _ => 0,
    }
}

/// A rendered and tokenized conversation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChatPrompt {
    /// Prompt token IDs.
    pub ids: Vec<TokenId>,
    /// The continued message or else the end of the text, used to detect an open reasoning block.
    pub suffix: String,
}

/// A template rendering or tokenization error.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PromptError {
    /// The model has no chat template.
    #[error("this model has no chat template; use /v1/completions")]
    NoTemplate,
    /// The model's workers publish no tokenizer.
    #[error("only the engine can tokenize for this model")]
    NoTokenizer,
    /// A message contains media that the gateway cannot render.
    #[error(
        "this model accepts only text; media needs a remote engine with --processing auto or engine"
    )]
    Media,
    /// The template raised an error for these messages.
    #[error("the chat template rejected the messages: {0}")]
    Rejected(String),
    /// No parser supports the model's tool call format.
    #[error(
        "this model's tool call format is not supported; set `tool-call-parser` to none to receive \
         calls as text"
    )]
    UnsupportedToolFormat,
    /// No parser supports the model's reasoning format, so the engine must process the request.
    #[error("this model's reasoning format is not supported; set --reasoning-parser")]
    UnsupportedReasoningFormat,
    /// Tokenization stopped early because the prompt is far longer than the context.
    #[error(
        "prompt is too long. This model's maximum context length is {context} tokens; shorten `{param}`"
    )]
    TooLong {
        /// The field that holds the prompt.
        param: &'static str,
        /// The model's context length.
        context: usize,
    },
    /// Rendering exceeded the instruction budget or the output size limit.
    #[error(
        "the model's chat template exceeded its {0}; shorten the conversation or raise the limit"
    )]
    TemplateLimit(&'static str),
    /// Loading, rendering or tokenizing did not end in time.
    #[error(
        "the model's tokenizer or chat template took longer than {0:?}; shorten the prompt, or check the model's files"
    )]
    TimeLimit(Duration),
    /// The [`WorkBudget`] was cancelled or had no memory left.
    #[error("preprocessing was interrupted")]
    Interrupted,
    /// The prompt has no tokens.
    #[error("the prompt is empty")]
    Empty,
    /// The tokenizer failed on this text.
    #[error("the text cannot be tokenized: {0}")]
    Untokenizable(String),
    /// The model's files are invalid.
    #[error("the model's {part} cannot be used: {reason}")]
    Model {
        /// `tokenizer`, `chat template` or the name of a setting.
        part: &'static str,
        /// The underlying error.
        reason: String,
    },
}

impl PromptError {
    fn invalid_tokenizer(reason: impl ToString) -> Self {
        Self::Model {
            part: "tokenizer",
            reason: reason.to_string(),
        }
    }

    fn invalid_template(reason: impl ToString) -> Self {
        Self::Model {
            part: "chat template",
            reason: reason.to_string(),
        }
    }

    fn untokenizable(reason: impl ToString) -> Self {
        Self::Untokenizable(reason.to_string())
    }
}
