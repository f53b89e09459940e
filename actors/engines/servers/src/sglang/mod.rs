//! SGLang, through its native `/generate` API.

mod codec;
mod completions;
mod control;
mod launch;
mod linker;
mod media;
mod monitor;
mod phase;

use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Value, json};
use starling_engine::structured_output::xgrammar;
use starling_engine::{CacheIsolation, SequenceRequest, SubmitError};
use starling_protocol::pass_through::{
    EXPAND_MEDIA, EngineApi, NAMED_TOOL_CHOICE, PassThroughRequest,
};
use strum::VariantArray;

use crate::PREFIX_CACHE_OFF;
use crate::shared::api::capabilities::{
    ConnectorSupport, DataParallelSupport, HealthRoutes, KvEventSource, Param, ServerCapabilities,
};
use crate::shared::api::constraint::{Constraint, Field};
use crate::shared::api::disagg::{DisaggProtocol, PushProtocol};
use crate::shared::api::metadata::{MAX_RANKS, ServerMetadata};
use crate::shared::api::monitor::ServerMonitor;
use crate::shared::api::query::{DiscoveryError, get_json};
use crate::shared::api::{ServerApi, ServerKind};
use crate::shared::http::HttpClient;
use crate::shared::http::addresses::{BootstrapAddress, DataParallelRank};
use crate::shared::protocol::json_fields::{parse_positive, parse_text};
use crate::shared::protocol::types::{HttpRequest, RequestContext};

pub(super) const SERVER: ServerKind = ServerKind {
    name: "sglang",
    owners: &["sglang"],
    api: &Sglang,
    capabilities: &ServerCapabilities {
        build_request: completions::build_request,
        create_parser: completions::create_parser,
        params: Param::VARIANTS,
        extra_params: &[],
        is_text_only: false,
        penalizes_prompt: false,
        reports_template_errors_as_500: false,
        keeps_connections: true,
        uses_shared_memory: true,
        // `/health` generates a token and waits up to 20 s for it, so it fails during a long prefill.
        health: HealthRoutes {
            health: "/health",
            timeout: Duration::from_secs(25),
            readiness: Some("/ready"),
        },
        cache_isolation: CacheIsolation::Salted,
        keeps_stale_blocks: false,
        lists_adapters: true,
        kv_events: Some(KvEventSource::Zmq),
        codec: None,
        media: Some(media::SUPPORT),
        // SGLang defers a grammar only if the request sets `require_reasoning`.
        grammar_deferral: None,
        data_parallel: Some(DataParallelSupport {
            rank_fields: phase::RANK_FIELDS,
            rank_label: monitor::RANK_LABEL,
            splits_ipc_path: |_| true,
        }),
        connector: Some(ConnectorSupport {
            params_field: &["sampling_params", "custom_params"],
            restores_output: false,
            saves_running_output: false,
        }),
        native_disagg: Some(DisaggProtocol::Push(PushProtocol {
            pair_params: bootstrap_params,
            // As in SGLang's own health check.
            probe_params: || json!({"bootstrap_host": "2.2.2.2", "bootstrap_room": 0}),
        })),
        control: Some(&control::API),
        launcher: &launch::LAUNCHER,
    },
};

struct Sglang;

#[async_trait]
impl ServerApi for Sglang {
    async fn discover(
        &self,
        client: &HttpClient,
        _: &[&Value],
        metadata: &mut ServerMetadata,
    ) -> Result<(), DiscoveryError> {
        let model = get_json(client, "/model_info").await?;
        let server = get_json(client, "/server_info").await?;
        // A release without this route would serve with a guessed page size, and may put prompt
        // tokens in its output.
        if server.is_null() {
            let reason = "the server has no /server_info; upgrade SGLang to 1.0 or later";
            return Err(DiscoveryError::Misconfigured(reason.to_owned()));
        }

        // A weight update changes the path and the name everywhere but in `/server_info`.
        metadata.model_path =
            parse_text(&server["model_path"]).or(parse_text(&model["model_path"]));
        if let Some(name) = parse_text(&server["served_model_name"]) {
            metadata.served_name = Some(name);
        }
        metadata.is_pooling = model["is_generation"] == false;
        metadata.renderer = codec::find_renderer(client, &server).await?;
        metadata.preferred_sampling = codec::read_preferred_sampling(&model)?;
        metadata.set_block_size(parse_positive(&server["page_size"]));
        let count = parse_positive(&server["dp_size"]).max(parse_positive(&server["attn_dp_size"]));
        metadata.ranks = (0..count.unwrap_or(1).min(MAX_RANKS + 1)).collect();

        if server["disable_radix_cache"] == true && !metadata.is_pooling {
            metadata.warnings.push(PREFIX_CACHE_OFF);
        }
        if server["incremental_streaming_output"] == false && !metadata.is_pooling {
            metadata.warnings.push("SGLang repeats the whole output in each event, so a response costs CPU time quadratic in its length; start SGLang with --incremental-streaming-output");
        }
        Ok(())
    }

