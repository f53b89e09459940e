//! vLLM, from release 0.10.2.

mod chat_parser;
mod completions;
mod control;
mod deferred_parser;
mod derender;
mod disagg;
mod generate;
mod launch;
mod metrics;
mod monitor;
mod transfer;
mod update_history;

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::{Value, json};
use starling_engine::structured_output::xgrammar;
use starling_engine::{CacheIsolation, SequenceRequest, SubmitError};
use starling_protocol::extra_params::{VLLM_PARAMS, all_params};
use starling_protocol::pass_through::{EngineApi, PassThroughRequest};
use starling_protocol::structured_output::xgrammar::{check_grammar, check_strict_or_defer};
use strum::VariantArray;

use crate::PREFIX_CACHE_OFF;
use crate::shared::api::capabilities::{
    CodecSupport, ConnectorSupport, DataParallelSupport, HealthRoutes, KvEventSource, Param,
    ServerCapabilities,
};
use crate::shared::api::constraint::{Constraint, Field, parse_schema};
use crate::shared::api::metadata::{PromptRenderer, ServerMetadata, TokenRoutes};
use crate::shared::api::monitor::ServerMonitor;
use crate::shared::api::query::{DiscoveryError, get, get_metrics, post_json};
use crate::shared::api::{ServerApi, ServerKind};
use crate::shared::http::HttpClient;
use crate::shared::protocol::json_fields::{cache_salt, parse_text, parse_token_ids};
use crate::shared::protocol::tokenizer::{TOKENIZER_PROBE, TextCodec};
use crate::shared::protocol::types::{HttpRequest, RequestContext, ResponseParser};
use crate::shared::state::metrics::Samples;
use crate::vllm::chat_parser::ChatParser;

const RUST_FRONTEND: &str = "vllm-frontend-rs";

pub(super) const SERVER: ServerKind = ServerKind {
    name: "vllm",
    owners: &["vllm", RUST_FRONTEND],
    api: &Vllm,
    capabilities: &ServerCapabilities {
        build_request: completions::build_request,
        create_parser,
        params: Param::VARIANTS,
        extra_params: VLLM_PARAMS,
        is_text_only: false,
        penalizes_prompt: false,
        reports_template_errors_as_500: false,
        keeps_connections: true,
        uses_shared_memory: true,
        health: HealthRoutes::new("/health"),
        cache_isolation: CacheIsolation::Salted,
        keeps_stale_blocks: true,
        lists_adapters: true,
        kv_events: Some(KvEventSource::Zmq),
        codec: Some(CODEC),
        media: Some(generate::MEDIA),
        grammar_deferral: Some(completions::GRAMMAR_DEFERRAL),
        data_parallel: Some(DataParallelSupport {
            rank_fields: &[],
            rank_label: metrics::RANK_LABEL,
            splits_ipc_path: |path| path.contains("inproc"),
        }),
        connector: Some(ConnectorSupport {
            params_field: &["kv_transfer_params"],
            restores_output: true,
            saves_running_output: true,
        }),
        native_disagg: Some(disagg::PROTOCOL),
        control: Some(&control::API),
        launcher: &launch::LAUNCHER,
    },
};

const CODEC: CodecSupport = CodecSupport {
    convert: generate::convert_chat,
    convert_completion: generate::convert_completion,
    create_parser: derender::create_parser,
    resume_probe: generate::build_resume_probe,
    resumes_parsers: generate::has_plugin,
};

fn create_parser(
    request: &SequenceRequest,
    vocabulary: &Arc<TextCodec>,
) -> Box<dyn ResponseParser> {
    match request.codec.rendered() {
        Some(chat) => Box::new(ChatParser::new(&CODEC, request, chat, vocabulary)),
        None => completions::create_parser(request),
    }
}

struct Vllm;

#[async_trait]
impl ServerApi for Vllm {
    async fn discover(
        &self,
        client: &HttpClient,
        base_models: &[&Value],
        metadata: &mut ServerMetadata,
    ) -> Result<(), DiscoveryError> {
        metadata.is_pooling = serves_instead_of_text(client, "/pooling").await?;
        metadata.is_speech_only =
            serves_instead_of_text(client, EngineApi::Transcription.path()).await?;
        metadata.token_routes = find_token_routes(client).await?;
        if metadata.token_routes.is_none() && base_models[0]["owned_by"] == RUST_FRONTEND {
            metadata.renderer = find_renderer(client).await?;
        }

        let text = get_metrics(client).await?;
        let samples = Samples::parse(&text);
        metadata.set_block_size(metrics::block_size(&samples));
        metadata.ranks = metrics::ranks(&samples);
        if metrics::is_prefix_cache_disabled(&samples) && !metadata.is_pooling {
            metadata.warnings.push(PREFIX_CACHE_OFF);
        }

        // vLLM lists its one model under each name. Other servers may list different models.
        let others = base_models.iter().skip(1);
        metadata.aliases = others
            .filter(|other| other["root"] == base_models[0]["root"])
            .filter_map(|other| parse_text(&other["id"]))
            .collect();
        Ok(())
    }

