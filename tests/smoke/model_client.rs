//! The SDK's model client, compared with the same requests over HTTP.

use serde_json::json;
use starling::{Completion, JoinConfig, Mesh, Message, RpcErrorKind};

use crate::support::harness::{Cluster, post};

#[tokio::test(flavor = "multi_thread")]
async fn chat_and_generation_equal_those_over_http() {
    let cluster = Cluster::new().await;
    let node = cluster.up("a", &[]).await;
    let config = JoinConfig::new("program")
        .key_file(cluster.key_path())
        .seed(&node.address);
    let mesh = Mesh::join(config.data_dir(cluster.data_dir("program")))
        .await
        .unwrap();
    let model = mesh.model(&node.model).session("s");

    let messages = [Message::new("user", "Hi")];
    let chat = || {
        model
            .chat(&messages)
            .max_tokens(12)
            .param("seed", 1)
            .logprobs(2)
    };
    let body = json!({
        "model": node.model, "messages": messages, "max_tokens": 12, "seed": 1,
        "logprobs": true, "top_logprobs": 2,
    });
    let expected = &node.chat(&body).await.1["choices"][0];
    let whole = chat().await.unwrap();
    assert_eq!(
        whole.choices[0].message.content,
        expected["message"]["content"]
    );
    assert_eq!(
        whole.choices[0].logprobs[0].logprob,
        expected["logprobs"]["content"][0]["logprob"]
    );
    assert!(!whole.model_version.is_empty());

    let chunks = chat().stream().await.unwrap().collect_all().await.unwrap();
    assert_eq!(chunks.last().unwrap().usage, whole.usage);
    let text: String = chunks
        .into_iter()
        .map(|chunk| chunk.into_message().content)
        .collect();
    assert_eq!(text, whole.into_message().content);

    let body = json!({
        "model": node.model, "prompt": [5, 6, 7], "max_tokens": 12, "seed": 1, "logprobs": 2,
        "return_token_ids": true,
    });
    let expected = &post(&node.url("/v1/completions"), &body).await.1["choices"][0];
    let request = model
        .generate(&[5, 6, 7])
        .max_tokens(12)
        .param("seed", 1)
        .logprobs(2);
    let chunks = request.stream().await.unwrap().collect_all().await.unwrap();
    let choices = || chunks.iter().flat_map(|chunk: &Completion| &chunk.choices);
    let token_ids: Vec<_> = choices().flat_map(|choice| &choice.token_ids).collect();
    let logprobs: Vec<_> = choices()
        .flat_map(|choice| &choice.logprobs)
        .map(|entry| entry.logprob)
        .collect();
    assert_eq!(json!(token_ids), expected["token_ids"]);
    assert_eq!(
        *expected["logprobs"]["token_logprobs"].as_array().unwrap(),
        logprobs
    );

    let error = chat().param("temperature", -1).await.unwrap_err();
    assert_eq!(
        error.rpc_error().unwrap().param.as_deref(),
        Some("temperature")
    );
    let error = mesh.model("other").chat(&messages).await.unwrap_err();
    assert_eq!(error.rpc_error().unwrap().kind, RpcErrorKind::NotFound);
    mesh.leave().await;
}
