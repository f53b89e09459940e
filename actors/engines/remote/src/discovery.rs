//! Queries a server for its kind, model, context length, block size and data-parallel ranks.
//!
//! An endpoint that the server does not implement leaves its values unreported. Any other failure
//! is an error, because a guessed value would make the worker advertise another model version.

use std::time::Duration;

use serde_json::Value;
use starling_protocol::pass_through::EngineApi;

use crate::http::{HttpClient, HttpError};
use crate::options::{OptionsError, ServerOptions};
use crate::protocol::EngineProtocol;
use crate::protocol::json_fields::{array_items, parse_count};
use crate::server_metrics;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Smallest block size for routing, in tokens. Smaller blocks would inflate the prefix index.
const MIN_BLOCK_SIZE: u32 = 16;
/// Maximum number of data-parallel ranks, which is the worker limit of a node.
const MAX_RANKS: u32 = 64;

/// A failure to query a server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DiscoveryError {
    /// The server may still be starting.
    #[error("{0}")]
    NotReady(String),
    /// The settings do not match the server, so retrying cannot help.
    #[error("{0}")]
    Misconfigured(String),
}

impl From<OptionsError> for DiscoveryError {
    fn from(error: OptionsError) -> Self {
        Self::Misconfigured(error.to_string())
    }
}

/// The configuration that a server reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerMetadata {
    /// The server's API protocol.
    pub protocol: EngineProtocol,
    /// The name of the base model in the server's API.
    pub served_name: Option<String>,
    /// The server's other names for the base model.
    pub aliases: Vec<String>,
    /// The path or Hugging Face ID from which the server loaded the model.
    pub model_path: Option<String>,
    /// Maximum number of prompt plus output tokens.
    pub context_length: Option<u32>,
    /// Tokens per KV block: the smallest multiple of the server's block size that is at least 16.
    pub block_size: u32,
    /// The server's 1 to 64 data-parallel ranks, in ascending order. They start above 0 if other
    /// servers run the lower ranks.
    pub ranks: Vec<u32>,
    /// Whether the server is known to compute embeddings or scores instead of generating text.
    pub is_pooling: bool,
    /// Whether the server is known to accept only audio, as it does for Whisper.
    pub is_speech_only: bool,
    /// Whether the server is known to run without prefix caching.
    pub is_prefix_cache_disabled: bool,
    /// Whether the server is known to repeat the whole output in each event of a stream.
    pub is_stream_cumulative: bool,
}