    fn monitor(&self) -> Box<dyn ServerMonitor> {
        Box::<monitor::VllmMonitor>::default()
    }

    /// Releases before 0.11 ignore the field.
    fn encode_constraint(&self, constraint: Constraint<'_>) -> Result<Option<Field>, SubmitError> {
        let value = match constraint {
            Constraint::Schema(text) => json!({"json": parse_schema(text)?}),
            Constraint::Object => json!({"json_object": true}),
            Constraint::Regex(pattern) => json!({"regex": pattern}),
            Constraint::Choice(choices) => json!({"choice": choices}),
            Constraint::Grammar(text) => {
                check_grammar(text)?;
                json!({"grammar": text})
            }
            Constraint::Format(format) => {
                json!({"structural_tag": xgrammar::lower(format)?.to_string()})
            }
        };
        Ok(Some((&["structured_outputs"], value)))
    }

    fn encode_strict_schema(&self, text: &str) -> Result<Option<Field>, SubmitError> {
        check_strict_or_defer(&parse_schema(text)?)?;
        self.encode_constraint(Constraint::Schema(text))
    }

    fn tokenize_body(&self, model: Option<&str>, text: &str) -> Option<Value> {
        Some(json!({"model": model, "prompt": text, "add_special_tokens": false}))
    }

    fn serves(&self, _: EngineApi) -> bool {
        true
    }

    /// The gateway's API is vLLM's, plus a few fields of other servers.
    fn honors_field(&self, field: &str, _: &PassThroughRequest) -> bool {
        let is_foreign_param =
            |(name, value)| name == field && !VLLM_PARAMS.contains(&(name, value));
        !matches!(field, "no_stop_trim" | "instruct" | "repeat_penalty")
            && !all_params().any(is_foreign_param)
    }

    fn complete_pass_through(
        &self,
        http_request: &mut HttpRequest,
        sequence: &SequenceRequest,
        context: &RequestContext<'_>,
    ) {
        let body = &mut http_request.body;
        if let Some(adapter) = &sequence.adapter {
            body["model"] = json!(adapter);
        }
        if let Some(salt) = cache_salt(sequence, context.seed) {
            body["cache_salt"] = json!(salt);
        }
        // A canceled request never receives the final usage, but must still be charged.
        if let Some(options) = body.get_mut("stream_options") {
            options["continuous_usage_stats"] = json!(true);
        }
    }
}

/// Returns whether vLLM serves `path` but no text completions. vLLM registers only the POST routes
/// that its model supports.
async fn serves_instead_of_text(client: &HttpClient, path: &str) -> Result<bool, DiscoveryError> {
    Ok(get(client, path).await?.0 == 405 && get(client, "/v1/completions").await?.0 == 404)
}

/// Detects the routes that `--enable-scale-out` adds in 0.36. The images for new models report
/// arbitrary versions.
async fn find_token_routes(client: &HttpClient) -> Result<Option<TokenRoutes>, DiscoveryError> {
    let (status, body) = get(client, "/inference/v1/render_fingerprint").await?;
    if !matches!(status, 200 | 501) {
        return Ok(None);
    }
    let fingerprint: Value = serde_json::from_slice(&body).unwrap_or_default();

    let rendering = render_probe(client).await?;
    let token_ids = parse_token_ids(&rendering["token_ids"]).unwrap_or_default();
    let largest = token_ids
        .into_iter()
        .max()
        .filter(|_| rendering["parse_context"].is_object());
    Ok(largest.map(|id| TokenRoutes {
        min_vocab_size: id.saturating_add(1),
        reasoning_parser: parse_text(&fingerprint["manifest"]["flags"]["reasoning_parser"]),
    }))
}

async fn find_renderer(client: &HttpClient) -> Result<Option<PromptRenderer>, DiscoveryError> {
    let has_route = render_probe(client).await?["token_ids"].is_array();
    Ok(has_route.then(|| PromptRenderer {
        path: EngineApi::Render.path(),
        tool_parser: Some("auto".to_owned()),
        reasoning_parser: Some("auto".to_owned()),
        ignores_generation_config: false,
    }))
}

async fn render_probe(client: &HttpClient) -> Result<Value, DiscoveryError> {
    let chat = json!({"messages": [{"role": "user", "content": TOKENIZER_PROBE}]});
    post_json(client, EngineApi::Render.path(), &chat).await
}
