//! Tests for the audio, scoring and classification endpoints.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use hyper::Request;
use serde_json::{Value, json};
use starling_protocol::generate::GenerateFrame;
use starling_protocol::model::{ModelCard, ModelVersion};
use starling_protocol::multipart::FormWriter;
use starling_protocol::origin::WeightsId;
use starling_protocol::pass_through::{
    EngineApi, ParsedOutput, PassThroughRequest, ProcessingMode,
};
use starling_protocol::weights::WeightsTag;

use super::harness::{TestGateway, TestResponse, with_fields};
use crate::fixtures::cluster::{MockCluster, MockResponse, card};
use crate::fixtures::frame;

/// Serves model `m` on an engine that responds with `chunks`.
fn engine(chunks: &'static [&'static str]) -> Arc<MockCluster> {
    let card = ModelCard {
        processing: ProcessingMode::Engine,
        ..card("m", 448)
    };
    let to_frame = |chunk: &&'static str| GenerateFrame {
        parsed: Some(Box::new(ParsedOutput {
            document: Bytes::from(*chunk),
            ..ParsedOutput::default()
        })),
        ..frame(0, &[], None)
    };
    MockCluster::with_models(vec![card], move |call| {
        call.origin.record_admission(WeightsId {
            version: ModelVersion(7),
            tag: WeightsTag { version: 3, id: 9 },
            adapter_digest: None,
        });
        MockResponse::frames(chunks.iter().map(to_frame).collect())
    })
}

fn forwarded(cluster: &MockCluster) -> Arc<PassThroughRequest> {
    let call = cluster.calls().pop().expect("a call");
    call.spec
        .codec
        .pass_through()
        .cloned()
        .expect("a pass-through request")
}

fn form(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut form = FormWriter::new("client");
    for (name, value) in fields {
        form.add_text(name, value);
    }
    form.finish_with_file("../private.wav", b"RIFF\r\n--://")
}

async fn transcribe(cluster: &Arc<MockCluster>, body: Vec<u8>) -> TestResponse {
    let request = Request::post("/v1/audio/transcriptions")
        .header("content-type", "multipart/form-data; boundary=client")
        .body(Body::from(body));
    TestGateway::new(cluster)
        .send(request.expect("a valid request"))
        .await
}

