//! The table of what a kind of server can do. It has no defaults, so that a new server takes a
//! position on every feature.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::Value;
use starling_engine::{CacheIsolation, SequenceError, SequenceRequest};
use starling_ids::TokenId;
use starling_kv::engine_events::EventTranslator;
use starling_kv::events::KvEvent;
use starling_protocol::codec::RenderedChat;
use starling_protocol::extra_params::ParamTable;
use starling_protocol::media::{MediaItem, Modality};
use starling_protocol::pass_through::ParsedOutput;

use super::control::ControlApi;
use super::disagg::DisaggProtocol;
use crate::shared::http::HttpClient;
use crate::shared::launch::launcher::Launcher;
use crate::shared::protocol::media::ExpectedPrompt;
use crate::shared::protocol::tokenizer::TextCodec;
use crate::shared::protocol::types::{
    FieldPath, HttpRequest, RequestContext, RequestError, ResponseError, ResponseParser,
};

/// The features of one kind of server. The support matrix in
/// `docs/reference/engines/overview.md` is generated from these tables.
pub(crate) struct ServerCapabilities {
    /// Builds a streaming completion request, without its constraint, media and extra parameters.
    pub(crate) build_request:
        fn(&SequenceRequest, &RequestContext<'_>) -> Result<HttpRequest, RequestError>,
    /// Creates the parser for the response to that request.
    pub(crate) create_parser: fn(&SequenceRequest, &Arc<TextCodec>) -> Box<dyn ResponseParser>,
    /// The optional parameters that the token endpoint takes.
    pub(crate) params: &'static [Param],
    /// The server's own sampling parameters, which are forwarded unchanged.
    pub(crate) extra_params: ParamTable,
    /// Whether prompts and output are text, which the node then tokenizes chunk by chunk.
    pub(crate) is_text_only: bool,
    /// Whether penalties count the prompt as they count the output.
    pub(crate) penalizes_prompt: bool,
    /// Whether status 500 may also mean that the chat template refused the request.
    pub(crate) reports_template_errors_as_500: bool,
    /// Whether idle connections may stay open.
    pub(crate) keeps_connections: bool,
    /// See [`super::ServerKind::uses_shared_memory`].
    pub(crate) uses_shared_memory: bool,
    pub(crate) health: HealthRoutes,
    pub(crate) cache_isolation: CacheIsolation,
    /// Whether cached blocks outlive a change of weights or the reload of an adapter.
    pub(crate) keeps_stale_blocks: bool,
    /// Whether `/v1/models` lists LoRA adapters.
    pub(crate) lists_adapters: bool,
    pub(crate) kv_events: Option<KvEventSource>,
    pub(crate) codec: Option<CodecSupport>,
    pub(crate) media: Option<MediaSupport>,
    pub(crate) grammar_deferral: Option<GrammarDeferral>,
    pub(crate) data_parallel: Option<DataParallelSupport>,
    pub(crate) connector: Option<ConnectorSupport>,
    pub(crate) native_disagg: Option<DisaggProtocol>,
    pub(crate) control: Option<&'static ControlApi>,
    /// [`Launcher::GENERIC`] suits any server that takes `--host` and `--port`.
    pub(crate) launcher: &'static Launcher,
}

/// A request parameter that not every server takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Param {
    PromptLogprobs,
    MinTokens,
    IgnoreEos,
    StopTokenIds,
    LogitBias,
    TopK,
    MinP,
    RepetitionPenalty,
    Logprobs,
    ReturnRoutedExperts,
}

/// The routes that show whether a server is up.
pub(crate) struct HealthRoutes {
    /// Answers 200 if the server can serve.
    pub(crate) health: &'static str,
    pub(crate) timeout: Duration,
    /// Replaces `health` while the server is up. Answers 503 if it takes no requests, as in a pause.
    pub(crate) readiness: Option<&'static str>,
}

impl HealthRoutes {
    pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

    pub(crate) const fn new(health: &'static str) -> Self {
        Self {
            health,
            timeout: Self::TIMEOUT,
            readiness: None,
        }
    }
}

/// How a server reports the contents of its prefix cache.
pub(crate) enum KvEventSource {
    /// A ZeroMQ publisher with a replay socket.
    Zmq,
    /// An HTTP route. The function takes the translator and the tokens per block.
    Polled(fn(EventTranslator, usize) -> Box<dyn EventPoller>),
}

