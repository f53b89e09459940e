//! Models by their name on the Hugging Face hub: fetched from the real one, served from the cache without it.

use std::path::PathBuf;

use starling::config::DEFAULT_MODEL;
use tokio::process::Command;

use crate::support::harness::Cluster;
use crate::support::harness::ask;
use crate::support::harness::model;

/// What the hub's own tools are told on this machine, for a command whose environment was emptied.
fn as_told(command: &mut Command) -> &mut Command {
    command.envs(std::env::vars_os().filter(|(name, _)| {
        let name = name.to_string_lossy();
        name.starts_with("HF_") || name.starts_with("SSL_CERT_") || name.to_lowercase().ends_with("_proxy")
    }))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_brings_the_publishers_tokenizer_from_the_hub() {
    let cluster = Cluster::new().await;
    let mut command = cluster.command(&["fetch", "--engine", "vllm", DEFAULT_MODEL]);
    let out = as_told(&mut command)
        .env("HF_HOME", cluster.path().join("hf"))
        .env_remove("HF_HUB_CACHE")
        .output()
        .await
        .unwrap();
    let error = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "{error}");
    let folder = PathBuf::from(String::from_utf8(out.stdout).unwrap().trim());
    assert!(folder.starts_with(cluster.path()) && folder.join("tokenizer.json").exists(), "{}", folder.display());
    assert!(!folder.join("model.safetensors").exists(), "no weights for an engine that does not read them");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_model_in_the_cache_is_served_under_its_name_without_the_hub() {
    let folder = model();
    let cache = folder.ancestors().find(|folder| folder.join("models--HuggingFaceTB--SmolLM2-135M-Instruct").exists());
    let cache = cache.expect("STARLING_TEST_MODEL must be the default model in a hub cache");
    let cluster = Cluster::new().await;
    let args =
        ["--engine", "embedded", "--workers", "1", "--model", DEFAULT_MODEL, "--hub-endpoint", "http://127.0.0.1:1"];
    let node = cluster.up("one", &[&args[..], &["--download-dir", cache.to_str().unwrap()]].concat()).await;
    assert_eq!(node.model, DEFAULT_MODEL);
    let (status, body) = node.chat(&ask(DEFAULT_MODEL, "Say hello.", 8)).await;
    assert_eq!(status, 200, "{body}");
}
