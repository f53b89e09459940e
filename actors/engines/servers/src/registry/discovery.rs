//! Queries a server for its kind, model, context length, block size and data-parallel ranks.

use std::time::Duration;

use serde_json::Value;

use crate::registry::{GENERIC_SERVER, SERVERS};
use crate::shared::api::ServerKind;
use crate::shared::api::metadata::{MAX_RANKS, ServerMetadata};
use crate::shared::api::query::{DiscoveryError, get_json};
use crate::shared::http::HttpClient;
use crate::shared::options::{OptionsError, ServerOptions};
use crate::shared::protocol::json_fields::array_items;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl From<OptionsError> for DiscoveryError {
    fn from(error: OptionsError) -> Self {
        Self::Misconfigured(error.to_string())
    }
}

/// Polls the server until it responds, passing the reason for each retry to `on_retry`. Detects the
/// kind of server if `kind` is `None`. Cancel-safe.
///
/// # Errors
/// Returns [`DiscoveryError::Misconfigured`], for example if the server rejects the API key.
pub async fn discover_server(
    server: &ServerOptions,
    kind: Option<ServerKind>,
    mut on_retry: impl FnMut(&str),
) -> Result<ServerMetadata, DiscoveryError> {
    let client = server.http_client()?;
    loop {
        match fetch_metadata(&client, kind).await {
            Err(DiscoveryError::NotReady(reason)) => on_retry(&reason),
            result => return result,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Like [`discover_server`], but without retries.
///
/// # Errors
/// Fails like [`discover_server`], and with [`DiscoveryError::NotReady`] instead of retrying.
pub async fn query_server(
    server: &ServerOptions,
    kind: Option<ServerKind>,
) -> Result<ServerMetadata, DiscoveryError> {
    fetch_metadata(&server.http_client()?, kind).await
}

/// Queries the server once.
pub(crate) async fn fetch_metadata(
    client: &HttpClient,
    kind: Option<ServerKind>,
) -> Result<ServerMetadata, DiscoveryError> {
    let models = get_json(client, "/v1/models").await?;
    // LoRA adapters are listed too, with their base model as `parent`.
    let is_base = |model: &&Value| model["parent"].is_null();
    let base_models = Vec::from_iter(array_items(&models["data"]).iter().filter(is_base));
    let Some(model) = base_models.first() else {
        let reason = "/v1/models lists no model; --engine-url must be the base URL, without /v1";
        return Err(DiscoveryError::NotReady(reason.to_owned()));
    };

    let kind = select_kind(kind, model["owned_by"].as_str().unwrap_or_default())?;
    let mut metadata = ServerMetadata::new(kind, model);
    kind.api
        .discover(client, &base_models, &mut metadata)
        .await?;

    if metadata.ranks.len() > MAX_RANKS as usize {
        return Err(DiscoveryError::Misconfigured(format!(
            "the server has more than {MAX_RANKS} data-parallel ranks; split them among several servers"
        )));
    }
    Ok(metadata)
}

/// Reconciles `--engine` with the `owned_by` field of `/v1/models`, in which engines name
/// themselves.
fn select_kind(configured: Option<ServerKind>, owner: &str) -> Result<ServerKind, DiscoveryError> {
    let Some(&detected) = SERVERS.iter().find(|kind| kind.owners.contains(&owner)) else {
        return Ok(configured.unwrap_or(GENERIC_SERVER));
    };

    let selected = configured.unwrap_or(detected);
    // Every engine also implements the generic API.
    if selected != detected && selected != GENERIC_SERVER {
        return Err(DiscoveryError::Misconfigured(format!(
            "the server is {detected}, not {selected}; omit --engine or pass --engine {detected}"
        )));
    }
    Ok(selected)
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::StatusCode;
    use axum::routing::get;
    use serde_json::json;
    use tokio::net::TcpListener;

    use super::*;
    use crate::registry::tests::{LLAMA_CPP, OPENAI, SGLANG, VLLM};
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
        kind: Option<ServerKind>,
    ) -> Result<ServerMetadata, DiscoveryError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let client = server_options(OPENAI, &url).http_client().unwrap();
        tokio::select! {
            result = fetch_metadata(&client, kind) => result,
            result = axum::serve(listener, app) => panic!("server stopped: {result:?}"),
        }
    }

    fn metadata(kind: ServerKind) -> ServerMetadata {
        ServerMetadata {
            kind,
            served_name: Some("base".to_owned()),
            aliases: Vec::new(),
            model_path: Some("org/name".to_owned()),
            context_length: Some(2_048),
            block_size: 16,
            ranks: vec![0],
            is_pooling: false,
            is_speech_only: false,
            token_routes: None,
            renderer: None,
            preferred_sampling: None,
            warnings: Vec::new(),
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
            ..metadata(VLLM)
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
        assert_eq!(fetch(models("vllm"), None).await, Ok(metadata(VLLM)));
        let app = models("vllm").route("/metrics", get(StatusCode::BAD_GATEWAY));
        assert!(matches!(
            fetch(app, None).await,
            Err(DiscoveryError::NotReady(_))
        ));
    }

    #[tokio::test]
    async fn sglang_reports_page_size_and_ranks_in_its_server_info() {
        let app = models("sglang")
            .route("/model_info", get(r#"{"model_path": "org/name"}"#))
            .route("/server_info", get(r#"{"page_size": 64, "dp_size": 2}"#));
        let expected = ServerMetadata {
            block_size: 64,
            ranks: vec![0, 1],
            ..metadata(SGLANG)
        };
        assert_eq!(fetch(app, None).await, Ok(expected));
    }

    #[tokio::test]
    async fn sglang_without_server_info_is_refused_with_an_upgrade_hint() {
        let error = fetch(models("sglang"), None).await.unwrap_err();
        assert!(matches!(error, DiscoveryError::Misconfigured(_)));
        assert!(error.to_string().contains("upgrade SGLang"), "{error}");
    }

    #[tokio::test]
    async fn sglang_reports_whether_its_streams_are_cumulative() {
        for is_incremental in [false, true] {
            let info = json!({"incremental_streaming_output": is_incremental});
            let app = models("sglang").route("/server_info", get(info.to_string()));
            let metadata = fetch(app, None).await.unwrap();
            assert_eq!(
                metadata.warnings.concat().contains("quadratic"),
                !is_incremental
            );
        }
    }

    #[tokio::test]
    async fn llama_cpp_reports_the_context_length_of_a_slot() {
        let props = r#"{"model_path": "m.gguf", "default_generation_settings": {"n_ctx": 512}}"#;
        let app = models("llamacpp").route("/props", get(props));
        let expected = ServerMetadata {
            model_path: Some("m.gguf".to_owned()),
            context_length: Some(512),
            ..metadata(LLAMA_CPP)
        };
        assert_eq!(fetch(app, None).await, Ok(expected));
    }

    #[test]
    fn vllms_rust_frontend_is_detected() {
        let detected = select_kind(None, "vllm-frontend-rs");
        assert_eq!(detected, Ok(VLLM));
    }

    #[test]
    fn any_server_can_use_the_openai_protocol() {
        let openai = OPENAI;
        assert_eq!(select_kind(None, "acme"), Ok(openai));
        assert_eq!(select_kind(Some(openai), "vllm"), Ok(openai));
    }

    #[tokio::test]
    async fn wrong_kind_and_rejected_key_are_fatal_and_name_the_flag() {
        let locked = Router::new().fallback(StatusCode::UNAUTHORIZED);
        for (app, flag) in [
            (models("sglang"), "--engine sglang"),
            (locked, "--engine-api-key-file"),
        ] {
            let error = fetch(app, Some(VLLM)).await.unwrap_err();
            assert!(matches!(error, DiscoveryError::Misconfigured(_)));
            assert!(error.to_string().contains(flag), "{error}");
        }
    }

    #[test]
    fn small_blocks_are_grouped_for_routing() {
        let sizes = [0, 1, 6, 16, 528].map(|size| {
            let mut metadata = metadata(VLLM);
            metadata.set_block_size(Some(size));
            metadata.block_size
        });
        assert_eq!(sizes, [16, 16, 18, 16, 528]);
    }

    #[test]
    fn restarted_server_may_change_context_length_but_not_blocks_ranks_or_name() {
        let check = |change: fn(&mut ServerMetadata)| {
            let mut current = metadata(VLLM);
            change(&mut current);
            metadata(VLLM).check_compatible(&current)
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
}