/// Reads the KV events of a server that serves them over HTTP.
#[async_trait]
pub(crate) trait EventPoller: Send {
    /// Waits until the next poll is due, and returns its events.
    async fn poll(&mut self, client: &HttpClient) -> Vec<KvEvent>;
}

/// How a server generates and parses the response to a chat that it has rendered.
pub(crate) struct CodecSupport {
    /// Converts a completion request, after any conversion for its media.
    pub(crate) convert: fn(&HttpRequest, &RenderedChat, Parsing) -> HttpRequest,
    /// Moves a completion request to the same route, which alone streams routed experts.
    pub(crate) convert_completion: fn(&HttpRequest) -> HttpRequest,
    /// Takes the chat's prompt.
    pub(crate) create_parser: fn(Vec<TokenId>, &RenderedChat) -> Box<dyn OutputParser>,
    /// Builds a request that every server refuses without running the model.
    pub(crate) resume_probe: fn() -> HttpRequest,
    /// Returns whether that refusal comes from a server that can resume its parsers.
    pub(crate) resumes_parsers: fn(&Value) -> bool,
}

/// When a server parses the output of a rendered chat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Parsing {
    /// As it generates, after it has parsed this much output at the end of the prompt.
    Inline { resumed_tokens: u32 },
    /// In the calls of an [`OutputParser`].
    Deferred,
}

impl Parsing {
    pub(crate) fn select(chat: &RenderedChat, resumed_tokens: u32, resumes_parsers: bool) -> Self {
        if chat.is_streamed && (resumed_tokens == 0 || resumes_parsers) {
            Self::Inline { resumed_tokens }
        } else {
            Self::Deferred
        }
    }
}

/// The calls in which a server parses the tokens of one message.
pub(crate) trait OutputParser: Send {
    /// Builds the call for the next tokens. `last_choice` is null, or has the `finish_reason` and
    /// the `stop_reason` with which the output ends.
    fn build_request(&mut self, token_ids: &[TokenId], last_choice: &Value) -> HttpRequest;

    fn parse_response(&mut self, response: &Value) -> Result<ParsedOutput, ResponseError>;
}

/// How a server takes media along with token IDs.
pub(crate) struct MediaSupport {
    pub(crate) modalities: &'static [Modality],
    pub(crate) convert: ConvertMedia,
    /// Whether the server decodes such a prompt and tokenizes it again.
    pub(crate) retokenizes_prompt: bool,
    /// What to do if the server refuses the route.
    pub(crate) remedy: &'static str,
}

/// Converts a completion request whose prompt is marked with the items.
type ConvertMedia =
    fn(&HttpRequest, &[MediaItem]) -> Result<(HttpRequest, ExpectedPrompt), SequenceError>;

/// How to handle a server that may apply a grammar only after the model's reasoning.
pub(crate) struct GrammarDeferral {
    /// Builds a request for one token after the prompt, with a grammar that reasoning would break.
    pub(crate) probe: fn(Vec<TokenId>) -> HttpRequest,
    /// Returns whether the response to the probe broke the grammar.
    pub(crate) is_deferred: fn(&Value) -> bool,
    /// Replaces the prompt and the token limit of a request, and cancels its KV transfers.
    pub(crate) replace_prompt: fn(&mut HttpRequest, Vec<TokenId>, usize),
}

/// How to reach one of the data-parallel ranks behind a server's API.
pub(crate) struct DataParallelSupport {
    /// The body fields that select a rank, in addition to the `x-data-parallel-rank` header.
    pub(crate) rank_fields: &'static [&'static str],
    /// The label that names the rank in the server's metrics.
    pub(crate) rank_label: &'static str,
    /// Returns whether the server derives an event socket for each rank from an `ipc://` path.
    pub(crate) splits_ipc_path: fn(&str) -> bool,
}

/// How Starling's KV connector works within a server.
pub(crate) struct ConnectorSupport {
    /// The object in a request that reaches the connector.
    pub(crate) params_field: FieldPath,
    /// Whether the connector can turn the end of a prompt back into output.
    pub(crate) restores_output: bool,
    /// Whether output blocks are saved while a request runs, and not only when it ends.
    pub(crate) saves_running_output: bool,
}