    fn monitor(&self) -> Box<dyn ServerMonitor> {
        Box::<monitor::SglangMonitor>::default()
    }

    fn encode_constraint(&self, constraint: Constraint<'_>) -> Result<Option<Field>, SubmitError> {
        Ok(Some(match constraint {
            Constraint::Schema(text) => (&["sampling_params", "json_schema"], json!(text)),
            Constraint::Regex(pattern) => (&["sampling_params", "regex"], json!(pattern)),
            Constraint::Format(format) => {
                let tag = xgrammar::lower(format)?.to_string();
                (&["sampling_params", "structural_tag"], json!(tag))
            }
            Constraint::Object | Constraint::Choice(_) | Constraint::Grammar(_) => return Ok(None),
        }))
    }

    fn tokenize_body(&self, _: Option<&str>, text: &str) -> Option<Value> {
        Some(json!({"prompt": text, "add_special_tokens": false}))
    }

    fn serves(&self, api: EngineApi) -> bool {
        // SGLang serves a different API under the path of `Score`.
        !matches!(api, EngineApi::Score | EngineApi::EmbedV2) && !api.scores_labels()
    }

    fn honors_field(&self, field: &str, request: &PassThroughRequest) -> bool {
        match field {
            "echo" => request.api == EngineApi::Completions,
            "add_special_tokens" => request.api.is_tokenization(),
            // SGLang has no such field, but continuing a message implies it.
            "add_generation_prompt" => {
                let mut fields = request.extensions.iter();
                fields.any(|other| other == "continue_final_message")
            }
            _ => PASS_THROUGH_FIELDS.contains(&field),
        }
    }

    fn complete_pass_through(
        &self,
        http_request: &mut HttpRequest,
        sequence: &SequenceRequest,
        context: &RequestContext<'_>,
    ) {
        let HttpRequest { path, body, .. } = http_request;
        completions::select_cache(body, sequence, context);
        // A canceled request never receives the final usage, but must still be charged.
        if let Some(options) = body.get_mut("stream_options") {
            options["continuous_usage_stats"] = json!(true);
        }

        match sequence.codec.pass_through() {
            Some(request) if request.api == EngineApi::Classify => *path = "/v1/classify",
            Some(request) if request.api == EngineApi::Render => *path = EngineApi::Tokenize.path(),
            // SGLang's `/tokenize` does not expand placeholders.
            Some(request) if request.api == EngineApi::Tokenize && request.is_rendering() => {
                *path = EngineApi::Chat.path();
                body["max_tokens"] = json!(1);
                body["return_prompt_token_ids"] = json!(true);
                // Routers cannot identify this prompt's blocks, so no other prompt may build on them.
                body["cache_salt"] = json!(format!("probe-{}", sequence.id.0));
            }
            _ => {}
        }
    }
}

const PASS_THROUGH_FIELDS: &[&str] = &[
    EXPAND_MEDIA,
    NAMED_TOOL_CHOICE,
    "continue_final_message",
    "dimensions",
    "ignore_eos",
    "instruct",
    "min_p",
    "min_tokens",
    "no_stop_trim",
    "repetition_penalty",
    "skip_special_tokens",
    "stop_token_ids",
    "top_k",
];

/// Returns the fields that pair a prefill and a decode request by a new `bootstrap_room`.
fn bootstrap_params(address: &BootstrapAddress, rank: Option<DataParallelRank>) -> Value {
    let mut params = json!({
        "bootstrap_host": address.host,
        "bootstrap_port": address.port,
        "bootstrap_room": rand::random::<u64>() >> 1,
    });
    if let Some(rank) = rank {
        params["disagg_prefill_dp_rank"] = json!(rank.index);
    }
    params
}
