//! Any server with OpenAI's `/v1/completions`.

mod completions;

use std::sync::Arc;

use starling_engine::{CacheIsolation, SequenceRequest};
use starling_protocol::pass_through::{EngineApi, NAMED_TOOL_CHOICE, PassThroughRequest};

use crate::launch::launcher::Launcher;
use crate::protocol::types::{HttpRequest, RequestContext, RequestError, ResponseParser};
use crate::server_api::capabilities::{HealthRoutes, ServerCapabilities};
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
        launcher: &Launcher::GENERIC,
    },
};

struct OpenAi;

impl ServerApi for OpenAi {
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

    fn honors_field(&self, field: &str, request: &PassThroughRequest) -> bool {
        matches!(field, NAMED_TOOL_CHOICE | "dimensions")
            || (field == "echo" && request.api == EngineApi::Completions)
    }
}
