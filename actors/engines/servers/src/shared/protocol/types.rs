//! Protocol-independent request and response types.

use std::sync::Arc;
use std::time::Instant;

use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;
use starling_engine::SequenceError;
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_protocol::pass_through::ParsedOutput;
use starling_protocol::routed_experts::RoutedExperts;
use starling_protocol::sampling::SampledToken;

use crate::shared::protocol::tokenizer::{CodecError, TextCodec};

/// Why a request cannot be expressed in a server's protocol.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("`{0}` is not supported by the {1} engine")]
    Unsupported(String, &'static str),
    #[error(
        "this release of the engine may not isolate its prefix cache on {0}; upgrade it or, to share the cache, set cache-group=public for this key in --api-keys-file and omit `cache_salt`"
    )]
    Unsalted(&'static str),
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// Why a server's event cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResponseError {
    #[error("{0} is missing")]
    Missing(&'static str),
    #[error("the server sent {0}")]
    Malformed(&'static str),
    #[error("invalid token id {0}")]
    TokenId(Box<Value>),
    #[error("expected an array of token ids")]
    TokenIdList,
    #[error("invalid logprob token key {0:?}")]
    LogprobKey(String),
    #[error("unexpected finish_reason {0:?}")]
    FinishReason(String),
    #[error("unexpected stop_type {0:?}")]
    StopType(Option<String>),
    #[error("the server sent {actual} entries in {field} instead of {expected}")]
    ListLength {
        field: &'static str,
        expected: usize,
        actual: usize,
    },
    #[error("the server counts {reported} output tokens but has sent {received}")]
    TokenCount { reported: usize, received: usize },
    /// The server is too old. Holds the symptom and the remedy.
    #[error("{0}")]
    OldRelease(&'static str),
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// A JSON POST request.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct HttpRequest {
    /// Relative to the server's base URL.
    pub(crate) path: &'static str,
    /// The members of the body other than `prompt`.
    pub(crate) body: Value,
    /// The member that holds token IDs. As a [`Value`], each would take 72 bytes.
    prompt: Option<(&'static str, Arc<[TokenId]>)>,
}

impl HttpRequest {
    pub(crate) fn new(path: &'static str, body: Value) -> Self {
        Self {
            path,
            body,
            prompt: None,
        }
    }

    /// Sends `ids` as the member `name`, in place of any earlier prompt.
    pub(crate) fn set_prompt(&mut self, name: &'static str, ids: impl Into<Arc<[TokenId]>>) {
        self.prompt = Some((name, ids.into()));
    }

    pub(crate) fn with_prompt(
        mut self,
        name: &'static str,
        ids: impl Into<Arc<[TokenId]>>,
    ) -> Self {
        self.set_prompt(name, ids);
        self
    }

    pub(crate) fn prompt(&self) -> Arc<[TokenId]> {
        let ids = self.prompt.as_ref().map(|(_, ids)| ids.clone());
        ids.unwrap_or_default()
    }
}

/// Writes the whole body.
impl Serialize for HttpRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(None)?;
        let prompt_name = self.prompt.as_ref().map(|(name, _)| *name);
        if let Some((name, ids)) = &self.prompt {
            object.serialize_entry(name, &**ids)?;
        }

        // A server would take the last of two members with one name.
        let members = self.body.as_object().into_iter().flatten();
        for (name, value) in members.filter(|(name, _)| Some(name.as_str()) != prompt_name) {
            object.serialize_entry(name, value)?;
        }
        object.end()
    }
}

/// The names that lead from a request body to one of its fields.
pub(crate) type FieldPath = &'static [&'static str];

/// The reason a response stream ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StreamEnd {
    /// An EOS or stop token was sampled. If `has_stop_token`, it is the chunk's last token.
    Stop {
        has_stop_token: bool,
    },
    /// The token limit or context length was reached.
    Length,
    Error(SequenceError),
}

/// An incremental update parsed from a response stream.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ResponseChunk {
    /// New tokens.
    pub(crate) tokens: Vec<SampledToken>,
    /// Prompt tokens that the server had cached.
    pub(crate) cached_tokens: Option<u32>,
    /// Set on the final chunk.
    pub(crate) end: Option<StreamEnd>,
    /// Set on the chunk with the first token, if requested.
    pub(crate) prompt_logprobs: Vec<SampledToken>,
    /// See [`starling_protocol::generate::GenerateFrame::parsed`].
    pub(crate) parsed: Option<Box<ParsedOutput>>,
    /// Set on the final chunk, if the server reports them.
    pub(crate) routed_experts: Option<Box<RoutedExperts>>,
}

impl ResponseChunk {
    /// Creates the final chunk of a failed response.
    pub(crate) fn error(error: SequenceError) -> Self {
        Self {
            end: Some(StreamEnd::Error(error)),
            ..Self::default()
        }
    }

    pub(crate) fn has_new_tokens(&self) -> bool {
        !self.tokens.is_empty() || self.parsed.iter().any(|output| output.new_tokens > 0)
    }
}

/// Stateful parser for one response stream.
pub(crate) trait ResponseParser: Send {
    /// Parses the JSON payload of one server-sent event other than an error event.
    fn parse_event(&mut self, data: &Value) -> Result<ResponseChunk, ResponseError>;
    /// Names the members of events that [`Self::parse_event`] never reads, at any depth.
    fn unread_members(&self) -> &'static [&'static str] {
        &[]
    }
    /// Returns how many tokens and logprobs an event may hold, which raises its size limit.
    fn max_event_entries(&self) -> usize {
        0
    }
    /// Flushes buffered output at `[DONE]` or the end of the stream.
    fn finish(&mut self) -> ResponseChunk {
        ResponseChunk::default()
    }
    /// Notes that the events will have the parsed output of a rendered chat, which needs no calls.
    fn parse_inline(&mut self) {}
    /// Returns the next call to the server that must complete the latest chunk before it is forwarded.
    fn next_call(&mut self, _: &ResponseChunk, _now: Instant) -> Option<HttpRequest> {
        None
    }
    /// Adds the response of that call to the chunk, and pauses the calls that can wait.
    fn complete_call(
        &mut self,
        _: &mut ResponseChunk,
        _response: &Value,
        _next_round_at: Option<Instant>,
    ) -> Result<(), ResponseError> {
        Ok(())
    }
}

/// Engine state needed to build a request.
pub(crate) struct RequestContext<'a> {
    /// The server's model name, if the protocol requires one.
    pub(crate) model: Option<&'a str>,
    pub(crate) codec: &'a Arc<TextCodec>,
    /// The model's default seed for KV block hashes. A request with another seed needs an isolated
    /// prefix cache, so it is sent with a cache salt.
    pub(crate) seed: HashSeed,
    /// Whether this sequence or an earlier one has a cache salt.
    pub(crate) has_salted_prompts: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn prompt_replaces_a_member_of_the_same_name() {
        let request = HttpRequest::new("/", json!({"ids": [9], "a": 1})).with_prompt("ids", [1, 2]);

        let body = serde_json::to_string(&request).unwrap();
        assert_eq!(body, r#"{"ids":[1,2],"a":1}"#);
    }
}
