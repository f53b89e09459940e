//! Answers of a given form across workers: refused once for all, or the same wherever they go.

use futures::StreamExt;
use starling_protocol::structured_output::Guide;

use super::*;
use crate::client::GenerateStream;
use starling_protocol::generate::GenerateError;

const SCHEMA: &str = r#"{"type": "object", "properties": {"one": {"type": "string", "minLength": 40},
    "two": {"type": "array", "items": {"type": "string", "minLength": 9}, "minItems": 4}}, "required": ["one", "two"]}"#;

fn request(kind: TokenId, salt: &str, schema: &str) -> GenerateSpec {
    let spec = long(kind, 300, salt);
    let stop = StopParams { tokens_max: 400, ignore_eos: false, ..spec.stop };
    GenerateSpec { stop, choices: 2, guide: Some(Guide::Schema(schema.to_owned())), ..spec }
}

/// One text for each answer.
fn answers(frames: &[GenerateFrame]) -> [Vec<TokenId>; 2] {
    let of = |choice| frames.iter().filter(move |frame| frame.choice == choice).flat_map(|frame| &frame.tokens);
    [0, 1].map(|choice| of(choice).map(|token| token.id).collect())
}

/// Reads on until each answer has said so much.
async fn listen(stream: &mut GenerateStream, tokens: usize) -> Vec<GenerateFrame> {
    let mut frames = Vec::new();
    while answers(&frames).iter().any(|answer| answer.len() < tokens) {
        frames.push(within("a frame", stream.next()).await.expect("goes on").expect("well"));
    }
    frames
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn err_03_a_schema_that_cannot_be_followed_is_the_clients_fault_and_no_workers() {
    let rig = Rig::with_model("guide-wrong", simulated(), 1).await;
    for kind in 0..20 {
        let refused = rig.generate(request(kind, "wrong", r#"{"type": "book"}"#)).await.expect_err("refused");
        let GenerateError::Invalid { message, param } = refused else { panic!("{refused:?}") };
        assert!(param.as_deref() == Some("guide") && message.contains("book"), "{message}");
    }
    // A worker that had failed so often would be left alone.
    let frames = rig.complete(request(0, "right", SCHEMA)).await.expect("an answer");
    assert_eq!(
        frames.iter().filter(|frame| frame.finish == Some(starling_protocol::sampling::FinishReason::Stop)).count(),
        2
    );
    rig.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn txt_15_an_answer_with_a_schema_repeats_nothing_where_it_goes_on() {
    let router = Rig::with_model("guide-one", simulated(), 2).await;
    let seeds = vec![router.mesh.address().to_string()];
    let other = Rig::join_model("guide-two", simulated(), 2, seeds).await;
    eventually("all heard", || router.node.heard() == 4).await;
    let mut whole = Vec::new();
    for kind in 0..8 {
        whole.push(answers(&router.complete(request(kind, "whole", SCHEMA)).await.expect("an answer")));
    }
    assert!(whole.iter().flatten().all(|answer| (100..400).contains(&answer.len())), "{whole:?}");
    let mut streams = Vec::new();
    for kind in 0..8 {
        let mut stream = router.generate(request(kind, "moved", SCHEMA)).await.expect("accepted");
        let frames = listen(&mut stream, 5 + kind as usize * 9).await;
        streams.push((stream, frames));
    }
    let gone = other.mesh.node().clone();
    assert!(streams.iter().any(|(stream, _)| stream.worker.node == gone), "the test is about a loss");
    // Some are lost, some are asked to leave.
    other.mesh.leave().await;
    router.node.workers()[0].set_duty(Role::Prefill);
    for ((stream, mut frames), whole) in streams.into_iter().zip(whole) {
        frames.extend(all(stream).await.expect("every answer is whole"));
        assert_eq!(answers(&frames), whole);
    }
    router.end().await;
}
