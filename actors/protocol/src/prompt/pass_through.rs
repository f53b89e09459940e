//! Pass-through requests, which a remote engine renders, tokenizes and parses itself.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_ids::TokenId;

use crate::health::RequestShape;

/// Which component renders a model's prompts and parses its output.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum ProcessingMode {
    /// The gateway, for every request.
    #[default]
    Gateway,
    /// The gateway if it can, and otherwise the engine.
    Auto,
    /// The engine, for every request.
    Engine,
    /// The engine, whose model computes embeddings or scores and generates no text.
    Pooling,
}

impl ProcessingMode {
    /// Whether gateways and workers load the model's tokenizer.
    pub fn has_tokenizer(self) -> bool {
        matches!(self, Self::Gateway | Self::Auto)
    }
}

/// An endpoint of an engine's HTTP API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EngineApi {
    /// Chat completions.
    Chat,
    /// Text completions.
    Completions,
    /// Embeddings of one or more inputs.
    Embeddings,
    /// Relevance scores of documents for a query.
    Rerank,
    /// Text or messages to token IDs.
    Tokenize,
    /// Token IDs to text.
    Detokenize,
    /// Similarity scores of pairs of texts.
    Score,
    /// Class probabilities of one or more inputs.
    Classify,
    /// Speech to text in the same language.
    Transcription,
    /// Speech to text in another language.
    Translation,
    /// A chat to its [`Rendering`](crate::codec::Rendering).
    Render,
    /// The raw output of a pooling model, such as one vector per token.
    Pooling,
    /// [`Self::Rerank`] at `/v2/rerank`, which Cohere's v2 clients call and only some servers have.
    RerankV2,
    /// Embeddings in the format of Cohere's v2 API.
    EmbedV2,
    /// The probability of a label as the next token, for a query and each of several items.
    GenerativeScoring,
    /// Answers to multiple-choice questions about a text, in OpenAI's format.
    Decisions,
    /// Answers to multiple-choice questions about a JSON value and media.
    StructuredDecisions,
}

impl EngineApi {
    /// Returns the URL path on vLLM.
    pub fn path(self) -> &'static str {
        match self {
            Self::Chat => "/v1/chat/completions",
            Self::Completions => "/v1/completions",
            Self::Embeddings => "/v1/embeddings",
            Self::Rerank => "/v1/rerank",
            Self::Tokenize => "/tokenize",
            Self::Detokenize => "/detokenize",
            Self::Score => "/v1/score",
            Self::Classify => "/classify",
            Self::Transcription => "/v1/audio/transcriptions",
            Self::Translation => "/v1/audio/translations",
            Self::Render => "/v1/chat/completions/render",
            Self::Pooling => "/pooling",
            Self::RerankV2 => "/v2/rerank",
            Self::EmbedV2 => "/v2/embed",
            Self::GenerativeScoring => "/generative_scoring",
            Self::Decisions => "/v1/decisions",
            Self::StructuredDecisions => "/v1/systemone",
        }
    }

    /// Whether the engine responds with the probabilities of labels.
    pub fn scores_labels(self) -> bool {
        matches!(
            self,
            Self::GenerativeScoring | Self::Decisions | Self::StructuredDecisions
        )
    }

    /// Whether the response is a stream of generated text, as opposed to relayed bytes.
    pub fn is_generation(self) -> bool {
        matches!(self, Self::Chat | Self::Completions)
    }

    /// Whether the request is a form with an audio file.
    pub fn is_audio(self) -> bool {
        matches!(self, Self::Transcription | Self::Translation)
    }

    /// Whether the engine responds without running the model.
    pub fn is_tokenization(self) -> bool {
        matches!(self, Self::Tokenize | Self::Detokenize | Self::Render)
    }
}

/// The entry of [`PassThroughRequest::extensions`] for a `tool_choice` that names a function.
pub const NAMED_TOOL_CHOICE: &str = "tool_choice.function";
/// The entry of [`PassThroughRequest::extensions`] for a tokenization that must expand media. The
/// response may be a chat completion with `prompt_token_ids`.
pub const EXPAND_MEDIA: &str = "expand_media";
/// The entry of [`PassThroughRequest::extensions`] for a prompt of token IDs that no node could
/// check. Only an engine that checks them itself may get it.
pub const UNCHECKED_TOKEN_IDS: &str = "token IDs without the node's --model";

/// The media items of one chat that engines expand at a time.
pub const MAX_CONCURRENT_EXPANSIONS: usize = 4;

