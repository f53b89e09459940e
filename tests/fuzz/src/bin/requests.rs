//! Fuzzes the request bodies of every API, through the gateway's routes to a scripted backend.
//!
//! The first two header bytes select the route and the gateway's configuration.
#![no_main]

use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request, StatusCode};
use futures::future::{BoxFuture, ready};
use futures::{StreamExt, stream};
use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use starling_fuzz::json::JsonMutator;
use starling_fuzz::{model, seeds, select, split_input};
use starling_gateway::chat::parse::reasoning_parser::ReasoningFormat;
use starling_gateway::chat::parse::tool_parsers::ToolFormat;
use starling_gateway::chat::render::chat_template::render_tool_calls::render_tool_call;
use starling_gateway::{
    Backend, Gateway, GatewayConfig, GenerationStream, ParserChoice, Readiness,
};
use starling_protocol::generate::{GenerateError, GenerateFrame, GenerateSpec};
use starling_protocol::generate_call::GenerateCall;
use starling_protocol::model::{ModelCard, ModelVersion, ServedModel};
use starling_protocol::multipart::FormWriter;
use starling_protocol::pass_through::{ParsedOutput, ProcessingMode};
use starling_protocol::sampling::{FinishReason, SampledToken};
use starling_protocol::structured_output::StructuredOutput;
use starling_protocol::tokenizer::TokenizerBundle;
use strum::VariantArray;
use tokio::runtime::{Builder, Runtime};
use tower::ServiceExt;

const CHAT: &str = r#"{"messages": [{"role": "user", "content": "a"}], "max_tokens": 99}"#;
const INPUT: &str = r#"{"input": "a"}"#;
const BOUNDARY: &str = "boundary";

