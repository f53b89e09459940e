//! Calls models through the mesh. A gateway serves each request as it would over HTTP, with the
//! same templates, parsers, routing and limits.

pub(crate) mod protocol;
pub(crate) mod types;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use protocol::{ModelApi, ModelCall};
use serde::Serialize;
use starling_cluster::mesh::{Extension, Mesh};
use starling_cluster::transport::stream::Context;
use types::{Completion, Message};

use crate::call::codec::encode;
use crate::client::Client;
use crate::client::balancer::LoadBalancer;
use crate::client::picker::Picker;
use crate::client::response_stream::ResponseStream;
use crate::error::{CallError, DirectoryError, RequestError};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a request waits for the cluster to have a gateway.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(10);

/// Shared by a node's model clients, so that they spread their load together.
struct GatewayBalancer(Arc<LoadBalancer>);

impl Default for GatewayBalancer {
    fn default() -> Self {
        Self(LoadBalancer::new())
    }
}

impl Extension for GatewayBalancer {}

/// A client for one model. Cheap to clone.
///
/// Inside a handler, requests inherit the deadline, tenant, priority, trace and baggage of the
/// [current call](crate::current_call).
#[derive(Debug, Clone)]
pub struct ModelClient {
    name: String,
    session: Option<String>,
    client: Client<ModelCall, Bytes>,
}

impl ModelClient {
    pub(crate) fn new(mesh: &Mesh, name: &str) -> Self {
        let balancer = mesh.extension::<GatewayBalancer>().0.clone();
        let client = Client::new(mesh, ModelCall::endpoint(), balancer);
        let model = Self {
            name: name.to_owned(),
            session: None,
            // Generating twice has no effect besides its cost.
            client: client.pick(Picker::LeastInFlight).idempotent(),
        };
        model.deadline(DEFAULT_TIMEOUT)
    }

    /// Names the conversation, so that its turns keep their KV cache.
    #[must_use]
    pub fn session(mut self, session: impl Into<String>) -> Self {
        self.session = Some(session.into());
        self
    }

    /// Sets the time allowed for a whole request. Defaults to 10 minutes.
    #[must_use]
    pub fn deadline(mut self, timeout: Duration) -> Self {
        // The gateway enforces the idle timeout.
        let idle_timeout = timeout.saturating_mul(2);
        self.client = self.client.deadline(timeout).idle_timeout(idle_timeout);
        self
    }

    /// Edits each request's context, for example to set the tenant; see [`Client::context`].
    #[must_use]
    pub fn context(mut self, hook: impl Fn(&mut Context) + Send + Sync + 'static) -> Self {
        self.client = self.client.context(hook);
        self
    }

    /// Builds a chat request, to which the gateway applies the model's chat template.
    pub fn chat(&self, messages: &[Message]) -> ModelRequest {
        self.request(ModelApi::Chat).param("messages", messages)
    }

    /// Builds a request that continues `token_ids`. The choices contain token IDs too.
    pub fn generate(&self, token_ids: &[u32]) -> ModelRequest {
        let request = self.request(ModelApi::Completions);
        request
            .param("prompt", token_ids)
            .param("return_token_ids", true)
    }

    /// For proxies: sends a whole request body, and returns the response or its chunks. All are
    /// the MessagePack form of the HTTP API's JSON. The body names the model.
    pub async fn call_raw(
        &self,
        api: ModelApi,
        body: Bytes,
    ) -> Result<ResponseStream<Bytes>, CallError> {
        let timeout = self.client.build_context().time_left;
        if !self.client.wait_for(1, timeout.min(GATEWAY_TIMEOUT)).await {
            return Err(CallError::Directory(DirectoryError::UnknownEndpoint {
                endpoint: ModelCall::endpoint(),
                hint: "; start a node with `--role gateway`".to_owned(),
            }));
        }

        let session = self.session.clone();
        let call = encode(&ModelCall { api, session, body })?;
        self.client.stream_raw(call).await
    }

    fn request(&self, api: ModelApi) -> ModelRequest {
        let request = ModelRequest {
            model: self.clone(),
            api,
            fields: BTreeMap::new(),
        };
        request.param("model", &self.name)
    }
}

/// A request to a model. Await it for the whole [`Completion`], or call [`Self::stream`].
///
/// HTTP errors become error kinds: 400 is `Invalid`, 404 `NotFound`, 429 `Overloaded` and 503
/// `Unavailable`.
#[derive(derive_more::Debug)]
#[debug("ModelRequest({})", model.name)]
#[must_use = "await the request, or call `stream`"]
pub struct ModelRequest {
    model: ModelClient,
    api: ModelApi,
    fields: BTreeMap<String, Result<Bytes, RequestError>>,
}

impl ModelRequest {
    /// Sets any field of the HTTP request, such as `temperature`, `tools` or `response_format`.
    pub fn param(mut self, name: &str, value: impl Serialize) -> Self {
        self.fields.insert(name.to_owned(), encode(&value));
        self
    }

    /// Limits the number of output tokens.
    pub fn max_tokens(self, max_tokens: u32) -> Self {
        self.param("max_tokens", max_tokens)
    }

    /// Requests each output token's log probability, and those of `alternatives` other tokens.
    pub fn logprobs(self, alternatives: u8) -> Self {
        match self.api {
            ModelApi::Chat => self
                .param("logprobs", true)
                .param("top_logprobs", alternatives),
            ModelApi::Completions => self.param("logprobs", alternatives),
        }
    }

    /// Streams the output. The last chunk has the usage and no choices. Dropping the stream cancels
    /// the request.
    pub async fn stream(self) -> Result<ResponseStream<Completion>, CallError> {
        let options = BTreeMap::from([("include_usage", true)]);
        let request = self.param("stream", true).param("stream_options", options);
        request.send().await
    }

    async fn send(self) -> Result<ResponseStream<Completion>, CallError> {
        let mut body = Vec::new();
        let num_fields = u32::try_from(self.fields.len()).unwrap_or(u32::MAX);
        rmp::encode::write_map_len(&mut body, num_fields)
            .map_err(|error| RequestError::Encode(error.to_string()))?;
        for (name, value) in self.fields {
            body.extend(encode(&name)?);
            body.extend_from_slice(&value?);
        }

        Ok(self.model.call_raw(self.api, body.into()).await?.decode())
    }
}

impl IntoFuture for ModelRequest {
    type Output = Result<Completion, CallError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { self.param("stream", false).send().await?.single().await })
    }
}
