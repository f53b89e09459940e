//! Any server with OpenAI's `/v1/completions`.

mod completions;

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::Value;
use starling_engine::{CacheIsolation, SequenceRequest, SubmitError};
use starling_protocol::pass_through::{EngineApi, NAMED_TOOL_CHOICE, PassThroughRequest};

use crate::http::HttpClient;
use crate::launch::command::EngineCommand;
use crate::launch::error::PlanError;
use crate::launch::launcher::Launcher;
use crate::launch::plan::{LaunchPlan, LaunchResources};
use crate::protocol::types::{HttpRequest, RequestContext, RequestError, ResponseParser};
use crate::server_api::capabilities::{HealthRoutes, ServerCapabilities};
use crate::server_api::constraint::{Constraint, Field};
use crate::server_api::metadata::ServerMetadata;
use crate::server_api::monitor::{HealthOnly, ServerMonitor};
use crate::server_api::query::DiscoveryError;
use crate::server_api::{ServerApi, ServerKind};
use crate::tokenizer::TextCodec;

pub(super) const SERVER: ServerKind = ServerKind {
    name: "openai",
    owners: &[],
    api: &OpenAi,
    capabilities: &ServerCapabilities {
        params: &[],
        extra_params: &[],
        is_text_only: true,
        penalizes_prompt: false,
        reports_template_errors_as_500: false,
        keeps_connections: true,
        batch_limits: None,
        uses_shared_memory: true,
        health: HealthRoutes::new("/v1/models"),
        cache_isolation: CacheIsolation::Unsupported,
        keeps_stale_blocks: false,
        lists_adapters: false,
        kv_events: None,
        media: None,
        grammar_deferral: None,
        data_parallel: None,
        connector: None,
        native_disagg: None,
        control: None,
        launcher: &OpenAi,
    },
};

struct OpenAi;

#[async_trait]
impl ServerApi for OpenAi {
    async fn discover(
        &self,
        _: &HttpClient,
        _: &[&Value],
        _: &mut ServerMetadata,
    ) -> Result<(), DiscoveryError> {
        Ok(())
    }

    fn monitor(&self) -> Box<dyn ServerMonitor> {
        Box::new(HealthOnly)
    }

    fn build_request(
        &self,
        request: &SequenceRequest,
        context: &RequestContext<'_>,
    ) -> Result<HttpRequest, RequestError> {
        completions::build_request(request, context)
    }

    fn response_parser(
        &self,
        _: &SequenceRequest,
        codec: &Arc<TextCodec>,
    ) -> Box<dyn ResponseParser> {
        Box::new(completions::OpenAiParser::new(codec.clone()))
    }

    fn encode_constraint(&self, _: Constraint<'_>) -> Result<Option<Field>, SubmitError> {
        Ok(None)
    }

    fn tokenize_body(&self, _: Option<&str>, _: &str) -> Option<Value> {
        None
    }

    fn serves(&self, api: EngineApi) -> bool {
        !api.is_tokenization()
    }

    fn honors_field(&self, field: &str, request: &PassThroughRequest) -> bool {
        matches!(field, NAMED_TOOL_CHOICE | "dimensions")
            || (field == "echo" && request.api == EngineApi::Completions)
    }

    fn complete_pass_through(
        &self,
        _: &mut HttpRequest,
        _: &SequenceRequest,
        _: &RequestContext<'_>,
    ) {
    }
}

/// Runs any program that takes `--host` and `--port`.
impl Launcher for OpenAi {
    fn entry_points(&self) -> &'static [(&'static str, &'static str)] {
        &[]
    }

    fn configure(
        &self,
        plan: &mut LaunchPlan,
        command: &EngineCommand,
        resources: &LaunchResources<'_>,
    ) -> Result<(), PlanError> {
        plan.listen(command, resources, None)?;
        plan.adopt_api_key(command, resources);
        plan.report_open_port();
        plan.copy_jinja_template(command);
        Ok(())
    }
}
