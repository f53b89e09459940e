//! Malformed requests get a 4xx OpenAI error that names the field, and the node keeps serving.

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::harness::{Cluster, Node, chat_request, post};

/// Returns `(description, body, field that the error must name)` for each case.
fn invalid_chat_requests(model: &str) -> Vec<(&'static str, Value, &'static str)> {
    let with_field = |field: &str, value: Value| {
        let mut body = chat_request(model, "hi", 4);
        body[field] = value;
        body
    };
    let message = |message: Value| json!({"model": model, "messages": [message]});

    vec![
        ("no messages", json!({"model": model}), "messages"),
        (
            "messages is empty",
            json!({"model": model, "messages": []}),
            "messages",
        ),
        (
            "messages is a string",
            json!({"model": model, "messages": "hi"}),
            "messages",
        ),
        (
            "messages is null",
            json!({"model": model, "messages": null}),
            "messages",
        ),
        ("a message is a number", message(json!(7)), "messages"),
        (
            "a message has no role",
            message(json!({"content": "x"})),
            "messages",
        ),
        (
            "an empty role",
            message(json!({"role": "", "content": "x"})),
            "messages",
        ),
        (
            "content is a number",
            message(json!({"role": "user", "content": 5})),
            "messages",
        ),
        (
            "an unknown content part",
            message(json!({"role": "user", "content": [{"type": "smell"}]})),
            "messages",
        ),
        (
            "no model",
            json!({"messages": [{"role": "user", "content": "x"}]}),
            "model",
        ),
        ("model is a number", with_field("model", json!(1)), "model"),
        (
            "unknown model",
            with_field("model", json!("gpt-99")),
            "model",
        ),
        ("model is empty", with_field("model", json!("")), "model"),
        (
            "temperature is text",
            with_field("temperature", json!("hot")),
            "temperature",
        ),
        (
            "temperature is negative",
            with_field("temperature", json!(-1)),
            "temperature",
        ),
        (
            "temperature is above 2",
            with_field("temperature", json!(2.5)),
            "temperature",
        ),
        ("top_p is 0", with_field("top_p", json!(0)), "top_p"),
        ("top_p is above 1", with_field("top_p", json!(1.5)), "top_p"),
        (
            "max_tokens is 0",
            with_field("max_tokens", json!(0)),
            "max_tokens",
        ),
        (
            "max_tokens is negative",
            with_field("max_tokens", json!(-5)),
            "max_tokens",
        ),
        (
            "max_tokens is a fraction",
            with_field("max_tokens", json!(1.5)),
            "max_tokens",
        ),
        ("n is 0", with_field("n", json!(0)), "n"),
        ("n is a hundred", with_field("n", json!(100)), "n"),
        (
            "stream is text",
            with_field("stream", json!("yes")),
            "stream",
        ),
        (
            "stop has too many",
            with_field(
                "stop",
                json!([
                    "a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m", "n", "o", "p",
                    "q"
                ]),
            ),
            "stop",
        ),
        ("stop is a number", with_field("stop", json!(3)), "stop"),
        (
            "top_logprobs above 20",
            json!({"model": model, "messages": [{"role": "user", "content": "x"}], "logprobs": true, "top_logprobs": 21}),
            "top_logprobs",
        ),
        (
            "presence_penalty above 2",
            with_field("presence_penalty", json!(3)),
            "presence_penalty",
        ),
        (
            "frequency_penalty below -2",
            with_field("frequency_penalty", json!(-3)),
            "frequency_penalty",
        ),
        (
            "logit_bias above 100",
            with_field("logit_bias", json!({"5": 101})),
            "logit_bias",
        ),
        (
            "logit_bias of no token",
            with_field("logit_bias", json!({"five": 1})),
            "logit_bias",
        ),
        ("seed is text", with_field("seed", json!("lucky")), "seed"),
    ]
}

/// Sends a raw HTTP request and returns the status and parsed body.
async fn send_raw(node: &Node, head: &str, body: &[u8]) -> (u16, Value) {
    let (mut reader, mut writer) = TcpStream::connect(&node.http).await.unwrap().into_split();
    // Read while writing: the server may respond and close before consuming an oversized body.
    let write = async {
        writer.write_all(head.as_bytes()).await?;
        writer.write_all(body).await
    };

    let mut response = Vec::new();
    let (written, read) = tokio::join!(write, reader.read_to_end(&mut response));
    if let Err(error) = written.and(read) {
        eprintln!(
            "server closed the connection after {} response bytes: {error}",
            response.len()
        );
    }

    let response = String::from_utf8_lossy(&response).into_owned();
    let status = response
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok())
        .unwrap_or(0);
    let start = response
        .find("\r\n\r\n")
        .map_or(response.len(), |offset| offset + 4);
    let json = response[start..]
        .find('{')
        .map_or("", |offset| &response[start + offset..]);
    let json = json.rfind('}').map_or("", |end| &json[..=end]);
    (
        status,
        serde_json::from_str(json).unwrap_or(Value::String(response)),
    )
}

fn request_head(length: usize) -> String {
    format!(
        "POST /v1/chat/completions HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n"
    )
}

/// Asserts a 4xx status and a complete OpenAI error object whose `param` names `field`, if given.
fn assert_client_error(description: &str, status: u16, body: &Value, field: Option<&str>) {
    assert!(
        (400..500).contains(&status),
        "{description}: status {status}: {body}"
    );
    let error = &body["error"];
    assert!(
        error["message"].as_str().is_some_and(|m| !m.is_empty()),
        "{description}: no message: {body}"
    );
    assert!(error["type"].is_string(), "{description}: no type: {body}");
    assert!(
        error.get("param").is_some() && error.get("code").is_some(),
        "{description}: incomplete error object: {body}"
    );
    if let Some(field) = field {
        let param = error["param"].as_str().unwrap_or_default();
        assert!(
            param.starts_with(field),
            "{description}: names {param:?}, not {field}: {body}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_requests_are_rejected_with_the_field_name() {
    let cluster = Cluster::new().await;
    let node = cluster.up("one", &[]).await;

    let mut sent = 0;
    for (description, body, field) in invalid_chat_requests(&node.model) {
        let (status, response) = node.chat(&body).await;
        assert_client_error(description, status, &response, Some(field));
        sent += 1;
    }

    let deep = format!("{}1{}", "[".repeat(100_000), "]".repeat(100_000));
    let huge = format!("{{\"model\": \"{}\"}}", "x".repeat(80 << 20));
    let invalid = b"{\"model\": \"\xff\xfe\", \"messages\": []}".to_vec();
    let bodies: [(&str, Vec<u8>); 7] = [
        ("empty body", Vec::new()),
        ("not JSON", b"hello".to_vec()),
        ("half a JSON", b"{\"model\": ".to_vec()),
        ("a JSON list", b"[]".to_vec()),
        ("invalid UTF-8", invalid),
        ("deep nesting", deep.into_bytes()),
        ("huge body", huge.into_bytes()),
    ];
    for (description, body) in bodies {
        let (status, response) = send_raw(&node, &request_head(body.len()), &body).await;
        assert_client_error(description, status, &response, None);
        sent += 1;
    }

    let (status, response) = post(&node.url("/v1/nothing-here"), &json!({})).await;
    assert_client_error("unknown path", status, &response, None);
    assert_eq!(sent + 1, 40);

    let (status, body) = node
        .chat(&chat_request(&node.model, "still here?", 4))
        .await;
    assert_eq!(status, 200, "{body}");
}
