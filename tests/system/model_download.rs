//! Downloading models from the Hugging Face Hub and serving them offline from the cache.

use std::path::PathBuf;

use starling::config::DEFAULT_MODEL;
use tokio::process::Command;

use crate::support::harness::{Cluster, chat_request, model_path};

/// Passes the Hub, TLS and proxy variables to a command whose environment was cleared.
fn inherit_hub_env(command: &mut Command) -> &mut Command {
    command.envs(std::env::vars_os().filter(|(name, _)| {
        let name = name.to_string_lossy();
        name.starts_with("HF_")
            || name.starts_with("SSL_CERT_")
            || name.to_lowercase().ends_with("_proxy")
    }))
}

#[tokio::test(flavor = "multi_thread")]
async fn fetch_for_remote_engine_downloads_tokenizer_without_weights() {
    let cluster = Cluster::new().await;
    let mut command = cluster.command(&["fetch", "--engine", "vllm", DEFAULT_MODEL]);
    let out = inherit_hub_env(&mut command)
        .env("HF_HOME", cluster.path().join("hf"))
        .env_remove("HF_HUB_CACHE")
        .output()
        .await
        .unwrap();
    let error = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "{error}");
    let dir = PathBuf::from(String::from_utf8(out.stdout).unwrap().trim());
    assert!(
        dir.starts_with(cluster.path()) && dir.join("tokenizer.json").exists(),
        "{}",
        dir.display()
    );
    assert!(
        !dir.join("model.safetensors").exists(),
        "weights should not be downloaded for a remote engine"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_model_is_served_offline() {
    let dir = model_path();
    let cache = dir.ancestors().find(|dir| {
        dir.join("models--HuggingFaceTB--SmolLM2-135M-Instruct")
            .exists()
    });
    let cache = cache.expect("STARLING_TEST_MODEL must be the default model in a hub cache");

    let cluster = Cluster::new().await;
    let args = [
        "--engine",
        "embedded",
        "--workers",
        "1",
        "--model",
        DEFAULT_MODEL,
        "--hub-endpoint",
        "http://127.0.0.1:1",
    ];
    let node = cluster
        .up(
            "one",
            &[&args[..], &["--download-dir", cache.to_str().unwrap()]].concat(),
        )
        .await;
    assert_eq!(node.model, DEFAULT_MODEL);

    let (status, body) = node
        .chat(&chat_request(DEFAULT_MODEL, "Say hello.", 8))
        .await;
    assert_eq!(status, 200, "{body}");
}
