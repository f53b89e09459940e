//! Adapts the cluster client to the gateway's [`Backend`] trait.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use reqwest::StatusCode;
use starling_actors::client::{ClusterClient, ModelActivator};
use starling_cluster::mesh::Mesh;
use starling_gateway::backend::{AdminResponse, ColdStart};
use starling_gateway::{
    ApiError, Backend, GenerationStream, InspectionQuery, Readiness, RequestIdentity,
    VisibleTenants,
};
use starling_ids::ModelId;
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::generate::GenerateError;
use starling_protocol::generate_call::GenerateCall;
use starling_protocol::model::{ModelCard, ServedModel};
use starling_protocol::rate_limit::RateLimitStatus;
use starling_protocol::tokenizer::TokenizerBundle;
use starling_sdk::{RpcError, RpcErrorKind};

use super::cluster_auth::{self, JoinBarrier, KeyPolicy};
use super::readiness::ReadinessProbe;
use crate::admin;

/// The backend of a node's HTTP server.
#[derive(Debug)]
pub(crate) struct ClusterBackend {
    pub(crate) client: ClusterClient,
    pub(crate) mesh: Mesh,
    pub(crate) activator: Arc<ModelActivator>,
    pub(crate) readiness: Arc<ReadinessProbe>,
    pub(crate) join_barrier: JoinBarrier,
    pub(crate) key_policy: KeyPolicy,
    pub(crate) commands: Arc<admin::CommandDispatcher>,
    /// False without the gateway role, which leaves only health, metrics and the dashboard.
    pub(crate) serve_api: bool,
}

impl Backend for ClusterBackend {
    fn models(&self) -> Vec<ServedModel> {
        // The server preloads the tokenizer of every listed model.
        if !self.serve_api {
            return Vec::new();
        }
        self.client.models()
    }

    fn versions(&self, model: &ModelId, constraints: &RoutingConstraints) -> Vec<ServedModel> {
        self.client.catalog().eligible_versions(model, constraints)
    }

    fn target_weights_version(&self, model: &ModelId) -> u64 {
        let catalog = self.client.catalog();
        match catalog.weight_update(model) {
            Some(update) if update.is_running() => update.target.tag.version,
            Some(update) => update.desired().tag.version,
            None => 0,
        }
    }

    fn catalog_changed(&self) -> BoxFuture<'static, ()> {
        let mut changes = self.client.catalog_cache().watch();
        Box::pin(async move {
            // The catalog of a node that has stopped never changes again.
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }

    fn adapters(&self, model: &ModelId, tenant: &str) -> Vec<String> {
        let catalog = self.client.catalog();
        catalog
            .adapters(model, tenant)
            .into_iter()
            .map(str::to_owned)
            .collect()
    }

    fn adapter_parents(&self, adapter: &str, tenant: &str) -> Vec<ModelId> {
        let catalog = self.client.catalog();
        let registered = catalog.desired.adapters.get(adapter);
        if let Some(registered) = registered.filter(|it| it.is_visible_to(tenant)) {
            return vec![registered.model.clone()];
        }

        let parents = catalog.adapter_parents.get(adapter);
        parents.into_iter().flatten().cloned().collect()
    }

    fn aliases(&self, model: &ModelId) -> Vec<ModelId> {
        self.client.aliases(model)
    }

    fn resolve_alias(&self, name: &ModelId) -> Option<ModelId> {
        self.client.resolve_alias(name)
    }

    fn is_known_model(&self, model: &ModelId) -> bool {
        self.client.is_known_model(model)
    }

    fn is_deployed(&self, model: &ModelId) -> bool {
        let catalog = self.client.catalog();
        catalog.announced.contains(model) || catalog.on_demand.contains(model)
    }

    fn awaits_first_model(&self) -> bool {
        !self.client.has_seen_models()
    }

    fn models_scaled_to_zero(&self) -> Vec<ModelId> {
        let catalog = self.client.catalog();
        let models = catalog.on_demand.iter();
        models
            .filter(|model| !catalog.has_workers(model))
            .cloned()
            .collect()
    }

    fn activate_model(&self, model: &ModelId) -> BoxFuture<'static, Option<ColdStart>> {
        let client = self.client.clone();
        let activator = self.activator.clone();
        let model = model.clone();
        async move {
            client.wait_for_model(&model).await;
            activator.activate(model).await
        }
        .boxed()
    }

