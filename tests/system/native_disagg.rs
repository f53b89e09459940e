//! The TensorRT-LLM protocol and the engines' own disaggregation, against strict fake servers.

use std::cell::Cell;

use serde_json::{Value, json};
use starling_engine::simulated::SimulatedModel;
use starling_engine::{LoadedModel, ModelOptions};

use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, post, wait_until};
use crate::support::strict_engine::{HeldBlocks, StrictEngine};

const RECOMPUTES: &str = "starling_engine_native_recomputes_total";
/// What the servers generate from the KV data of a prompt that ends in token 9: tokens 66 and 65.
const EXPECTED_TEXT: &str = "cb";

struct Fixture {
    cluster: Cluster,
    gateway: Node,
    _prefill_node: Node,
    decode: StrictEngine,
    prefill: StrictEngine,
    num_prompts: Cell<u64>,
}

/// Writes a model directory with a byte-level tokenizer.
pub(crate) fn write_model(cluster: &Cluster) -> String {
    let options = ModelOptions {
        path: None,
        overrides: Default::default(),
        served_name: None,
        kv_bytes: 1 << 20,
        max_num_seqs: 1,
        max_waiting: 1,
        max_num_batched_tokens: 16,
        identity: Default::default(),
    };
    let model = SimulatedModel::load(&options).unwrap();
    let config = json!({"vocab_size": 258, "max_position_embeddings": 8_192, "eos_token_id": 257});
    let dir = cluster.path().join("model");
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("config.json"), config.to_string()).unwrap();
    std::fs::write(dir.join("tokenizer.json"), &model.bundle().tokenizer_json).unwrap();
    dir.display().to_string()
}

impl Fixture {
    async fn new(engine: &'static str, prefill_flags: &[&str], decode_flags: &[&str]) -> Self {
        let cluster = Cluster::new().await;
        let held = HeldBlocks::default();
        let decode = StrictEngine::start(engine, "decode", &held).await;
        let prefill = StrictEngine::start(engine, "prefill", &held).await;

        let model = write_model(&cluster);
        let common = [
            "--engine",
            engine,
            "--model",
            &model,
            "--native-disaggregation",
            "main",
        ];
        let flags = ["--engine-url", &decode.url, "--worker-role", "decode"];
        let gateway = cluster
            .up("d", &[&common[..], &flags, decode_flags].concat())
            .await;

        let flags = ["--engine-url", &prefill.url, "--worker-role", "prefill"];
        let flags = [&common[..], &flags, prefill_flags].concat();
        let _prefill_node = cluster.join("p", &[&gateway.address], &flags).await;

        Self {
            cluster,
            gateway,
            _prefill_node,
            decode,
            prefill,
            num_prompts: Cell::new(0),
        }
    }

    /// Sends the current prompt with additional request fields.
    async fn send(&self, mut body: Value) -> (u16, Value) {
        let mut prompt = vec![9; 300];
        prompt[0] = self.num_prompts.get() % 256;
        prompt[1] = self.num_prompts.get() / 256;
        body["prompt"] = json!(prompt);
        body["model"] = json!(self.gateway.model);
        body["max_tokens"] = json!(2);
        post(&self.gateway.url("/v1/completions"), &body).await
    }

    async fn assert_correct(&self, body: Value) {
        let (status, response) = self.send(body).await;
        assert_eq!(status, 200, "{response}");
        for choice in response["choices"].as_array().unwrap() {
            assert_eq!(choice["text"], EXPECTED_TEXT);
        }
    }

    /// Sends new prompts until `condition` holds, because the router may choose a local prefill.
    async fn complete_until(&self, description: &str, condition: impl AsyncFn() -> bool) {
        wait_until(description, WAIT_TIMEOUT, async || {
            self.num_prompts.update(|count| count + 1);
            self.assert_correct(json!({})).await;
            condition().await
        })
        .await;
    }

