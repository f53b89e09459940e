//! Chat template rendering and tokenization. Performs no I/O.

mod tokenization_cache;
pub mod tool_choice;
pub mod template_capabilities;
pub mod tokenizer;
pub mod python_compat;
pub mod special_tokens;
pub mod render_tool_calls;
pub mod chat_template;
pub mod pretokenizer;

use serde_json::Value as Json;
use starling_ids::TokenId;
use thiserror::Error;

pub use tokenizer::EncodeOptions;
pub use tokenizer::PromptModel;

/// What a chat template is given: validated, in the form that Hugging Face's templates read.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Conversation {
    /// The turns.
    pub messages: Vec<Json>,
    /// Tools that the model may call.
    pub tools: Vec<Json>,
    /// An object of further variables, or null.
    pub variables: Json,
}

impl Conversation {
    /// All that a client wrote.
    fn texts(&self) -> [&[Json]; 3] {
        [&self.messages, &self.tools, std::slice::from_ref(&self.variables)]
    }

    fn texts_mut(&mut self) -> [&mut [Json]; 3] {
        [&mut self.messages, &mut self.tools, std::slice::from_mut(&mut self.variables)]
    }
}

/// The prompt of a conversation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChatPrompt {
    /// Its tokens.
    pub ids: Vec<TokenId>,
    /// The last of its text, which tells whether the model is thinking already.
    pub end: String,
}

/// Why a prompt could not be made.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PromptError {
    /// A base model has no chat form.
    #[error("this model has no chat template; use /v1/completions")]
    NoTemplate,
    /// The model's template refuses these messages, or cannot show part of them.
    #[error("the model's chat template refuses these messages: {0}")]
    Refused(String),
    /// Nobody could read the answer.
    #[error(
        "this model writes tool calls in a way that this server cannot read; with the setting `tool-call-parser` none, calls stay \
         in the text"
    )]
    UnreadableCalls,
    /// Tokenization stopped early because the prompt is far longer than the context.
    #[error("this model's context length is {context} tokens; the prompt has more than that, so shorten `{param}`")]
    TooLong {
        /// The field that holds the prompt.
        param: &'static str,
        /// The model's context length.
        context: usize,
    },
    /// Rendering ran out of fuel or produced too much text.
    #[error("the model's chat template exceeded its {0}; shorten the conversation or raise the limit")]
    TemplateLimit(&'static str),
    /// Nothing is left to complete.
    #[error("the prompt is empty")]
    Empty,
    /// The tokenizer gives up on this text.
    #[error("the text cannot be tokenized: {0}")]
    Untokenizable(String),
    /// The model's own files are at fault, not the request.
    #[error("the model's {part} cannot be used: {reason}")]
    Model {
        /// `tokenizer` or `chat template`.
        part: &'static str,
        /// What is wrong with it.
        reason: String,
    },
}
