//! Compares the fake with recordings of the real servers.
//!
//! It gets the recorded requests, with their tokens mapped into its vocabulary. It must answer with
//! the same status, and every field that it sends must have the same type in a recording.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use starling_engine::simulated::TimingModel;

use super::*;

/// The recorded servers ran without development mode, adapters and media.
const UNRECORDED_ROUTES: &[&str] = &["/is_paused", "/inference/v1/generate"];
const UNRECORDED_FIELDS: &[&str] = &[
    "/v1/models.data[].parent: string",
    "/server_info.enable_lora: bool",
    "/server_info.max_host_loras: number",
    "/metrics vllm:lora_requests_info",
    // SGLang's metrics were recorded before its first request.
    "/metrics sglang:generation_tokens_total",
    "/metrics sglang:prompt_tokens_total",
    // vLLM's recording extends no cached prefix.
    "events[][].parent_block_hash: number",
];

/// The place and type of each value in some documents.
#[derive(Default)]
struct Shapes(BTreeSet<String>);

impl Shapes {
    fn add_json(&mut self, path: &str, value: &Value) {
        let kind = match value {
            Value::Object(fields) => {
                // Some objects are keyed by token.
                let is_field = |(name, _): &(&String, _)| !name.starts_with("token_id:");
                for (name, value) in fields.iter().filter(is_field) {
                    self.add_json(&format!("{path}.{name}"), value);
                }
                return;
            }
            Value::Array(items) => {
                return items
                    .iter()
                    .for_each(|item| self.add_json(&format!("{path}[]"), item));
            }
            Value::Null => "null",
            Value::Bool(_) => "bool",
            Value::Number(_) => "number",
            Value::String(_) => "string",
        };
        self.0.insert(format!("{path}: {kind}"));
    }

    fn add_response(&mut self, path: &str, body: &str) {
        for line in body.lines().filter(|line| !line.is_empty()) {
            let document = line.trim_start_matches("data: ");
            match document.parse() {
                Ok(value) => self.add_json(path, &value),
                // The name of a metric, or the end of a stream.
                Err(_) => drop(self.0.insert(format!(
                    "{path} {}",
                    document.split(['{', ' ']).next().unwrap()
                ))),
            }
        }
    }

    fn add_events(&mut self, payload: &[u8]) {
        #[expect(
            clippy::disallowed_methods,
            reason = "this is not one of Starling's formats"
        )]
        self.add_json("events", &rmp_serde::from_slice(payload).unwrap());
    }
}

/// Returns the request for the fake, or `None` for one that it does not take.
fn adapt(path: &str, mut request: Value) -> Option<Value> {
    let text = request.to_string();
    let has_other_constraint = ["regex", "choice", "pattern"]
        .iter()
        .any(|name| text.contains(name));
    if path == "/tokenize" {
        return request["prompt"].is_string().then_some(request);
    }
    if path == "/v1/chat/completions" || request["stream"] != true || has_other_constraint {
        return None;
    }

    let field = if path == "/generate" {
        "input_ids"
    } else {
        "prompt"
    };
    for token in request[field].as_array_mut()? {
        *token = json!(token.as_u64()? % 256);
    }
    request["model"] = json!(MODEL_NAME);
    Some(request)
}

async fn check_against_recording(dialect: Dialect) {
    let directory = tempfile::tempdir().unwrap();
    files::write_model(directory.path(), 0, false);
    let options = ServerOptions {
        dialect,
        model: directory.path().to_owned(),
        socket_prefix: format!("{}/s", directory.path().display()),
        num_ranks: 1,
        max_num_seqs: 4,
        timing: TimingModel {
            speedup: 1_000.0,
            ..TimingModel::default()
        },
        has_connector: false,
        stream_lag: Duration::ZERO,
        replay_capacity: usize::MAX,
    };
    let client = reqwest::Client::builder().unix_socket(options.http_socket());
    let client = client.tls_certs_only([]).build().unwrap();
    let server = FakeServer::new(options);

    let name = format!("../engines/recordings/{}.jsonl", dialect.name());
    let recording =
        std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(name)).unwrap();
    let mut real = Shapes::default();
    let mut fake = Shapes::default();
    let replay = async {
        for exchange in recording.lines().map(|line| line.parse::<Value>().unwrap()) {
            let path = exchange["path"].as_str().unwrap();
            real.add_response(path, exchange["response"].as_str().unwrap());
            for payload in exchange["events"].as_array().unwrap() {
                real.add_events(&BASE64_STANDARD.decode(payload.as_str().unwrap()).unwrap());
            }

            let url = format!("http://localhost{path}");
            let request = match exchange["request"].clone() {
                _ if UNRECORDED_ROUTES.contains(&path) || exchange["cancelled"] == true => continue,
                Value::Null => client.get(url),
                body => match adapt(path, body) {
                    Some(body) => client
                        .post(url)
                        .header("content-type", "application/json")
                        .body(body.to_string()),
                    None => continue,
                },
            };
            let response = request.send().await.unwrap();
            assert_eq!(exchange["status"], response.status().as_u16(), "{path}");
            fake.add_response(path, &response.text().await.unwrap());
        }
    };
    tokio::select! {
        biased;
        () = server.clone().run() => unreachable!(),
        () = replay => {}
    }

    for payload in server.0.state.lock().ranks[0].publisher.payloads() {
        fake.add_events(payload);
    }
    let mut invented = Vec::from_iter(fake.0.difference(&real.0));
    invented.retain(|shape| !UNRECORDED_FIELDS.contains(&shape.as_str()));
    assert!(
        invented.is_empty(),
        "{} never sent {invented:#?}",
        dialect.name()
    );

    for part in ["[DONE]", "logprobs[]", "cached_tokens", "block_hashes"] {
        assert!(
            fake.0.iter().any(|shape| shape.contains(part)),
            "no request reached {part}"
        );
    }
}

#[tokio::test]
async fn fake_sends_only_what_vllm_sends() {
    check_against_recording(Dialect::Vllm).await;
}

#[tokio::test]
async fn fake_sends_only_what_sglang_sends() {
    check_against_recording(Dialect::Sglang).await;
    check_against_recording(Dialect::SglangCumulative).await;
}
