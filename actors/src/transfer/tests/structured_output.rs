//! Structured output across workers: schema rejection, failover and migration.

use futures::StreamExt;
use starling_protocol::generate::GenerateError;
use starling_protocol::structured_output::StructuredOutput;

use super::*;
use crate::client::GenerateStream;

const SCHEMA: &str = r#"{"type": "object", "properties": {"one": {"type": "string", "minLength": 40},
    "two": {"type": "array", "items": {"type": "string", "minLength": 9}, "minItems": 4}}, "required": ["one", "two"]}"#;

fn request(variant: TokenId, salt: &str, schema: &str) -> GenerateSpec {
    let spec = long_spec(variant, 300, salt);
    let stop = StopParams {
        max_tokens: 400,
        ignore_eos: false,
        ..spec.stop
    };
    GenerateSpec {
        stop,
        choices: 2,
        structured_output: Some(StructuredOutput::Schema(schema.to_owned())),
        ..spec
    }
}

fn tokens_by_choice(frames: &[GenerateFrame]) -> [Vec<TokenId>; 2] {
    let choice_tokens = |choice| {
        frames
            .iter()
            .filter(move |frame| frame.choice == choice)
            .flat_map(|frame| &frame.tokens)
    };
    [0, 1].map(|choice| choice_tokens(choice).map(|token| token.id).collect())
}

/// Reads until each choice has at least `tokens` output tokens.
async fn read_tokens(stream: &mut GenerateStream, tokens: usize) -> Vec<GenerateFrame> {
    let mut frames = Vec::new();
    while tokens_by_choice(&frames)
        .iter()
        .any(|output| output.len() < tokens)
    {
        frames.push(
            with_timeout("a frame", stream.next())
                .await
                .expect("stream continues")
                .expect("no error"),
        );
    }
    frames
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_schema_is_a_client_error() {
    let harness = TestNode::with_model("grammar-wrong", simulated_model(), 1).await;
    for variant in 0..20 {
        let error = harness
            .generate(request(variant, "wrong", r#"{"type": "book"}"#))
            .await
            .expect_err("rejected");
        let GenerateError::Invalid { message, param } = error else {
            panic!("{error:?}")
        };
        assert!(
            param.as_deref() == Some("structured_output") && message.contains("book"),
            "{message}"
        );
    }

    // Counting these as worker failures would have ejected a worker.
    let frames = harness
        .complete(request(0, "right", SCHEMA))
        .await
        .expect("request succeeds");
    assert_eq!(
        frames
            .iter()
            .filter(|frame| frame.finish == Some(starling_protocol::sampling::FinishReason::Stop))
            .count(),
        2
    );

    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn structured_output_survives_failover_and_migration() {
    let router = TestNode::with_model("grammar-one", simulated_model(), 2).await;
    let seeds = vec![router.mesh.address().to_string()];
    let other = TestNode::join_with_model("grammar-two", simulated_model(), 2, seeds).await;
    eventually("all workers report load", || {
        router.node.num_synced_workers() == 4
    })
    .await;

    let expected = futures::future::join_all((0..8).map(async |variant| {
        let frames = router.complete(request(variant, "whole", SCHEMA)).await;
        tokens_by_choice(&frames.expect("request succeeds"))
    }))
    .await;
    assert!(
        expected
            .iter()
            .flatten()
            .all(|output| (100..400).contains(&output.len())),
        "{expected:?}"
    );

    let mut streams = Vec::new();
    for variant in 0..8 {
        let mut stream = router
            .generate(request(variant, "moved", SCHEMA))
            .await
            .expect("accepted");
        let frames = read_tokens(&mut stream, 5 + variant as usize * 9).await;
        streams.push((stream, frames));
    }
    let lost_node = other.mesh.node().clone();
    assert!(
        streams
            .iter()
            .any(|(stream, _)| stream.worker.node == lost_node),
        "at least one request must fail over"
    );

    // Some requests fail over and others migrate.
    other.mesh.leave().await;
    router.node.workers()[0].set_role(WorkerRole::Prefill);
    for ((stream, mut frames), expected) in streams.into_iter().zip(expected) {
        frames.extend(collect_frames(stream).await.expect("request succeeds"));
        assert_eq!(tokens_by_choice(&frames), expected);
    }

    router.shutdown().await;
}
