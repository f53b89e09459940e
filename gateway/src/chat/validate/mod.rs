//! Request validation: its errors and fixed per-field limits, and the bounded JSON parser and field
//! reader with which every API reads a body.

pub mod field_policy;
pub mod field_reader;
pub mod json_parser;

use thiserror::Error;

/// Maximum `n`.
pub const MAX_CHOICES: u32 = 16;
/// Maximum entries in `stop`.
pub const MAX_STOP_STRINGS: usize = 16;
/// Maximum length of a stop string.
pub const MAX_STOP_BYTES: usize = 1024;
/// Maximum entries in `stop_token_ids`.
pub const MAX_STOP_TOKENS: usize = 64;
/// Maximum entries in `logit_bias`.
pub const MAX_LOGIT_BIAS_ENTRIES: usize = 1024;
/// Maximum top logprobs per position.
pub const MAX_TOP_LOGPROBS: u64 = 20;
/// Maximum length of a name, ID or salt.
pub const MAX_NAME_BYTES: usize = 256;

/// An invalid request body or field.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ValidationError {
    /// The body is not JSON, or nested too deep, or not UTF-8.
    #[error("the body is not valid JSON: {reason}")]
    Json {
        /// The parser's message, including the position.
        reason: String,
        /// The enclosing top-level field, if any.
        param: Option<String>,
    },
    /// The body holds more JSON values than the gateway parses.
    #[error(
        "the request has more than {limit} JSON values (--max-json-values); send fewer messages, tools or fields"
    )]
    TooManyValues {
        /// The field in which the limit was reached.
        param: Option<String>,
        /// The value of `--max-json-values`.
        limit: usize,
    },
    /// A required field is missing.
    #[error("`{0}` is required")]
    Missing(String),
    /// A field has the wrong JSON type.
    #[error("`{param}` must be {expected}, not {found}")]
    Type {
        /// Path of the field.
        param: String,
        /// The expected type.
        expected: &'static str,
        /// The actual type.
        found: &'static str,
    },
    /// A field has the right type but an invalid value.
    #[error("`{param}` {rule}")]
    Value {
        /// Path of the field.
        param: String,
        /// The violated constraint.
        rule: String,
    },
    /// A known field that this server does not support.
    #[error("`{param}` is not supported by this server{hint}")]
    Unsupported {
        /// Path of the field.
        param: String,
        /// Message suffix that suggests an alternative; may be empty.
        hint: &'static str,
    },
    /// The prompt alone fills the context. Clients such as LiteLLM and LangChain detect an overflow
    /// by the phrases "prompt is too long" and "maximum context length is".
    #[error("prompt is too long: {prompt} tokens > {} maximum. This model's maximum context length is {context} tokens, including the output; shorten `{param}`", .context.saturating_sub(1))]
    PromptTooLong {
        /// The field that holds the prompt.
        param: &'static str,
        /// Prompt length in tokens.
        prompt: usize,
        /// The model's context length.
        context: usize,
    },
    /// The field has more text than an engine is asked to tokenize.
    #[error(
        "prompt is too long: a request may have {limit} bytes besides media; shorten `{param}`"
    )]
    TextTooLong {
        /// The field that holds the text.
        param: &'static str,
        /// The maximum size in bytes.
        limit: usize,
    },
}

/// Builds a [`ValidationError::Value`]. `rule` follows the field name, as in `must be positive`.
pub fn invalid_value(param: impl Into<String>, rule: impl Into<String>) -> ValidationError {
    ValidationError::Value {
        param: param.into(),
        rule: rule.into(),
    }
}

impl ValidationError {
    /// Returns the machine-readable error code.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Json { .. } => "invalid_json",
            Self::TooManyValues { .. } => "too_many_values",
            Self::Missing(_) => "missing_required_parameter",
            Self::Type { .. } => "invalid_type",
            Self::Value { .. } => "invalid_value",
            Self::Unsupported { .. } => "unsupported_parameter",
            Self::PromptTooLong { .. } | Self::TextTooLong { .. } => "context_length_exceeded",
        }
    }

    /// Returns the path of the offending field.
    pub fn param(&self) -> Option<&str> {
        match self {
            Self::Json { param, .. } | Self::TooManyValues { param, .. } => param.as_deref(),
            Self::Missing(param) => Some(param),
            Self::Type { param, .. }
            | Self::Value { param, .. }
            | Self::Unsupported { param, .. } => Some(param),
            Self::PromptTooLong { param, .. } | Self::TextTooLong { param, .. } => Some(param),
        }
    }
}