/// Each path, with the fields that it requires besides `model`.
const ROUTES: &[(&str, &str)] = &[
    ("/v1/chat/completions", CHAT),
    ("/v1/completions", r#"{"prompt": "a"}"#),
    ("/v1/responses", INPUT),
    ("/v1/messages", CHAT),
    ("/v1/messages/count_tokens", CHAT),
    ("/v1/embeddings", INPUT),
    ("/v1/rerank", r#"{"query": "a", "documents": ["b"]}"#),
    ("/v1/score", r#"{"text_1": "a", "text_2": "b"}"#),
    ("/v1/classify", INPUT),
    ("/tokenize", r#"{"prompt": "a"}"#),
    ("/detokenize", r#"{"tokens": [1]}"#),
    ("/invocations", CHAT),
    ("/v1/audio/transcriptions", "{}"),
    ("/v1/audio/translations", "{}"),
];
const RESPONSES_ROUTE: u8 = 2;

static EXAMPLES: LazyLock<Vec<Value>> = LazyLock::new(|| {
    seeds::json_literals(&[
        "gateway/src/tests",
        "gateway/src/chat/request",
        "gateway/src/chat/validate",
        "gateway/src/api/pass_through",
    ])
});
static MUTATOR: LazyLock<JsonMutator> = LazyLock::new(|| JsonMutator::new(&EXAMPLES));
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.expect("runtime should start")
});
static GATEWAYS: LazyLock<Vec<Router>> = LazyLock::new(|| {
    use ProcessingMode::{Auto, Engine, Gateway, Pooling};

    let modes = ToolFormat::VARIANTS.iter().map(|_| Auto);
    let modes = modes.chain([Gateway, Gateway, Engine, Engine, Pooling]);
    let start = |(index, mode)| RUNTIME.block_on(start_gateway(index, mode));
    (0..).zip(modes).map(start).collect()
});

fuzz_target!(init: { check_valid_requests(); add_seeds() }, |input| {
    let ([route, gateway, _], body) = split_input(input);
    // The gateway would fetch the URLs that the fuzzer makes up.
    if body.windows(4).any(|bytes| bytes == b"http") {
        return;
    }
    let (path, _) = select(ROUTES, route);
    RUNTIME.block_on(post(select(&GATEWAYS, gateway), path, body));
});
fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    MUTATOR.mutate(data, size, max_size, seed)
});

/// A gateway that refused everything would pass all other checks.
fn check_valid_requests() {
    for (path, required) in ROUTES.iter().filter(|(path, _)| !path.contains("audio")) {
        let body = required.replacen('{', r#"{"model": "m", "#, 1);
        let is_served = |gateway| {
            RUNTIME
                .block_on(post(gateway, path, body.as_bytes()))
                .is_success()
        };
        assert!(GATEWAYS.iter().any(is_served), "no gateway serves {path}");
    }
}

fn add_seeds() {
    for (route, (path, required)) in (0..).zip(ROUTES) {
        if path.contains("audio") {
            let mut form = FormWriter::new(BOUNDARY);
            for (name, value) in [("model", "m"), ("stream", "false"), ("temperature", "0")] {
                form.add_text(name, value);
            }
            seeds::add([route, 0, 0], form.finish_with_file("a.wav", b"RIFF"));
            continue;
        }

        for (gateway, example) in (0..=u8::MAX).cycle().zip(&*EXAMPLES) {
            let mut body: Value = required.parse().expect("fields should be JSON");
            for (name, value) in example.as_object().into_iter().flatten() {
                body[name] = value.clone();
            }
            body["model"] = "m".into();
            seeds::add([route, gateway, 0], body.to_string());
        }
    }

    // The tests build their tools from variables, so no literal has a complete tool loop.
    let parameters = json!({"type": "object", "required": ["a"], "properties": {
        "a": {"anyOf": [{"enum": [1, "b"]}, {"type": "string", "maxLength": 3}]},
        "b": {"type": "array", "items": {"properties": {"c": {"$ref": "#/properties/a"}}}},
    }});
    let mut body = json!({
        "model": "m",
        "tools": [{"type": "function", "name": "f", "strict": true, "parameters": parameters}],
        "input": [
            {"role": "user", "content": [{"type": "input_text", "text": "a"}]},
            {"type": "function_call", "call_id": "1", "name": "f", "arguments": "{}"},
            {"type": "function_call_output", "call_id": "1", "output": "b"},
        ],
    });
    for choice in ["auto", "required"] {
        body["tool_choice"] = choice.into();
        for gateway in 0..GATEWAYS.len() as u8 {
            seeds::add([RESPONSES_ROUTE, gateway, 0], body.to_string());
        }
    }
}

async fn start_gateway(index: u8, processing: ProcessingMode) -> Router {
    let tool_format = *select(ToolFormat::VARIANTS, index);
    let config = GatewayConfig {
        http: ([127, 0, 0, 1], 0).into(),
        tool_parser: ParserChoice::Fixed(tool_format),
        reasoning_parser: ParserChoice::Fixed(*select(ReasoningFormat::VARIANTS, index)),
        ..GatewayConfig::default()
    };
    let backend = ScriptedBackend {
        card: ModelCard {
            processing,
            ..model::card()
        },
        has_tool_template: index.is_multiple_of(2),
        output: render_tool_call(tool_format, "f", &json!({})),
    };

    let gateway = Gateway::bind(config, Arc::new(backend), Arc::new(String::new)).await;
    gateway.expect("gateway should start").into_router()
}

async fn post(gateway: &Router, path: &str, body: &[u8]) -> StatusCode {
    let content_type = if path.contains("audio") {
        FormWriter::new(BOUNDARY).content_type()
    } else {
        "application/json".to_owned()
    };
    let request = Request::post(path).header(CONTENT_TYPE, content_type);
    let request = request.body(Body::from(body.to_vec()));

    let Ok(response) = gateway
        .clone()
        .oneshot(request.expect("a valid request"))
        .await;
    let status = response.status();
    let body = to_bytes(response.into_body(), usize::MAX).await;
    let body = body.expect("response should end");
    let text = str::from_utf8(&body).expect("response should be UTF-8");

    assert!(!status.is_server_error(), "{status}: {text}");
    if status.is_client_error() {
        let envelope: Value = text.parse().expect(text);
        assert!(envelope["error"]["message"].is_string(), "{text}");
    } else if text.starts_with('{') {
        serde_json::from_str::<IgnoredAny>(text).expect(text);
    } else {
        let events = text
            .split(['\r', '\n'])
            .filter_map(|line| line.strip_prefix("data: "));
        for event in events.filter(|event| *event != "[DONE]") {
            serde_json::from_str::<IgnoredAny>(event).expect(event);
        }
    }
    status
}

/// Checks each request that passes validation, and answers it with a fixed output.
struct ScriptedBackend {
    card: ModelCard,
    has_tool_template: bool,
    output: String,
}

impl ScriptedBackend {
    fn check(&self, spec: &GenerateSpec) {
        assert!((1..=16).contains(&spec.choices));
        if let Some(request) = spec.codec.pass_through() {
            let is_json = serde_json::from_slice::<IgnoredAny>(&request.body).is_ok();
            assert!(is_json || request.api.is_audio(), "{:?}", request.body);
            return;
        }

        let GenerateSpec {
            prompt,
            sampling,
            stop,
            ..
        } = spec;
        let biased = sampling.logit_bias.iter().map(|(id, _)| id);
        let mut ids = prompt.iter().chain(&stop.token_ids).chain(biased);
        assert!(ids.all(|id| *id < self.card.vocab_size));
        assert!(!prompt.is_empty());
        assert!(stop.max_tokens >= stop.min_tokens.max(1), "{stop:?}");
        assert!(prompt.len() + stop.max_tokens as usize <= self.card.context_length as usize);

        assert!((0.0..=2.0).contains(&sampling.temperature), "{sampling:?}");
        for factor in [sampling.top_p, sampling.repetition_penalty] {
            assert!(factor > 0.0 && factor.is_finite(), "{sampling:?}");
        }
        if let Some(constraint) = &spec.structured_output {
            constraint.validate().expect("constraint should be valid");
            let encoded = rmp_serde::to_vec(constraint).expect("constraint should encode");
            starling_codec::decode::<StructuredOutput>(&encoded)
                .expect("a worker should decode it");
        }
    }

    fn build_frame(&self, spec: &GenerateSpec, choice: u32) -> GenerateFrame {
        let token = |id| SampledToken {
            logprob: Some(-1.0),
            ..SampledToken::without_logprobs(id)
        };
        let output = self.output.bytes().map(u32::from).chain([model::EOS]);
        let scored = spec.sampling.prompt_logprobs.map(|_| &spec.prompt);
        let parsed = spec.codec.pass_through().map(|_| ParsedOutput {
            text: self.output.clone(),
            document: r#"{"model": "m", "text": "a", "tokens": [1], "count": 1}"#.into(),
            ..ParsedOutput::default()
        });

        GenerateFrame {
            choice,
            tokens: output.map(token).collect(),
            cached_tokens: None,
            finish: Some(FinishReason::Stop),
            prompt_logprobs: scored.into_iter().flatten().copied().map(token).collect(),
            weight_version: None,
            routed_experts: None,
            worker_wait_ms: None,
            discarded_tokens: None,
            parsed: parsed.map(Box::new),
        }
    }
}

impl Backend for ScriptedBackend {
    fn models(&self) -> Vec<ServedModel> {
        vec![ServedModel {
            codec: Default::default(),
            version: ModelVersion(0),
            card: self.card.clone(),
            workers: 1,
            capacity: 16,
        }]
    }

    fn bundle(
        &self,
        _card: &ModelCard,
    ) -> BoxFuture<'static, Result<Arc<TokenizerBundle>, GenerateError>> {
        let mut bundle = model::bundle(&[]);
        if self.has_tool_template {
            bundle.chat_template =
                Some(include_str!("../../../clients/chat_template.jinja").into());
        }
        Box::pin(ready(Ok(Arc::new(bundle))))
    }

    fn generate(
        &self,
        GenerateCall { spec, .. }: GenerateCall,
    ) -> BoxFuture<'static, Result<GenerationStream, GenerateError>> {
        self.check(&spec);

        let build_frame = |choice| self.build_frame(&spec, choice);
        let frames: Vec<_> = (0..spec.choices).map(build_frame).collect();
        Box::pin(ready(Ok(stream::iter(frames).map(Ok).boxed())))
    }

    fn readiness(&self) -> Readiness {
        Readiness::Ready
    }
}