    fn count_waiting_request(&self) -> Box<dyn Send> {
        Box::new(self.client.waiting().enter())
    }

    fn bundle(
        &self,
        card: &ModelCard,
    ) -> BoxFuture<'static, Result<Arc<TokenizerBundle>, GenerateError>> {
        let client = self.client.clone();
        let card = card.clone();
        async move { client.tokenizer_bundle(&card).await }.boxed()
    }

    fn generate(
        &self,
        call: GenerateCall,
    ) -> BoxFuture<'static, Result<GenerationStream, GenerateError>> {
        let client = self.client.clone();
        async move { client.generate(call).await.map(StreamExt::boxed) }.boxed()
    }

    fn check_rate_limit(
        &self,
        tenant: &str,
        per_minute: u64,
    ) -> BoxFuture<'static, Result<(), GenerateError>> {
        let client = self.client.clone();
        let tenant = tenant.to_owned();
        async move { client.check_rate_limit(&tenant, per_minute).await }.boxed()
    }

    fn rate_limit_status(&self, identity: &RequestIdentity) -> Option<RateLimitStatus> {
        let limit = identity.tokens_per_minute?;
        Some(self.client.rate_limit_status(&identity.tenant, limit))
    }

    fn inspect(
        &self,
        view: InspectionQuery,
        visible: VisibleTenants,
    ) -> BoxFuture<'static, Result<Bytes, GenerateError>> {
        let mesh = self.mesh.clone();
        let client = self.client.clone();
        async move {
            let json = admin::dashboard_json(&mesh, &client, view, &visible).await;
            // Checked last, because the query may have reached members that joined while it ran.
            if !cluster_auth::wait_for_auth_state(mesh.watch(), mesh.node()).await {
                return Err(still_joining());
            }
            json.map_err(|error| match error.kind {
                RpcErrorKind::Invalid => GenerateError::Invalid {
                    message: error.message,
                    param: error.param,
                },
                _ => GenerateError::Unavailable(error.to_string()),
            })
        }
        .boxed()
    }

    fn administer(&self, tenant: &str, path: &str, body: &[u8]) -> AdminResponse {
        let commands = self.commands.clone();
        let caller = format!("API key of tenant {tenant:?}");
        let command = admin::AdminCommand::from_http(path, body)
            .map_err(|error| to_api_error(RpcError::invalid(error.to_string())));
        Box::pin(async move {
            let response = commands.run(caller, command?).await.map_err(to_api_error)?;
            Ok(Bytes::from(response.to_string()))
        })
    }

    fn requires_api_keys(&self) -> bool {
        self.key_policy
            .find_obstacle(&self.mesh.snapshot())
            .is_some()
    }

    fn wait_until_joined(&self) -> BoxFuture<'_, Result<(), GenerateError>> {
        let waiting = self.join_barrier.wait(self.mesh.watch(), self.mesh.node());
        waiting
            .map(|is_known| is_known.then_some(()).ok_or_else(still_joining))
            .boxed()
    }

    fn readiness(&self) -> Readiness {
        self.readiness.check()
    }

    fn lacks_workers(&self) -> bool {
        self.serve_api && !self.client.is_ready()
    }
}

fn still_joining() -> GenerateError {
    GenerateError::Unavailable("this node is still joining the cluster; retry".to_owned())
}

fn to_api_error(error: RpcError) -> ApiError {
    ApiError {
        status: match error.kind {
            RpcErrorKind::Invalid => StatusCode::BAD_REQUEST,
            RpcErrorKind::NotFound => StatusCode::NOT_FOUND,
            RpcErrorKind::Overloaded => StatusCode::TOO_MANY_REQUESTS,
            RpcErrorKind::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            RpcErrorKind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        },
        code: error.kind.label(),
        param: error.param,
        message: error.message,
        recorded_reason: None,
        retry_after: None,
    }
}
