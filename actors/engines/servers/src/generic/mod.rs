//! Any server with OpenAI's `/v1/completions`.

mod completions;

use starling_engine::CacheIsolation;
use starling_protocol::pass_through::{EngineApi, NAMED_TOOL_CHOICE, PassThroughRequest};

use crate::shared::api::capabilities::{HealthRoutes, ServerCapabilities};
use crate::shared::api::{ServerApi, ServerKind};
use crate::shared::launch::launcher::Launcher;

pub(super) const SERVER: ServerKind = ServerKind {
    name: "openai",
    owners: &[],
    api: &OpenAi,
    capabilities: &ServerCapabilities {
        build_request: completions::build_request,
        create_parser: completions::create_parser,
        params: &[],
        extra_params: &[],
        is_text_only: true,
        penalizes_prompt: false,
        reports_template_errors_as_500: false,
        keeps_connections: true,
        uses_shared_memory: true,
        health: HealthRoutes::new("/v1/models"),
        cache_isolation: CacheIsolation::Unsupported,
        keeps_stale_blocks: false,
        lists_adapters: false,
        kv_events: None,
        codec: None,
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
    fn honors_field(&self, field: &str, request: &PassThroughRequest) -> bool {
        matches!(field, NAMED_TOOL_CHOICE | "dimensions")
            || (field == "echo" && request.api == EngineApi::Completions)
    }
}