    async fn complete_until_counted(&self, metric: &str, label: &str) {
        self.complete_until(label, async || {
            self.gateway.metric(metric, label).await > 0.0
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn decode_server_skips_the_prefill_and_recomputes_after_failures() {
    for engine in ["vllm", "trtllm"] {
        let fixture = Fixture::new(engine, &[], &[]).await;
        let has_skipped = async || {
            let state = fixture.decode.state();
            state.num_prefills < state.requests.len()
        };
        fixture
            .complete_until("a prefill is skipped", has_skipped)
            .await;
        fixture.decode.state().fail_transfers = true;
        fixture
            .complete_until_counted(RECOMPUTES, "decode_failed")
            .await;
        fixture.prefill.state().fail_transfers = true;
        fixture
            .complete_until_counted("starling_worker_remote_kv_requests_total", "failed")
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_read_after_the_lease_reach_neither_this_request_nor_later_ones() {
    let lease = ["--native-lease-secs", "1"];
    let fixture = Fixture::new("vllm", &lease, &lease).await;
    fixture.decode.state().read_late = true;
    fixture
        .complete_until_counted(RECOMPUTES, "expired_in_engine")
        .await;
    fixture.decode.state().read_late = false;
    fixture.assert_correct(json!({})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ticket_close_to_its_expiry_is_not_sent_to_the_server() {
    let fixture = Fixture::new("vllm", &["--native-lease-secs", "1"], &[]).await;
    fixture
        .complete_until_counted(RECOMPUTES, "expired_in_queue")
        .await;
    let state = fixture.decode.state();
    assert_eq!(state.num_prefills, state.requests.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn sglang_disaggregates_a_chat_that_only_it_can_render() {
    let fixture = Fixture::new("sglang", &["--native-bootstrap-address", "gpu-1:8998"], &[]).await;
    wait_until("the workers are paired", WAIT_TIMEOUT, async || {
        fixture.send(json!({})).await.0 == 200
    })
    .await;

    let messages = vec![json!({"role": "user", "content": "Hi"}); 3];
    let chat = json!({"model": fixture.gateway.model, "messages": messages, "max_tokens": 2});
    let (_, response) = post(&fixture.gateway.url("/v1/chat/completions"), &chat).await;

    assert_eq!(
        response["choices"][0]["message"]["content"], EXPECTED_TEXT,
        "{response}"
    );
    assert_eq!(response["usage"]["prompt_tokens"], 3);

    let chat = json!({"model": fixture.gateway.model, "messages": messages});
    let (_, response) = post(&fixture.gateway.url("/tokenize"), &chat).await;
    assert_eq!(response["tokens"], json!([9, 9, 9]), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sglang_gets_a_room_per_choice_and_fails_with_its_prefill_server() {
    let fixture = Fixture::new("sglang", &["--native-bootstrap-address", "gpu-1:8998"], &[]).await;
    wait_until("the workers are paired", WAIT_TIMEOUT, async || {
        fixture.send(json!({})).await.0 == 200
    })
    .await;
    // A new prompt separates this request from the attempts above.
    fixture.num_prompts.set(1);
    fixture.assert_correct(json!({"n": 3})).await;
    let requests = fixture.decode.state().requests.clone();
    assert!(
        requests
            .iter()
            .all(|body| body["bootstrap_host"] == "gpu-1" && body["bootstrap_port"] == 8_998)
    );
    let choices = requests.iter().filter(|body| body["input_ids"][0] == 1);
    assert_eq!(choices.count(), 3);

    let key = fixture.cluster.key_path().display().to_string();
    let switch = [
        "workers",
        "role",
        "d/0",
        "both",
        "--node",
        &fixture.gateway.address,
        "--key-file",
        &key,
    ];
    let output = fixture.cluster.run(&switch).await;
    assert!(String::from_utf8_lossy(&output.stderr).contains("runs only one phase"));

    fixture.prefill.state().fail_transfers = true;
    let (status, response) = fixture.send(json!({})).await;
    assert!(status >= 500, "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_cannot_set_disaggregation_fields() {
    let fixture = Fixture::new("vllm", &[], &[]).await;
    for field in [
        "kv_transfer_params",
        "disaggregated_params",
        "bootstrap_host",
        "bootstrap_port",
        "bootstrap_room",
    ] {
        let (status, response) = fixture
            .send(json!({field: {"do_remote_prefill": true}}))
            .await;
        assert_eq!(status, 400, "{response}");
        assert!(response.to_string().contains(field), "{response}");
    }
    assert!(fixture.decode.state().requests.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn trtllm_gets_only_known_fields_and_reports_its_cache() {
    let fixture = Fixture::new("trtllm", &[], &[]).await;
    let sampling = json!({"seed": 1, "top_k": 5, "min_tokens": 1, "logit_bias": {"7": 1}, "stop_token_ids": [3]});
    fixture.assert_correct(sampling).await;

    fixture
        .assert_correct(json!({"structured_outputs": {"choice": [EXPECTED_TEXT]}}))
        .await;
    let last = fixture.decode.state().requests.pop().unwrap();
    assert_eq!(
        last["response_format"],
        json!({"type": "regex", "regex": "(cb)"})
    );

    for (field, value) in [("logprobs", json!(1)), ("cache_salt", json!("a"))] {
        let (status, response) = fixture.send(json!({field: value})).await;
        assert_eq!((status, &response["error"]["param"]), (400, &json!(field)));
    }

    wait_until(
        "the 288 tokens of full blocks are indexed",
        WAIT_TIMEOUT,
        async || {
            let caches = fixture
                .cluster
                .inspect("workers kv", &fixture.gateway)
                .await;
            caches.to_string().contains(r#""blocks":18,"#)
        },
    )
    .await;
}
