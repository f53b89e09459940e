//! What the node needs from a kind of inference server: the [`ServerApi`] trait and a table of
//! [`ServerCapabilities`]. Each folder of `servers` provides both.

pub(crate) mod capabilities;
pub(crate) mod constraint;
pub(crate) mod control;
pub(crate) mod disagg;
pub(crate) mod metadata;
pub(crate) mod monitor;
pub(crate) mod pass_through;
pub(crate) mod query;
pub(crate) mod requests;
pub(crate) mod resume;

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::Value;
use starling_engine::{SequenceRequest, SubmitError};
use starling_protocol::pass_through::{EngineApi, PassThroughRequest};
use starling_protocol::structured_output::xgrammar;

use self::capabilities::{KvEventSource, ServerCapabilities};
use self::constraint::{Constraint, Field, parse_schema};
use self::metadata::ServerMetadata;
use self::monitor::{HealthOnly, ServerMonitor};
use self::query::DiscoveryError;
use crate::shared::http::HttpClient;
use crate::shared::protocol::tokenizer::TextCodec;
use crate::shared::protocol::types::{HttpRequest, RequestContext, ResponseParser};

/// A kind of inference server, such as vLLM.
#[derive(Clone, Copy, derive_more::Debug, derive_more::Display)]
#[debug("{name}")]
#[display("{name}")]
pub struct ServerKind {
    pub(crate) name: &'static str,
    /// The values of `owned_by` in `/v1/models` by which the server names itself.
    pub(crate) owners: &'static [&'static str],
    pub(crate) api: &'static dyn ServerApi,
    pub(crate) capabilities: &'static ServerCapabilities,
}

impl ServerKind {
    /// Returns the name used in `--engine` and in metric labels.
    pub fn name(self) -> &'static str {
        self.name
    }

    /// Returns whether the server can publish its KV events over ZeroMQ.
    pub fn publishes_kv_events(self) -> bool {
        matches!(self.capabilities.kv_events, Some(KvEventSource::Zmq))
    }

    /// Returns whether the server runs as several processes that exchange data in `/dev/shm`.
    pub fn uses_shared_memory(self) -> bool {
        self.capabilities.uses_shared_memory
    }

    pub(crate) fn response_parser(
        self,
        request: &SequenceRequest,
        codec: &Arc<TextCodec>,
    ) -> Box<dyn ResponseParser> {
        (self.capabilities.create_parser)(request, codec)
    }
}

impl PartialEq for ServerKind {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for ServerKind {}

/// The HTTP API of one kind of server. The defaults are those of a server that has only
/// OpenAI's API. Optional features are in [`ServerCapabilities`].
#[async_trait]
pub(crate) trait ServerApi: Sync {
    /// Completes `metadata`, which holds what the first of the `base_models` in `/v1/models` says.
    async fn discover(
        &self,
        _client: &HttpClient,
        _base_models: &[&Value],
        _metadata: &mut ServerMetadata,
    ) -> Result<(), DiscoveryError> {
        Ok(())
    }

    /// Creates the monitor for one run of the server.
    fn monitor(&self) -> Box<dyn ServerMonitor> {
        Box::new(HealthOnly)
    }

    /// Returns the request field that holds a constraint, or `None` if there is none.
    fn encode_constraint(&self, _: Constraint<'_>) -> Result<Option<Field>, SubmitError> {
        Ok(None)
    }

    /// Returns the request field for a schema of which every keyword must be enforced. By default, the
    /// server's grammar backend is taken to be XGrammar.
    fn encode_strict_schema(&self, text: &str) -> Result<Option<Field>, SubmitError> {
        xgrammar::check_strict(&parse_schema(text)?)?;
        self.encode_constraint(Constraint::Schema(text))
    }

    /// Returns the body for `/tokenize`, or `None` if the server has no such endpoint.
    fn tokenize_body(&self, _model: Option<&str>, _text: &str) -> Option<Value> {
        None
    }

    /// Returns whether requests for `api` may be passed through.
    fn serves(&self, api: EngineApi) -> bool {
        !api.is_tokenization() && !api.scores_labels() && api != EngineApi::EmbedV2
    }

    /// Returns whether the server honors `field`, one of the extensions in a pass-through request.
    fn honors_field(&self, field: &str, request: &PassThroughRequest) -> bool;

    /// Adds the adapter, the cache isolation and the usage reports to a pass-through request.
    fn complete_pass_through(
        &self,
        _: &mut HttpRequest,
        _: &SequenceRequest,
        _: &RequestContext<'_>,
    ) {
    }
}
