//! TensorRT-LLM's `trtllm-serve`.

mod completions;
mod disagg;
mod events;
mod launch;

use async_trait::async_trait;
use serde_json::{Value, json};
use starling_engine::structured_output::xgrammar;
use starling_engine::{CacheIsolation, SubmitError};
use starling_protocol::pass_through::{EngineApi, NAMED_TOOL_CHOICE, PassThroughRequest};

use crate::shared::api::capabilities::{HealthRoutes, KvEventSource, Param, ServerCapabilities};
use crate::shared::api::constraint::{Constraint, Field, parse_schema};
use crate::shared::api::metadata::ServerMetadata;
use crate::shared::api::monitor::{MonitorContext, Observation, ServerMonitor};
use crate::shared::api::query::{DiscoveryError, get_json};
use crate::shared::api::{ServerApi, ServerKind};
use crate::shared::http::HttpClient;
use crate::shared::protocol::json_fields::parse_positive;
use crate::shared::state::ServerTraits;
use crate::shared::state::metrics::StatedLimits;

pub(super) const SERVER: ServerKind = ServerKind {
    name: "trtllm",
    owners: &["tensorrt_llm"],
    api: &Trtllm,
    capabilities: &ServerCapabilities {
        build_request: completions::build_request,
        create_parser: completions::create_parser,
        params: &[
            Param::MinTokens,
            Param::IgnoreEos,
            Param::StopTokenIds,
            Param::LogitBias,
            Param::TopK,
            Param::MinP,
            Param::RepetitionPenalty,
        ],
        extra_params: &[],
        is_text_only: false,
        penalizes_prompt: false,
        reports_template_errors_as_500: false,
        keeps_connections: true,
        uses_shared_memory: true,
        health: HealthRoutes::new("/health"),
        cache_isolation: CacheIsolation::Unsupported,
        keeps_stale_blocks: false,
        lists_adapters: false,
        kv_events: Some(KvEventSource::Polled(events::create_poller)),
        codec: None,
        media: None,
        grammar_deferral: None,
        data_parallel: None,
        connector: None,
        native_disagg: Some(disagg::PROTOCOL),
        control: None,
        launcher: &launch::LAUNCHER,
    },
};

struct Trtllm;

#[async_trait]
impl ServerApi for Trtllm {
    async fn discover(
        &self,
        client: &HttpClient,
        _: &[&Value],
        metadata: &mut ServerMetadata,
    ) -> Result<(), DiscoveryError> {
        let server = get_json(client, "/server_info").await?;
        metadata.set_block_size(parse_positive(&server["tokens_per_block"]));
        Ok(())
    }

    fn monitor(&self) -> Box<dyn ServerMonitor> {
        Box::new(LimitsMonitor)
    }

    fn encode_constraint(&self, constraint: Constraint<'_>) -> Result<Option<Field>, SubmitError> {
        let value = match constraint {
            Constraint::Schema(text) => json!({"type": "json", "schema": parse_schema(text)?}),
            Constraint::Object => json!({"type": "json_object"}),
            Constraint::Regex(pattern) => json!({"type": "regex", "regex": pattern}),
            Constraint::Format(format) => xgrammar::lower(format)?,
            Constraint::Choice(_) | Constraint::Grammar(_) => return Ok(None),
        };
        Ok(Some((&["response_format"], value)))
    }

    fn honors_field(&self, field: &str, request: &PassThroughRequest) -> bool {
        PASS_THROUGH_FIELDS.contains(&field)
            || (field == "echo" && request.api == EngineApi::Completions)
    }
}

/// Polls no load, because `/metrics` is a queue of iteration statistics that each request drains.
struct LimitsMonitor;

#[async_trait]
impl ServerMonitor for LimitsMonitor {
    async fn connect(
        &mut self,
        context: &MonitorContext<'_>,
    ) -> Result<ServerTraits, DiscoveryError> {
        let server = get_json(context.client, "/server_info").await?;
        Ok(ServerTraits {
            limits: StatedLimits::parse(&server["max_batch_size"], &Value::Null),
            ..ServerTraits::default()
        })
    }

    async fn poll(&mut self, _: &MonitorContext<'_>) -> Option<Observation> {
        Some(Observation::serving(None))
    }
}

const PASS_THROUGH_FIELDS: &[&str] = &[
    NAMED_TOOL_CHOICE,
    "dimensions",
    "ignore_eos",
    "min_p",
    "min_tokens",
    "repetition_penalty",
    "skip_special_tokens",
    "stop_token_ids",
    "top_k",
];
