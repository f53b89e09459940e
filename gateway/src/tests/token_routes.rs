//! Tests vLLM's and SGLang's token routes.

use axum::body::Body;
use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::Request;
use serde_json::{Value, json};
use starling_protocol::generate::GenerateFrame;
use starling_protocol::pass_through::ProcessingMode;
use starling_protocol::routed_experts::{PROMPT_START_PARAM, RoutedExperts};
use starling_protocol::sampling::FinishReason;

use super::harness::{TestGateway, TestResponse, with_fields};
use crate::GatewayConfig;
use crate::fixtures::cluster::{MockCluster, MockResponse, card};
use crate::fixtures::{IM_END, IM_START, byte_token, frame};

const VLLM: &str = "/inference/v1/generate";
const SGLANG: &str = "/generate";

fn prompt_field(route: &str) -> &'static str {
    if route == VLLM {
        "token_ids"
    } else {
        "input_ids"
    }
}

fn body(route: &str, extra: Value) -> String {
    with_fields(json!({prompt_field(route): [40, 41]}), extra)
}

async fn generate(frames: &[GenerateFrame], route: &str, extra: Value) -> TestResponse {
    let frames = frames.to_vec();
    let cluster = MockCluster::new(move |_| MockResponse::frames(frames.clone()));
    TestGateway::new(&cluster)
        .post(route, body(route, extra))
        .await
}

fn last_frame() -> GenerateFrame {
    frame(0, &[IM_END], Some(FinishReason::Stop))
}

fn first_frame(version: &str, ids: &[u32]) -> GenerateFrame {
    GenerateFrame {
        weight_version: Some(version.to_owned()),
        ..frame(0, ids, None)
    }
}

/// Returns the frames in which a worker sends `data`, a header of two bytes and 16-bit IDs.
fn expert_frames(data: &[u8], last: GenerateFrame) -> Vec<GenerateFrame> {
    let mut last = GenerateFrame {
        routed_experts: Some(Box::new(RoutedExperts {
            data: data.to_vec().into(),
            offset: 0,
            header_bytes: 2,
            id_bytes: 2,
        })),
        ..last
    };
    let mut frames: Vec<_> = std::iter::from_fn(|| last.split_part()).collect();
    frames.push(last);
    frames
}

#[tokio::test]
async fn routes_need_a_key() {
    let config = GatewayConfig {
        api_keys: vec!["key-number-one".into()].into(),
        ..Default::default()
    };
    let cluster = MockCluster::new(|_| MockResponse::frames(vec![last_frame()]));
    let gateway = TestGateway::with_config(&cluster, config);

    for route in [VLLM, SGLANG] {
        for (key, status) in [("Bearer key-number-one", 200), ("Bearer other", 401)] {
            let request = Request::post(route).header("authorization", key);
            let request = request.body(Body::from(body(route, json!({}))));
            let response = gateway.send(request.expect("a valid request")).await;
            assert_eq!(response.status, status, "{route}");
        }
    }
}

#[tokio::test]
async fn model_must_be_named_among_several_and_take_tokens() {
    let mut opaque = card("opaque", 64);
    opaque.processing = ProcessingMode::Engine;
    let cluster = MockCluster::with_models(vec![card("m", 64), opaque], |_| {
        MockResponse::frames(vec![last_frame()])
    });
    let gateway = TestGateway::new(&cluster);

    for route in [VLLM, SGLANG] {
        let ask = |model: Option<&str>| gateway.post(route, body(route, json!({"model": model})));
        assert_eq!(ask(Some("m")).await.status, 200);
        assert_eq!(ask(None).await.error_param().as_deref(), Some("model"));
        let param = ask(Some("opaque")).await.error_param();
        assert_eq!(param.as_deref(), Some(prompt_field(route)));
    }

    let request = json!({"model": "opaque", PROMPT_START_PARAM: 0});
    let param = gateway.completions(request).await.error_param();
    assert_eq!(param.as_deref(), Some(PROMPT_START_PARAM));
}

#[tokio::test]
async fn request_without_a_model_is_retryable_while_none_is_served() {
    let cluster = MockCluster::with_models(Vec::new(), |_| MockResponse::frames(Vec::new()));
    let response = TestGateway::new(&cluster)
        .post(SGLANG, body(SGLANG, json!({})))
        .await;
    assert_eq!(response.status, 503);
}

#[tokio::test]
async fn errors_name_the_field_that_the_client_sent() {
    let cases = [
        (VLLM, "token_ids", json!(vec![40; 5_000])),
        (VLLM, "token_ids", json!([1_000_000])),
        (VLLM, "token_ids", json!([])),
        (VLLM, "kv_transfer_params", json!({"a": 1})),
        (VLLM, "output_mode", json!("text")),
        (VLLM, "sampling_params.n", json!(1_000)),
        (VLLM, "sampling_params.unknown", json!(1)),
        (SGLANG, "input_ids", json!([[40], [41]])),
        (SGLANG, "image_data", json!("x")),
        (SGLANG, "sampling_params.n", json!(2)),
        (SGLANG, "sampling_params.max_new_tokens", json!(-1)),
        (SGLANG, "sampling_params.custom_params", json!({"a": 1})),
    ];

    for (route, param, value) in cases {
        let extra = param
            .rsplit('.')
            .fold(value, |value, name| json!({name: value}));
        let response = generate(&[last_frame()], route, extra).await;
        assert_eq!(response.status, 400, "{param}");
        assert_eq!(response.error_param().as_deref(), Some(param));
    }
}