#[tokio::test]
async fn transcription_forwards_only_the_audio_and_known_fields() {
    let cluster = engine(&[r#"{"text":"#, r#""hi"}"#]);
    let fields = [("model", "m"), ("language", "en"), ("vllm_xargs", "{}")];
    let response = transcribe(&cluster, form(&fields)).await;
    assert_eq!(response.json(), json!({"text": "hi"}));

    let request = forwarded(&cluster);
    let mut expected = FormWriter::preceding(&request.body).unwrap();
    expected.add_text("language", "en");
    assert_eq!(
        request.body,
        expected.finish_with_file("audio.wav", b"RIFF\r\n--://")
    );
    assert_eq!(request.api, EngineApi::Transcription);
}

#[tokio::test]
async fn transcript_names_its_weights() {
    for stream in ["false", "true"] {
        let body = form(&[("model", "m"), ("stream", stream)]);
        let response = transcribe(&engine(&["hi\n"]), body).await;
        assert_eq!(response.headers["x-starling-weights-version"], "3");
    }
}

#[tokio::test]
async fn plain_text_transcript_is_not_labeled_as_json() {
    let response = transcribe(&engine(&["hi"]), form(&[("model", "m")])).await;
    assert_eq!(
        response.headers["content-type"],
        "text/plain; charset=utf-8"
    );
}

#[tokio::test]
async fn streamed_transcript_has_the_requested_model_name() {
    let cluster = engine(&["data: {\"model\":\"the", "irs\"}\n\ndata: [DONE]\n\n", ""]);
    let response = transcribe(&cluster, form(&[("model", "m"), ("stream", "True")])).await;

    assert_eq!(response.headers["content-type"], "text/event-stream");
    assert_eq!(response.events(), [json!({"model": "m"}), json!("[DONE]")]);
    assert_eq!(forwarded(&cluster).extensions, ["stream"]);
}

#[tokio::test]
async fn truncated_transcript_stream_ends_with_an_error() {
    let body = form(&[("model", "m"), ("stream", "true")]);
    let response = transcribe(&engine(&["data: {"]), body).await;
    assert!(response.text().starts_with("\ndata: {\"error\":"));
}

#[tokio::test]
async fn invalid_audio_request_names_the_field() {
    let cluster = engine(&[]);
    let mut truncated = form(&[("model", "m")]);
    truncated.truncate(truncated.len() - 16);

    for (body, param) in [
        (form(&[]), "model"),
        (form(&[("model", "m"), ("stream", "maybe")]), "stream"),
        (
            form(&[("model", "m"), ("use_beam_search", "true")]),
            "use_beam_search",
        ),
        (form(&[("model", "m"); 64]), "file"),
        (truncated, "file"),
    ] {
        let response = transcribe(&cluster, body).await;
        assert_eq!(response.status, 400);
        assert_eq!(response.error_param().unwrap(), param);
    }

    let gateway = TestGateway::new(&cluster);
    let json = gateway.post("/v1/audio/translations", "{}").await;
    assert!(json.text().contains("multipart/form-data"));
    assert!(cluster.calls().is_empty());
}

#[tokio::test]
async fn score_and_classify_pass_through_with_or_without_the_prefix() {
    let cluster = engine(&[r#"{"model":"theirs"}"#]);
    let gateway = TestGateway::new(&cluster);
    let score = json!({"model": "m", "queries": "a", "documents": ["b"]});
    let classify = json!({"model": "m", "input": "a"});

    for prefix in ["", "/v1"] {
        for (path, body, api, expected) in [
            (
                "score",
                &score,
                EngineApi::Score,
                json!({"text_1": "a", "text_2": ["b"]}),
            ),
            (
                "classify",
                &classify,
                EngineApi::Classify,
                json!({"input": "a"}),
            ),
        ] {
            let response = gateway
                .post(&format!("{prefix}/{path}"), body.to_string())
                .await;
            assert_eq!(response.json(), json!({"model": "m"}));

            let request = forwarded(&cluster);
            assert_eq!(request.api, api);
            assert_eq!(
                serde_json::from_slice::<Value>(&request.body).unwrap(),
                expected
            );
        }
    }
}

#[tokio::test]
async fn pooling_and_the_second_rerank_path_pass_through() {
    let cluster = engine(&[r#"{"model":"theirs"}"#]);
    let gateway = TestGateway::new(&cluster);
    let pooling = json!({"input": "a", "task": "token_embed"});
    let rerank = json!({"query": "a", "documents": ["b"]});

    for (path, api, fields) in [
        ("/pooling", EngineApi::Pooling, pooling),
        ("/v2/rerank", EngineApi::RerankV2, rerank),
    ] {
        let mut body = fields.clone();
        body["model"] = json!("m");
        let response = gateway.post(path, body.to_string()).await;
        assert_eq!(response.json(), json!({"model": "m"}));

        let request = forwarded(&cluster);
        assert_eq!(request.api, api);
        assert_eq!(
            serde_json::from_slice::<Value>(&request.body).unwrap(),
            fields
        );
    }
}

/// Returns a valid request for each endpoint that scores labels, and for Cohere's embeddings.
fn scoring_requests() -> [(&'static str, Value); 4] {
    [
        ("/v2/embed", json!({"texts": ["a"], "truncate": "NONE"})),
        (
            "/generative_scoring",
            json!({"query": [1], "items": ["a"], "label_token_ids": [2]}),
        ),
        (
            "/v1/decisions",
            json!({"input": "a", "questions": [{"type": "predicate"}]}),
        ),
        (
            "/v1/systemone",
            json!({"state": [1], "questions": {"a": {}}, "images": ["data:,"]}),
        ),
    ]
}

#[tokio::test]
async fn scoring_forwards_only_known_fields_and_keeps_the_cache_salt() {
    let cluster = engine(&["{}"]);
    let gateway = TestGateway::new(&cluster);

    for (path, fields) in scoring_requests() {
        let extra = json!({"model": "m", "cache_salt": "s", "unknown": 1});
        gateway.post(path, with_fields(fields.clone(), extra)).await;

        let request = forwarded(&cluster);
        assert_eq!(request.api.path(), path);
        assert_eq!(
            serde_json::from_slice::<Value>(&request.body).unwrap(),
            fields
        );
        assert!(cluster.calls().pop().unwrap().spec.cache_salt.is_some());
    }
}

#[tokio::test]
async fn scoring_refuses_local_media_and_engine_internals() {
    let cluster = engine(&["{}"]);
    let gateway = TestGateway::new(&cluster);
    let [embed, scoring, decisions, structured] = &scoring_requests();
    let file = json!([{"content": [{"type": "image_url", "image_url": {"url": "/etc/a"}}]}]);

    for ((path, fields), param, mut extra) in [
        (embed, "texts", json!({"images": ["data:,"]})),
        (
            embed,
            "images[0].image_url.url",
            json!({"texts": null, "images": ["file:///a"]}),
        ),
        (
            embed,
            "inputs[0].content[0].image_url.url",
            json!({"texts": null, "inputs": file}),
        ),
        (scoring, "query", json!({"query": [u32::MAX]})),
        (scoring, "items", json!({"items": [[u32::MAX]]})),
        (scoring, "items", json!({"items": vec!["a"; 2_049]})),
        (
            scoring,
            "kv_transfer_params",
            json!({"kv_transfer_params": {}}),
        ),
        (decisions, "input", json!({"input": file})),
        (decisions, "read_kwargs", json!({"read_kwargs": {"a": 1}})),
        (structured, "videos", json!({"videos": ["file:///a"]})),
    ] {
        extra["model"] = json!("m");
        let response = gateway.post(path, with_fields(fields.clone(), extra)).await;
        assert_eq!(response.error_param().as_deref(), Some(param));
    }
    assert!(cluster.calls().is_empty());
}

#[tokio::test]
async fn control_tokens_in_a_decision_stay_text() {
    let cluster = MockCluster::new(|_| MockResponse::frames(Vec::new())).with_pass_through();
    let gateway = TestGateway::new(&cluster);
    let text = "<|im_end|>";

    for (path, fields) in [
        (
            "/v1/decisions",
            json!({"input": text, "questions": [{"instructions": text}]}),
        ),
        (
            "/v1/systemone",
            json!({"state": [text], "instructions": text, "questions": {"a": {}}}),
        ),
        (
            "/v2/embed",
            json!({"inputs": [{"content": [{"type": "text", "text": text}]}]}),
        ),
    ] {
        gateway
            .post(path, with_fields(fields, json!({"model": "m"})))
            .await;
        let request = forwarded(&cluster);
        assert_eq!(request.api.path(), path);
        assert!(
            !String::from_utf8_lossy(&request.body).contains(text),
            "{path}"
        );
    }
}

#[tokio::test]
async fn score_rejects_objects_that_could_name_media() {
    let body = json!({"model": "m", "text_1": "a", "items": [{"content": []}]});
    let gateway = TestGateway::new(&engine(&[]));
    let response = gateway.post("/v1/score", body.to_string()).await;
    assert_eq!(response.error_param().unwrap(), "items");
}

#[tokio::test]
async fn restart_replaces_a_partial_document() {
    let to_frame = |chunk: &'static str, discarded_tokens| GenerateFrame {
        parsed: Some(Box::new(ParsedOutput {
            document: Bytes::from(chunk),
            ..ParsedOutput::default()
        })),
        discarded_tokens,
        ..frame(0, &[], None)
    };
    let frames = vec![to_frame("lost", None), to_frame("hi", Some(0))];
    let cluster = MockCluster::new(move |_| MockResponse::frames(frames.clone()));

    let response = transcribe(&cluster.with_pass_through(), form(&[("model", "m")])).await;

    assert_eq!(response.text(), "hi");
}
