//! llama.cpp's `llama-server`.

mod completions;
mod launch;

use async_trait::async_trait;
use serde_json::{Value, json};
use starling_engine::structured_output::ebnf::{self, Dialect};
use starling_engine::{CacheIsolation, SequenceRequest, SubmitError};
use starling_protocol::extra_params::LLAMA_CPP_PARAMS;
use starling_protocol::pass_through::PassThroughRequest;
use starling_protocol::structured_output::schema::{self, Enforcement, JsonSchema};
use starling_protocol::structured_output::{Format, ValueSyntax};

use crate::shared::api::capabilities::{HealthRoutes, Param, ServerCapabilities};
use crate::shared::api::constraint::{Constraint, Field, parse_schema};
use crate::shared::api::metadata::ServerMetadata;
use crate::shared::api::monitor::{MonitorContext, Observation, ServerMonitor};
use crate::shared::api::query::{DiscoveryError, get_json, poll_metrics};
use crate::shared::api::{ServerApi, ServerKind};
use crate::shared::http::HttpClient;
use crate::shared::protocol::json_fields::{parse_positive, parse_text};
use crate::shared::protocol::types::{HttpRequest, RequestContext};
use crate::shared::state::ServerTraits;
use crate::shared::state::metrics::{Samples, ServerLoad, StatedLimits};

pub(super) const SERVER: ServerKind = ServerKind {
    name: "llama.cpp",
    owners: &["llamacpp"],
    api: &LlamaCpp,
    capabilities: &ServerCapabilities {
        build_request: completions::build_request,
        create_parser: completions::create_parser,
        params: &[
            Param::IgnoreEos,
            Param::StopTokenIds,
            Param::LogitBias,
            Param::TopK,
            Param::MinP,
            Param::RepetitionPenalty,
            Param::Logprobs,
        ],
        extra_params: LLAMA_CPP_PARAMS,
        is_text_only: false,
        penalizes_prompt: true,
        reports_template_errors_as_500: true,
        // An idle connection would occupy one of the server's few HTTP threads.
        keeps_connections: false,
        uses_shared_memory: false,
        health: HealthRoutes::new("/health"),
        cache_isolation: CacheIsolation::DisablesCache,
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
        launcher: &launch::LAUNCHER,
    },
};

struct LlamaCpp;

#[async_trait]
impl ServerApi for LlamaCpp {
    async fn discover(
        &self,
        client: &HttpClient,
        _: &[&Value],
        metadata: &mut ServerMetadata,
    ) -> Result<(), DiscoveryError> {
        let props = get_json(client, "/props").await?;
        metadata.model_path = parse_text(&props["model_path"]);
        metadata.context_length = parse_positive(&props["default_generation_settings"]["n_ctx"]);
        Ok(())
    }

    fn monitor(&self) -> Box<dyn ServerMonitor> {
        Box::new(LoadMonitor)
    }

    fn encode_constraint(&self, constraint: Constraint<'_>) -> Result<Option<Field>, SubmitError> {
        let grammar = match constraint {
            Constraint::Schema(text) => return Ok(Some((&["json_schema"], parse_schema(text)?))),
            Constraint::Object | Constraint::Grammar(_) => return Ok(None),
            Constraint::Regex(pattern) => &Format::Regex(pattern.to_owned()),
            Constraint::Choice(choices) => {
                &Format::one_of(choices.iter().map(Format::literal).collect())
            }
            Constraint::Format(format) => format,
        };
        Ok(Some((
            &["grammar"],
            ebnf::lower(grammar, Dialect::Gbnf)?.into(),
        )))
    }

    /// Sends a grammar, because the server's own converter skips the keywords that it lacks.
    fn encode_strict_schema(&self, text: &str) -> Result<Option<Field>, SubmitError> {
        let parsed = parse_schema(text)?;
        let reduced = schema::reduce(&parsed, &parsed, Enforcement::Strict)?;
        let schema = JsonSchema::new(&reduced, Enforcement::Strict);
        self.encode_constraint(Constraint::Format(&Format::Value(
            schema,
            ValueSyntax::Json,
        )))
    }

    fn tokenize_body(&self, _: Option<&str>, text: &str) -> Option<Value> {
        Some(json!({"content": text, "add_special": false}))
    }

    fn honors_field(&self, field: &str, _: &PassThroughRequest) -> bool {
        matches!(field, "repeat_penalty" | "top_k" | "min_p" | "ignore_eos")
            || LLAMA_CPP_PARAMS.iter().any(|(name, _)| *name == field)
    }

    fn complete_pass_through(
        &self,
        http_request: &mut HttpRequest,
        _: &SequenceRequest,
        context: &RequestContext<'_>,
    ) {
        http_request.body["cache_prompt"] = json!(!context.has_salted_prompts);
    }
}

struct LoadMonitor;

#[async_trait]
impl ServerMonitor for LoadMonitor {
    async fn connect(
        &mut self,
        context: &MonitorContext<'_>,
    ) -> Result<ServerTraits, DiscoveryError> {
        let props = get_json(context.client, "/props").await?;
        Ok(ServerTraits {
            limits: StatedLimits::parse(&props["total_slots"], &Value::Null),
            ..ServerTraits::default()
        })
    }

    async fn poll(&mut self, context: &MonitorContext<'_>) -> Option<Observation> {
        let metrics = poll_metrics(context.client).await;
        let observation = Observation::serving(metrics.as_deref().map(load));
        Some(Observation {
            metrics,
            ..observation
        })
    }
}

fn load(metrics: &str) -> ServerLoad {
    let samples = Samples::parse(metrics);
    ServerLoad {
        running: samples.count(&["llamacpp:requests_processing"]),
        waiting: samples.count(&["llamacpp:requests_deferred"]),
        progress: samples.total(&["llamacpp:n_decode_total"]),
        ..ServerLoad::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_has_request_counts_only() {
        let load = load("llamacpp:requests_processing 2\nllamacpp:requests_deferred 9\n");

        assert_eq!(
            (load.running, load.waiting, load.kv_usage),
            (Some(2), Some(9), None)
        );
    }
}