#[tokio::test]
async fn spans_merge_workers_with_the_same_weights() {
    let frames = [
        first_frame("a", &[40, 41]),
        first_frame("unused", &[]),
        first_frame("a", &[42]),
        first_frame("b", &[43]),
        last_frame(),
    ];
    let spans = json!([
        {"version": "a", "start": 0, "end": 3},
        {"version": "b", "start": 3, "end": 5},
    ]);

    let vllm = generate(&frames, VLLM, json!({})).await.json();
    assert_eq!(vllm["choices"][0]["weight_versions"], spans);

    let sglang = generate(&frames, SGLANG, json!({})).await.json();
    assert_eq!(sglang["meta_info"]["weight_versions"], spans);
    assert_eq!(sglang["meta_info"]["weight_version"], "b");

    let cluster = MockCluster::new(move |_| MockResponse::frames(frames.to_vec()));
    let request = json!({"return_weight_versions": true, "stream": true});
    let events = TestGateway::new(&cluster)
        .completions(request)
        .await
        .events();
    let last = events.iter().nth_back(1).expect("precedes [DONE]");
    assert_eq!(last["choices"][0]["weight_versions"], spans);
}

#[tokio::test]
async fn discarded_output_leaves_no_span() {
    let mut restart = first_frame("b", &[43]);
    restart.discarded_tokens = Some(2);
    let frames = [first_frame("a", &[40, 41]), restart, last_frame()];

    let response = generate(&frames, VLLM, json!({})).await.json();
    let spans = json!([{"version": "b", "start": 0, "end": 2}]);
    assert_eq!(response["choices"][0]["weight_versions"], spans);
}

#[tokio::test]
async fn token_without_text_is_streamed_with_its_logprob() {
    let frames = [frame(0, &[IM_START], None), last_frame()];
    let extra = json!({"stream": true, "sampling_params": {"logprobs": 0}});

    let events = generate(&frames, VLLM, extra).await.events();
    let choice = &events[0]["choices"][0];
    assert_eq!(choice["token_ids"], json!([IM_START]));
    assert_eq!(choice["logprobs"]["content"][0]["token_id"], IM_START);
}

#[tokio::test]
async fn large_routed_experts_survive_a_failover_between_their_parts() {
    let ids = (0..600_000u32).map(|index| (index % 509) as u16);
    let data: Vec<_> = ids.clone().flat_map(u16::to_le_bytes).collect();
    let widened: Vec<_> = ids
        .skip(1)
        .map(u32::from)
        .flat_map(u32::to_le_bytes)
        .collect();

    let mut frames = expert_frames(&vec![9; data.len()], last_frame());
    frames.truncate(2);
    frames.extend(expert_frames(&data, last_frame()));

    let vllm = generate(&frames, VLLM, json!({})).await.json();
    assert!(vllm["choices"][0]["routed_experts"] == BASE64_STANDARD.encode(data));
    let sglang = generate(&frames, SGLANG, json!({"return_routed_experts": true})).await;
    assert!(sglang.json()["meta_info"]["routed_experts"] == BASE64_STANDARD.encode(widened));
}

#[tokio::test]
async fn routed_experts_match_the_output_or_are_withheld() {
    let last = frame(0, &[byte_token(b'x'), 40], Some(FinishReason::Length));
    let frames = expert_frames(&[0; 8], last);
    let mut extra = json!({"sampling_params": {"stop": "x"}});

    let vllm = generate(&frames, VLLM, extra.clone()).await.json();
    assert_eq!(vllm["choices"][0].get("routed_experts"), Some(&Value::Null));

    extra["return_routed_experts"] = true.into();
    assert_eq!(generate(&frames, SGLANG, extra).await.status, 400);

    let extra = json!({"return_routed_experts": true});
    assert_eq!(generate(&[last_frame()], SGLANG, extra).await.status, 500);
}

#[tokio::test]
async fn request_with_a_start_position_never_gets_null_experts() {
    let cluster = MockCluster::new(|_| MockResponse::frames(vec![last_frame()]));
    let gateway = TestGateway::new(&cluster);

    for (params, status) in [
        (json!({PROMPT_START_PARAM: 0}), 500),
        (json!({PROMPT_START_PARAM: 0, "stop": "x"}), 400),
        (json!({PROMPT_START_PARAM: 0, "max_tokens": 0}), 400),
    ] {
        let request = body(VLLM, json!({"sampling_params": params}));
        assert_eq!(gateway.post(VLLM, request).await.status, status, "{params}");
        assert_eq!(gateway.completions(params).await.status, status);
    }
}
