//! Messages and completions, with the field names of OpenAI's API.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

/// One turn of a chat, or the part of it in one streamed chunk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Message {
    /// `system`, `user`, `assistant` or `tool`.
    #[serde(deserialize_with = "or_default")]
    pub role: String,
    /// The text.
    #[serde(deserialize_with = "or_default")]
    pub content: String,
    /// The model's reasoning.
    #[serde(
        deserialize_with = "or_default",
        skip_serializing_if = "String::is_empty"
    )]
    pub reasoning_content: String,
    /// The tools that the model calls.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub tool_calls: Vec<ToolCall>,
    /// The call that a `tool` message answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tool_call_id: Option<String>,
}

impl Message {
    /// Creates a message with text only.
    pub fn new(role: &str, content: impl Into<String>) -> Self {
        Self {
            role: role.to_owned(),
            content: content.into(),
            ..Self::default()
        }
    }

    /// Creates the message that returns the result of `call`.
    pub fn tool_result(call: &ToolCall, content: impl Into<String>) -> Self {
        Self {
            tool_call_id: Some(call.id.clone()),
            ..Self::new("tool", content)
        }
    }
}

/// A call of a tool. In a stream, the chunks with the same `index` form one call.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ToolCall {
    /// The call's position in a streamed message.
    #[serde(skip_serializing)]
    pub index: u32,
    /// Identifies the call within the conversation.
    #[serde(deserialize_with = "or_default")]
    pub id: String,
    /// Always `function`.
    #[serde(rename = "type", deserialize_with = "or_default")]
    pub kind: String,
    /// The function and its arguments.
    pub function: FunctionCall,
}

/// The function of a [`ToolCall`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FunctionCall {
    /// The name of a declared tool.
    #[serde(deserialize_with = "or_default")]
    pub name: String,
    /// A JSON object.
    #[serde(deserialize_with = "or_default")]
    pub arguments: String,
}

/// A model's response, or one chunk of it.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Completion {
    /// Identifies the response.
    pub id: String,
    /// Identifies the weights and the tokenizer, which can differ during a rollout.
    pub model_version: String,
    /// One choice, unless the request sets `n`.
    pub choices: Vec<Choice>,
    /// In a stream, only the last chunk has the usage.
    pub usage: Option<Usage>,
}

impl Completion {
    /// Returns the message of the first choice, or an empty one if a chunk has no choices.
    pub fn into_message(self) -> Message {
        let first = self.choices.into_iter().next();
        first.unwrap_or_default().message
    }
}

/// One output of a request.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Choice {
    /// The position among the `n` choices.
    pub index: u32,
    /// The output of `chat`.
    #[serde(alias = "delta")]
    pub message: Message,
    /// The output of `generate`.
    pub text: String,
    /// The output of `generate`, or of `chat` with `return_token_ids`.
    #[serde(deserialize_with = "or_default")]
    pub token_ids: Vec<u32>,
    /// One entry per output token, if requested.
    #[serde(deserialize_with = "logprobs")]
    pub logprobs: Vec<TokenLogprob>,
    /// `stop`, `length` or `tool_calls`. In a stream, only a choice's last chunk has it.
    pub finish_reason: Option<String>,
}

/// The natural logarithm of a token's probability.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TokenLogprob {
    /// The token's text.
    pub token: String,
    /// Zero for the first token of an echoed prompt, which has no probability.
    pub logprob: f64,
    /// The most likely tokens at this position, in descending order.
    pub top_logprobs: Vec<TokenLogprob>,
}

/// The token counts of a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Usage {
    /// Tokens in the prompt.
    pub prompt_tokens: u64,
    /// Tokens in all choices.
    pub completion_tokens: u64,
}

fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Reads the format of chat completions (`content`) or that of text completions (parallel lists).
fn logprobs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<TokenLogprob>, D::Error> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Wire {
        content: Option<Vec<TokenLogprob>>,
        tokens: Vec<String>,
        token_logprobs: Vec<Option<f64>>,
        #[serde(deserialize_with = "or_default")]
        top_logprobs: Vec<Option<BTreeMap<String, f64>>>,
    }

    let wire: Wire = or_default(deserializer)?;
    let entry = |(token, logprob)| TokenLogprob {
        token,
        logprob,
        top_logprobs: Vec::new(),
    };

    let mut alternatives = wire.top_logprobs.into_iter();
    let sampled = wire.tokens.into_iter().zip(wire.token_logprobs);
    let entries = sampled.map(|(token, logprob)| {
        let top = alternatives.next().flatten().unwrap_or_default();
        let mut top_logprobs: Vec<_> = top.into_iter().map(entry).collect();
        top_logprobs.sort_by(|a, b| b.logprob.total_cmp(&a.logprob));
        TokenLogprob {
            top_logprobs,
            ..entry((token, logprob.unwrap_or_default()))
        }
    });
    Ok(wire.content.unwrap_or_else(|| entries.collect()))
}