impl PassThroughRequest {
    /// Returns whether the request only finds the tokens of a chat or a media item, for a generation
    /// that follows. It takes no batch slot.
    pub fn is_rendering(&self) -> bool {
        self.api == EngineApi::Render || self.extensions.iter().any(|name| name == EXPAND_MEDIA)
    }
}

/// A request in the format of the engine's API, with one prompt.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassThroughRequest {
    /// The endpoint to call.
    pub api: EngineApi,
    /// A non-empty JSON object, or a [form](crate::multipart) if [`EngineApi::is_audio`]. The worker
    /// adds the model, seed, cache salt and stream options.
    #[debug(skip)]
    pub body: Bytes,
    /// The fields of `body` that not every engine implements. Engines ignore unknown fields, so the
    /// worker must reject those that its engine lacks.
    pub extensions: Vec<String>,
    /// Stands in for the prompt length until the engine reports its usage.
    pub estimated_prompt_tokens: u32,
    /// Whether the engine has to decode images, audio or video.
    pub has_media: bool,
    /// Describes `body` to the quarantine.
    pub shape: RequestShape,
}

/// Maximum size of a response that is one JSON document.
pub const MAX_DOCUMENT_BYTES: usize = 256 << 20;
/// Maximum size of [`ParsedOutput::document`].
pub const DOCUMENT_CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of outputs of a streamed transcript.
pub const MAX_TRANSCRIPT_CHUNKS: usize = 1 << 17;

/// The next part of an engine's response.
///
/// Stored responses contain it, so a field that earlier ones lack needs a serde default.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ParsedOutput {
    /// New content.
    pub text: String,
    /// New reasoning.
    pub reasoning: String,
    /// Tool call updates in output order.
    pub tool_calls: Vec<ToolCallChunk>,
    /// Log-probabilities of the new tokens, if requested.
    pub logprobs: Vec<TextLogprobs>,
    /// The new tokens, for `return_token_ids`.
    pub token_ids: Vec<TokenId>,
    /// The tokenized prompt in the first output, for `return_token_ids`.
    pub prompt_token_ids: Vec<TokenId>,
    /// The rendered prompt in the first output, for `return_prompt_text`.
    pub prompt_text: String,
    /// The matched stop string, on the last output.
    pub stop_string: Option<String>,
    /// The next bytes of the response, unless [`EngineApi::is_generation`].
    pub document: Bytes,
    /// Change in the number of output tokens of a pass-through request. Negative if the engine's
    /// final usage corrects an estimate.
    pub new_tokens: i32,
    /// The prompt length, once the engine has reported it.
    pub prompt_tokens: Option<u32>,
    /// The output tokens spent on reasoning, on the last output.
    pub reasoning_tokens: u32,
    /// Whether the text, reasoning and tool calls start again from the beginning of the message, as
    /// they do in the first output of a resumed request.
    #[serde(default)]
    pub starts_replay: bool,
    /// Whether the parser did not look for stop strings, because it ran apart from the generation.
    #[serde(default)]
    pub ignores_stop_strings: bool,
}

impl ParsedOutput {
    /// Estimates the memory that the output occupies.
    pub fn size_bytes(&self) -> usize {
        const LOGPROB_BYTES: usize = 96;
        let arguments = self.tool_calls.iter().map(|call| call.arguments.len());
        let logprobs = self.logprobs.iter().map(|entry| 1 + entry.top.len());
        size_of::<Self>()
            + self.text.len()
            + self.reasoning.len()
            + self.document.len()
            + self.prompt_text.len()
            + (self.token_ids.len() + self.prompt_token_ids.len()) * size_of::<TokenId>()
            + arguments.sum::<usize>()
            + logprobs.sum::<usize>() * LOGPROB_BYTES
    }
}

/// An incremental update to a tool call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToolCallChunk {
    /// Index of the call. Calls are numbered consecutively from 0.
    pub index: u32,
    /// The engine's ID for the call, in its first update.
    pub id: Option<String>,
    /// The function name, in exactly the first update.
    pub name: Option<String>,
    /// The next fragment of the arguments.
    pub arguments: String,
}

/// The log-probabilities at one position, with tokens given as text instead of IDs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TextLogprobs {
    /// The token at this position.
    pub sampled: TextLogprob,
    /// The most likely tokens.
    pub top: Vec<TextLogprob>,
}

/// A token and its log-probability, as in the Chat Completions API.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TextLogprob {
    /// The token's text.
    pub token: String,
    /// `None` for the first token of an echoed prompt.
    pub logprob: Option<f32>,
    /// The token's bytes, if the engine reports them.
    pub bytes: Option<Vec<u8>>,
}
