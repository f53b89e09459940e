//! The gateway's interface to the cluster.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use starling_ids::ModelId;
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::generate::{GenerateError, GenerateFrame};
use starling_protocol::generate_call::GenerateCall;
use starling_protocol::model::{ModelCard, ServedModel};
use starling_protocol::rate_limit::RateLimitStatus;
use starling_protocol::tokenizer::TokenizerBundle;
use starling_records::RequestFilter;
use starling_records::usage::UsageQuery;

use crate::admit::auth::identity::RequestIdentity;
use crate::admit::auth::visibility::VisibleTenants;
use crate::error::{ApiError, RequestError};

/// The output of one request, as frames that each carry new tokens of one choice. It is an error
/// for the stream to end before every choice has finished. Dropping it cancels the request.
pub type GenerationStream = BoxStream<'static, Result<GenerateFrame, GenerateError>>;

/// Resolves once a model that was scaled to zero can serve requests, or a pause has ended.
pub type ColdStart = BoxFuture<'static, ()>;

/// The result of an admin command.
pub type AdminResponse = BoxFuture<'static, Result<Bytes, ApiError>>;

/// Whether new requests should be sent here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// The node can take traffic.
    Ready,
    /// Not serving, with a human-readable reason.
    NotReady(String),
}

/// A query for cluster state. The result is the JSON output of the matching subcommand.
#[derive(Debug, Clone, PartialEq)]
pub enum InspectionQuery {
    /// Models and problems (`starling status`).
    Status,
    /// Cluster membership (`starling nodes`).
    Nodes,
    /// Instances registered in service discovery (`starling instances`).
    Instances,
    /// The latency, errors and ejection state of each worker (`starling workers`).
    Workers,
    /// Running actors (`starling actors`).
    Actors,
    /// KV cache state (`starling workers kv`).
    Caches,
    /// The planner's scaling recommendation (`starling plan`).
    Plan,
    /// The newest requests that match a filter (`starling requests`).
    Requests(Box<RequestFilter>),
    /// Requests and tokens (`starling usage`).
    Usage(Box<UsageQuery>),
    /// The given number of latest cluster-wide traffic samples (no CLI equivalent).
    Traffic(u32),
    /// What happened to the requests with this ID (`starling requests ID`).
    Why(String),
}

/// Cluster operations that the gateway depends on. Synchronous methods use only local state.
pub trait Backend: Send + Sync + 'static {
    /// Returns every routable or paused model version, sorted by model name.
    fn models(&self) -> Vec<ServedModel>;

    /// Returns the versions of `model` that a request with these routing constraints should try.
    fn versions(&self, model: &ModelId, constraints: &RoutingConstraints) -> Vec<ServedModel> {
        self.models()
            .into_iter()
            .filter(|served| served.card.id == *model)
            .filter(|served| served.card.weights.version >= constraints.min_weights_version)
            .collect()
    }

    /// Returns the weights version that the workers of `model` have or are being brought to.
    fn target_weights_version(&self, _model: &ModelId) -> u64 {
        0
    }

    /// Resolves once the models, their workers or their target weights may have changed since this
    /// call. To miss no change, call it before reading them.
    fn catalog_changed(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    /// Returns the routable LoRA adapters of `model` that `tenant` may use, sorted by name.
    fn adapters(&self, _model: &ModelId, _tenant: &str) -> Vec<String> {
        Vec::new()
    }

    /// Returns the base models that have a LoRA adapter of this name for `tenant`, routable or not.
    fn adapter_parents(&self, _adapter: &str, _tenant: &str) -> Vec<ModelId> {
        Vec::new()
    }

    /// Returns the exact aliases that select `model`, sorted by name.
    fn aliases(&self, _model: &ModelId) -> Vec<ModelId> {
        Vec::new()
    }

    /// Returns the model that `name` selects through an alias or a pattern, routable or not.
    fn resolve_alias(&self, _name: &ModelId) -> Option<ModelId> {
        None
    }

    /// Returns whether a worker announces this model or recently did, even if none is routable now.
    fn is_known_model(&self, _model: &ModelId) -> bool {
        false
    }

    /// Returns whether a worker announces this model, routable or not, or it is scaled to zero.
    fn is_deployed(&self, model: &ModelId) -> bool {
        self.models().iter().any(|served| served.card.id == *model)
            || self.models_scaled_to_zero().contains(model)
    }

    /// Returns whether no model is known at all, so that any name may belong to a starting worker.
    fn awaits_first_model(&self) -> bool {
        false
    }

    /// Returns the models that have no routable worker, but get one when a request arrives.
    fn models_scaled_to_zero(&self) -> Vec<ModelId> {
        Vec::new()
    }

    /// Waits a few seconds for a model whose workers are temporarily unreachable. If the model is
    /// scaled to zero, requests a worker and returns the pending cold start. A paused model is
    /// waited for in the same way.
    fn activate_model(&self, _model: &ModelId) -> BoxFuture<'static, Option<ColdStart>> {
        Box::pin(std::future::ready(None))
    }

    /// Counts a request as waiting for its model, until the result is dropped.
    fn count_waiting_request(&self) -> Box<dyn Send> {
        Box::new(())
    }

    /// Fetches a model's tokenizer and chat template. The gateway caches the result by digest.
    fn bundle(
        &self,
        card: &ModelCard,
    ) -> BoxFuture<'static, Result<Arc<TokenizerBundle>, GenerateError>>;

    /// Routes a request. Resolves once a worker accepts it, before the first token. Dropping the
    /// future cancels the request.
    fn generate(
        &self,
        call: GenerateCall,
    ) -> BoxFuture<'static, Result<GenerationStream, GenerateError>>;

    /// Fails if a tenant with a limit of `per_minute` tokens has none left.
    fn check_rate_limit(
        &self,
        _tenant: &str,
        _per_minute: u64,
    ) -> BoxFuture<'static, Result<(), GenerateError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns this node's view of the tenant's rate limit, if it has one.
    fn rate_limit_status(&self, _identity: &RequestIdentity) -> Option<RateLimitStatus> {
        None
    }

    /// Returns cluster state as JSON, without what concerns hidden tenants. Succeeds only once
    /// [`Self::requires_api_keys`] is conclusive.
    fn inspect(
        &self,
        _query: InspectionQuery,
        _visible: VisibleTenants,
    ) -> BoxFuture<'static, Result<Bytes, GenerateError>> {
        let message = "this node does not support cluster inspection".to_owned();
        Box::pin(std::future::ready(Err(GenerateError::Unavailable(message))))
    }

    /// Runs an authorized request to `/admin`, with a deadline of its own. Returns JSON.
    fn administer(&self, _tenant: &str, path: &str, _body: &[u8]) -> AdminResponse {
        let error = RequestError::from(GenerateError::Unavailable(format!("{path} is not served")));
        Box::pin(std::future::ready(Err(error.to_api_error())))
    }

    /// Whether this node needs API keys. If so, a node without them serves only its probes and
    /// metrics.
    fn requires_api_keys(&self) -> bool {
        false
    }

    /// Waits, with a deadline, until [`Self::requires_api_keys`] is conclusive.
    fn wait_until_joined(&self) -> BoxFuture<'_, Result<(), GenerateError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns this node's readiness, which does not depend on other nodes' workers.
    fn readiness(&self) -> Readiness;

    /// Returns whether no model is routable, paused or scaled to zero. False on nodes without the API.
    fn lacks_workers(&self) -> bool {
        false
    }
}
