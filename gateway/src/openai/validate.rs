//! What a request may say, what a field's fault is called, and the limits, once.

use thiserror::Error;


/// Most answers to one prompt.
pub const CHOICES_MAX: u32 = 16;
/// Most stop strings.
pub const STOPS_MAX: usize = 16;
/// Longest stop string in bytes.
pub const STOP_BYTES_MAX: usize = 1024;
/// Most stop token ids.
pub const STOP_TOKENS_MAX: usize = 64;
/// Most tokens with a bias.
pub const LOGIT_BIAS_MAX: usize = 1024;
/// Most likely tokens reported per position.
pub const TOP_LOGPROBS_MAX: u64 = 20;
/// Longest name, key or salt in bytes.
pub const NAME_BYTES_MAX: usize = 256;

/// Documented by OpenAI, or common elsewhere, and not offered here. A hint says which value would be.
pub const UNSUPPORTED: &[(&str, &str)] = &[
    ("tools", ": /v1/chat/completions takes them"),
    ("tool_choice", ": /v1/chat/completions takes it"),
    ("parallel_tool_calls", ": /v1/chat/completions takes it"),
    ("functions", ": use `tools`"),
    ("function_call", ": use `tool_choice`"),
    ("modalities", ": only [\"text\"] is"),
    ("audio", ""),
    ("prediction", ""),
    ("reasoning_effort", ""),
    ("verbosity", ""),
    ("web_search_options", ""),
    ("store", ": only false is"),
    ("service_tier", ": only \"auto\" and \"default\" are"),
    ("suffix", ""),
    ("chat_template", ""),
    ("chat_template_kwargs", ": /v1/chat/completions takes it"),
    ("add_generation_prompt", ""),
    ("continue_final_message", ""),
    ("include_stop_str_in_output", ""),
    ("prompt_logprobs", ""),
    ("use_beam_search", ""),
    ("length_penalty", ""),
];

/// A field that is not as it must be.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ValidateError {
    /// The body is not JSON, or nested too deep, or not UTF-8.
    #[error("the body is not valid JSON: {reason}")]
    Json {
        /// What the parser met, and where.
        reason: String,
        /// The field it was in, when there was one.
        param: Option<String>,
    },
    /// The body holds more JSON values than the gateway parses.
    #[error("the request has more than {limit} JSON values (--max-json-values); send fewer messages, tools or fields")]
    TooManyValues {
        /// The field in which the limit was reached.
        param: Option<String>,
        /// The limit.
        limit: usize,
    },
    /// A field that must be there is not.
    #[error("`{0}` is required")]
    Missing(String),
    /// A value of another type.
    #[error("`{param}` must be {expected}, not {found}")]
    Type {
        /// The field.
        param: String,
        /// What it must be.
        expected: &'static str,
        /// What it is.
        found: &'static str,
    },
    /// The right type, but not this value.
    #[error("`{param}` {rule}")]
    Value {
        /// The field.
        param: String,
        /// What it must be.
        rule: String,
    },
    /// A field that OpenAI knows and this server does not.
    #[error("`{param}` is not supported by this server{hint}")]
    Unsupported {
        /// The field.
        param: String,
        /// Which values would be fine; empty or starting with a colon.
        hint: &'static str,
    },
    /// A field that nobody knows.
    #[error("unknown field `{0}`")]
    Unknown(String),
    /// Prompt and answer do not fit together.
    #[error("this model's context length is {context} tokens; the prompt has {prompt} and `{param}` asks for {answer}")]
    Room {
        /// The field that asks for the answer.
        param: &'static str,
        /// Tokens of the prompt.
        prompt: usize,
        /// Tokens asked for.
        answer: u32,
        /// The model's context length.
        context: usize,
    },
    /// The prompt alone leaves no room for a token.
    #[error("this model's context length is {context} tokens; the prompt has {prompt}")]
    Context {
        /// The field that holds the prompt.
        param: &'static str,
        /// Tokens of the prompt.
        prompt: usize,
        /// The model's context length.
        context: usize,
    },
}

impl ValidateError {
    /// A value that breaks a rule. The rule reads on from the field's name: `must be …`.
    #[must_use]
    pub fn value(param: impl Into<String>, rule: impl Into<String>) -> Self {
        Self::Value { param: param.into(), rule: rule.into() }
    }

    /// For programs.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Json { .. } => "invalid_json",
            Self::TooManyValues { .. } => "too_many_values",
            Self::Missing(_) => "missing_required_parameter",
            Self::Type { .. } => "invalid_type",
            Self::Value { .. } => "invalid_value",
            Self::Unsupported { .. } => "unsupported_parameter",
            Self::Unknown(_) => "unknown_parameter",
            Self::Room { .. } | Self::Context { .. } => "context_length_exceeded",
        }
    }

    /// The field at fault.
    #[must_use]
    pub fn param(&self) -> Option<&str> {
        match self {
            Self::Json { param, .. } | Self::TooManyValues { param, .. } => param.as_deref(),
            Self::Missing(param) | Self::Unknown(param) => Some(param),
            Self::Type { param, .. } | Self::Value { param, .. } | Self::Unsupported { param, .. } => Some(param),
            Self::Room { param, .. } | Self::Context { param, .. } => Some(param),
        }
    }
}