impl ServerMetadata {
    /// Polls the server until it responds, passing the reason for each retry to `on_retry`. Detects
    /// the protocol if `protocol` is `None`. Cancel-safe.
    ///
    /// # Errors
    /// Returns [`DiscoveryError::Misconfigured`], for example if the server rejects the API key.
    pub async fn discover(
        server: &ServerOptions,
        protocol: Option<EngineProtocol>,
        mut on_retry: impl FnMut(&str),
    ) -> Result<Self, DiscoveryError> {
        let client = server.http_client()?;
        loop {
            match Self::fetch(&client, protocol).await {
                Err(DiscoveryError::NotReady(reason)) => on_retry(&reason),
                result => return result,
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Like [`Self::discover`], but without retries.
    ///
    /// # Errors
    /// Fails like [`Self::discover`], and with [`DiscoveryError::NotReady`] instead of retrying.
    pub async fn query(
        server: &ServerOptions,
        protocol: Option<EngineProtocol>,
    ) -> Result<Self, DiscoveryError> {
        Self::fetch(&server.http_client()?, protocol).await
    }

    /// Queries the server once.
    pub(crate) async fn fetch(
        client: &HttpClient,
        protocol: Option<EngineProtocol>,
    ) -> Result<Self, DiscoveryError> {
        let models = get_json(client, "/v1/models").await?;
        // LoRA adapters are listed too, with their base model as `parent`.
        let is_base = |model: &&Value| model["parent"].is_null();
        let mut base_models = array_items(&models["data"]).iter().filter(is_base);
        let Some(model) = base_models.next() else {
            let reason =
                "/v1/models lists no model; --engine-url must be the base URL, without /v1";
            return Err(DiscoveryError::NotReady(reason.to_owned()));
        };

        let text = |value: &Value| value.as_str().map(str::to_owned);
        let positive = |value: &Value| parse_count(value).filter(|count| *count > 0);
        let mut metadata = Self {
            protocol: select_protocol(protocol, model["owned_by"].as_str())?,
            served_name: text(&model["id"]),
            aliases: Vec::new(),
            model_path: text(&model["root"]),
            context_length: positive(&model["max_model_len"]),
            block_size: MIN_BLOCK_SIZE,
            ranks: vec![0],
            is_pooling: false,
            is_speech_only: false,
            is_prefix_cache_disabled: false,
            is_stream_cumulative: false,
        };

        match metadata.protocol {
            EngineProtocol::Vllm => {
                let metrics = get_metrics(client).await?;
                metadata.block_size = routing_block_size(server_metrics::vllm_block_size(&metrics));
                metadata.ranks = server_metrics::vllm_ranks(&metrics);
                metadata.is_prefix_cache_disabled =
                    server_metrics::is_vllm_prefix_cache_disabled(&metrics);
                metadata.is_pooling = serves_instead_of_text(client, "/pooling").await?;
                metadata.is_speech_only =
                    serves_instead_of_text(client, EngineApi::Transcription.path()).await?;

                // vLLM lists its one model under each name. Other servers may list different models.
                metadata.aliases = base_models
                    .filter(|other| other["root"] == model["root"])
                    .filter_map(|other| text(&other["id"]))
                    .collect();
            }
            EngineProtocol::Sglang => {
                let model = get_sglang_info(client, "model_info").await?;
                let server = get_sglang_info(client, "server_info").await?;
                // A weight update changes the path and the name everywhere but in `/server_info`.
                metadata.model_path = text(&server["model_path"]).or(text(&model["model_path"]));
                metadata.served_name = text(&server["served_model_name"]).or(metadata.served_name);
                metadata.is_pooling = model["is_generation"] == false;
                metadata.block_size = routing_block_size(positive(&server["page_size"]));
                metadata.is_prefix_cache_disabled = server["disable_radix_cache"] == true;
                metadata.is_stream_cumulative = server["incremental_streaming_output"] == false;
                let count = positive(&server["dp_size"]).max(positive(&server["attn_dp_size"]));
                metadata.ranks = (0..count.unwrap_or(1).min(MAX_RANKS + 1)).collect();
            }
            EngineProtocol::LlamaCpp => {
                let props = get_json(client, "/props").await?;
                metadata.model_path = text(&props["model_path"]);
                metadata.context_length = positive(&props["default_generation_settings"]["n_ctx"]);
            }
            EngineProtocol::Trtllm => {
                let server = get_json(client, "/server_info").await?;
                metadata.block_size = routing_block_size(positive(&server["tokens_per_block"]));
            }
            EngineProtocol::OpenAi => {}
        }

        if metadata.ranks.len() > MAX_RANKS as usize {
            return Err(DiscoveryError::Misconfigured(format!(
                "the server has more than {MAX_RANKS} data-parallel ranks; split them among several servers"
            )));
        }

        Ok(metadata)
    }

    /// Checks that workers which started with this metadata can serve the restarted server. They
    /// follow a new context length or checkpoint by publishing a new model version.
    pub(crate) fn check_compatible(&self, current: &Self) -> Result<(), DiscoveryError> {
        let change = if self.block_size != current.block_size {
            format!(
                "block size changed from {} to {}",
                self.block_size, current.block_size
            )
        } else if self.is_pooling != current.is_pooling {
            "task changed between generation and pooling".to_owned()
        } else if self.ranks != current.ranks {
            format!(
                "data-parallel ranks changed from {:?} to {:?}",
                self.ranks, current.ranks
            )
        } else if let (Some(old), Some(new)) = (&self.served_name, &current.served_name)
            && old != new
        {
            format!("model name changed from {old} to {new}")
        } else {
            return Ok(());
        };

        let reason = format!("the server's {change}; restart this node");
        Err(DiscoveryError::Misconfigured(reason))
    }
}

/// Reconciles `--engine` with the `owned_by` field of `/v1/models`, in which engines name
/// themselves.
fn select_protocol(
    configured: Option<EngineProtocol>,
    owner: Option<&str>,
) -> Result<EngineProtocol, DiscoveryError> {
    let detected = match owner {
        Some("vllm" | "vllm-frontend-rs") => EngineProtocol::Vllm,
        Some("sglang") => EngineProtocol::Sglang,
        Some("tensorrt_llm") => EngineProtocol::Trtllm,
        Some("llamacpp") => EngineProtocol::LlamaCpp,
        _ => return Ok(configured.unwrap_or(EngineProtocol::OpenAi)),
    };
    let selected = configured.unwrap_or(detected);
    // Every engine also implements the OpenAI API.
    if selected != detected && selected != EngineProtocol::OpenAi {
        return Err(DiscoveryError::Misconfigured(format!(
            "the server is {detected}, not {selected}; omit --engine or pass --engine {detected}"
        )));
    }
    Ok(selected)
}

/// Returns whether vLLM serves `path` but no text completions. vLLM registers only the POST routes
/// that its model supports.
async fn serves_instead_of_text(client: &HttpClient, path: &str) -> Result<bool, DiscoveryError> {
    Ok(get(client, path).await?.0 == 405 && get(client, "/v1/completions").await?.0 == 404)
}

fn routing_block_size(reported: Option<u32>) -> u32 {
    reported
        .and_then(|size| MIN_BLOCK_SIZE.checked_next_multiple_of(size))
        .unwrap_or(MIN_BLOCK_SIZE)
}

/// Fetches a JSON endpoint, returning null if the server does not implement it.
pub(crate) async fn get_json(client: &HttpClient, path: &str) -> Result<Value, DiscoveryError> {
    match get(client, path).await? {
        (200, body) => serde_json::from_slice(&body).map_err(|error| {
            DiscoveryError::NotReady(format!("{path} returned invalid JSON: {error}"))
        }),
        (404 | 405 | 501, _) => Ok(Value::Null),
        (status, _) => Err(status_error(path, status)),
    }
}

/// Fetches `/NAME`, which older SGLang releases call `/get_NAME`.
pub(crate) async fn get_sglang_info(
    client: &HttpClient,
    name: &str,
) -> Result<Value, DiscoveryError> {
    match get_json(client, &format!("/{name}")).await? {
        Value::Null => get_json(client, &format!("/get_{name}")).await,
        info => Ok(info),
    }
}

/// Fetches `/metrics`, returning no text if it is disabled or a proxy denies access.
async fn get_metrics(client: &HttpClient) -> Result<String, DiscoveryError> {
    match get(client, "/metrics").await? {
        (200, body) => Ok(String::from_utf8_lossy(&body).into_owned()),
        (300..=405 | 501, _) => Ok(String::new()),
        (status, _) => Err(status_error("/metrics", status)),
    }
}

async fn get(client: &HttpClient, path: &str) -> Result<(u16, Vec<u8>), DiscoveryError> {
    let response = client.get(path, REQUEST_TIMEOUT).await;
    response.map_err(|error| transport_error(path, &error))
}

fn transport_error(path: &str, error: &HttpError) -> DiscoveryError {
    let reason = format!("{path}: {error}");
    match error {
        HttpError::Certificate(_) => DiscoveryError::Misconfigured(reason),
        _ => DiscoveryError::NotReady(reason),
    }
}

fn status_error(path: &str, status: u16) -> DiscoveryError {
    let reason = format!("{path} returned status {status}");
    match status {
        401 | 403 => {
            DiscoveryError::Misconfigured(format!("{reason}; check --engine-api-key-file"))
        }
        _ => DiscoveryError::NotReady(reason),
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::StatusCode;
    use axum::routing::get;
    use serde_json::json;
    use tokio::net::TcpListener;

    use super::*;
    use crate::tests::server_options;

    fn models(owner: &str) -> Router {
        let models = json!({"data": [
            {"id": "adapter", "parent": "base", "owned_by": owner},
            {"id": "base", "root": "org/name", "max_model_len": 2_048, "owned_by": owner},
        ]});
        Router::new().route("/v1/models", get(models.to_string()))
    }

    async fn fetch(
        app: Router,
        protocol: Option<EngineProtocol>,
    ) -> Result<ServerMetadata, DiscoveryError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let client = server_options(EngineProtocol::OpenAi, &url)
            .http_client()
            .unwrap();
        tokio::select! {
            result = ServerMetadata::fetch(&client, protocol) => result,
            result = axum::serve(listener, app) => panic!("server stopped: {result:?}"),
        }
    }

    fn metadata(protocol: EngineProtocol) -> ServerMetadata {
        ServerMetadata {
            protocol,
            served_name: Some("base".to_owned()),
            aliases: Vec::new(),
            model_path: Some("org/name".to_owned()),
            context_length: Some(2_048),
            block_size: 16,
            ranks: vec![0],
            is_pooling: false,
            is_speech_only: false,
            is_prefix_cache_disabled: false,
            is_stream_cumulative: false,
        }
    }

    #[tokio::test]
    async fn vllm_reports_block_size_and_ranks_in_its_metrics() {
        let metrics = "vllm:cache_config_info{block_size=\"32\",engine=\"3\"} 1.0\n\
            vllm:cache_config_info{block_size=\"32\",engine=\"2\"} 1.0";
        let app = models("vllm").route("/metrics", get(metrics));
        let expected = ServerMetadata {
            block_size: 32,
            ranks: vec![2, 3],
            ..metadata(EngineProtocol::Vllm)
        };
        assert_eq!(fetch(app, None).await, Ok(expected));
    }

    #[tokio::test]
    async fn only_vllms_other_names_for_the_same_model_are_aliases() {
        for (owner, aliases) in [("vllm", vec!["b"]), ("acme", vec![])] {
            let models = json!({"data": [
                {"id": "a", "root": "org/name", "owned_by": owner},
                {"id": "b", "root": "org/name"},
                {"id": "c", "root": "org/other"},
                {"id": "adapter", "root": "org/name", "parent": "a"},
            ]});
            let app = Router::new().route("/v1/models", get(models.to_string()));
            assert_eq!(fetch(app, None).await.unwrap().aliases, aliases);
        }
    }

    #[tokio::test]
    async fn vllm_with_transcriptions_but_no_completions_is_speech_only() {
        let refuse = || get(StatusCode::METHOD_NOT_ALLOWED);
        let whisper = models("vllm").route("/v1/audio/transcriptions", refuse());
        let multimodal = whisper.clone().route("/v1/completions", refuse());
        assert!(fetch(whisper, None).await.unwrap().is_speech_only);
        assert!(!fetch(multimodal, None).await.unwrap().is_speech_only);
    }

    #[tokio::test]
    async fn missing_metrics_are_tolerated_but_failing_metrics_are_retried() {
        assert_eq!(
            fetch(models("vllm"), None).await,
            Ok(metadata(EngineProtocol::Vllm))
        );
        let app = models("vllm").route("/metrics", get(StatusCode::BAD_GATEWAY));
        assert!(matches!(
            fetch(app, None).await,
            Err(DiscoveryError::NotReady(_))
        ));
    }

    #[tokio::test]
    async fn sglang_reports_page_size_and_ranks_in_its_server_info() {
        let app = models("sglang")
            .route("/get_model_info", get(r#"{"model_path": "org/name"}"#))
            .route("/server_info", get(r#"{"page_size": 64, "dp_size": 2}"#));
        let expected = ServerMetadata {
            block_size: 64,
            ranks: vec![0, 1],
            ..metadata(EngineProtocol::Sglang)
        };
        assert_eq!(fetch(app, None).await, Ok(expected));
    }

    #[tokio::test]
    async fn sglang_reports_whether_its_streams_are_cumulative() {
        for is_incremental in [false, true] {
            let info = json!({"incremental_streaming_output": is_incremental});
            let app = models("sglang").route("/server_info", get(info.to_string()));
            let metadata = fetch(app, None).await.unwrap();
            assert_eq!(metadata.is_stream_cumulative, !is_incremental);
        }
    }

    #[tokio::test]
    async fn llama_cpp_reports_the_context_length_of_a_slot() {
        let props = r#"{"model_path": "m.gguf", "default_generation_settings": {"n_ctx": 512}}"#;
        let app = models("llamacpp").route("/props", get(props));
        let expected = ServerMetadata {
            model_path: Some("m.gguf".to_owned()),
            context_length: Some(512),
            ..metadata(EngineProtocol::LlamaCpp)
        };
        assert_eq!(fetch(app, None).await, Ok(expected));
    }

    #[test]
    fn vllms_rust_frontend_is_detected() {
        let detected = select_protocol(None, Some("vllm-frontend-rs"));
        assert_eq!(detected, Ok(EngineProtocol::Vllm));
    }

    #[test]
    fn any_server_can_use_the_openai_protocol() {
        let openai = EngineProtocol::OpenAi;
        assert_eq!(select_protocol(None, Some("acme")), Ok(openai));
        assert_eq!(select_protocol(Some(openai), Some("vllm")), Ok(openai));
    }

    #[tokio::test]
    async fn wrong_kind_and_rejected_key_are_fatal_and_name_the_flag() {
        let locked = Router::new().fallback(StatusCode::UNAUTHORIZED);
        for (app, flag) in [
            (models("sglang"), "--engine sglang"),
            (locked, "--engine-api-key-file"),
        ] {
            let error = fetch(app, Some(EngineProtocol::Vllm)).await.unwrap_err();
            assert!(matches!(error, DiscoveryError::Misconfigured(_)));
            assert!(error.to_string().contains(flag), "{error}");
        }
    }

    #[test]
    fn small_blocks_are_grouped_for_routing() {
        let sizes = [0, 1, 6, 16, 528].map(|size| routing_block_size(Some(size)));
        assert_eq!(sizes, [16, 16, 18, 16, 528]);
    }

    #[test]
    fn restarted_server_may_change_context_length_but_not_blocks_ranks_or_name() {
        let check = |change: fn(&mut ServerMetadata)| {
            let mut current = metadata(EngineProtocol::Vllm);
            change(&mut current);
            metadata(EngineProtocol::Vllm).check_compatible(&current)
        };
        assert_eq!(check(|server| server.context_length = Some(4_096)), Ok(()));
        for result in [
            check(|server| server.block_size = 32),
            check(|server| server.ranks.push(1)),
            check(|server| server.served_name = Some("other".to_owned())),
        ] {
            assert!(
                result
                    .unwrap_err()
                    .to_string()
                    .contains("restart this node")
            );
        }
    }

    #[test]
    fn invalid_certificate_is_fatal() {
        let error = transport_error("/", &HttpError::Certificate(String::new()));
        assert!(matches!(error, DiscoveryError::Misconfigured(_)));
    }
}
