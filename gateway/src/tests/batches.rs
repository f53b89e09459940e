//! Requests with several prompts or choices on a cluster without spare capacity.

use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;
use starling_protocol::generate::{GenerateError, GenerateFrame};
use starling_protocol::sampling::FinishReason;

use super::harness::TestGateway;
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockFrames, MockResponse};
use crate::fixtures::{byte_token, frame};

fn overloaded() -> MockResponse {
    MockResponse {
        accept: AcceptBehavior::Reject(GenerateError::Overloaded {
            reason: "all workers are busy".to_owned(),
            retry_after_ms: 1,
        }),
        frames: MockFrames::List(Vec::new()),
    }
}

#[tokio::test]
async fn admitted_batch_survives_queue_rejections_and_keeps_its_seeds() {
    let queued = AtomicUsize::new(0);
    let cluster = MockCluster::new(move |call| {
        if call.part.best_effort || queued.fetch_add(1, Ordering::Relaxed) % 2 == 1 {
            return overloaded();
        }
        assert_eq!(call.spec.choices, 1);
        assert_eq!(call.part.prompt_charged, call.spec.sampling.seed != 7);
        MockResponse::text(
            &format!("{}/{}", call.part.index, call.spec.sampling.seed),
            FinishReason::Stop,
        )
    });
    let response = TestGateway::new(&cluster)
        .completions(json!({"prompt": ["a", "b"], "n": 2, "seed": 7, "stream": true}))
        .await;
    let texts: Vec<String> = response
        .streamed_choices(4)
        .into_iter()
        .map(|(text, _)| text)
        .collect();
    assert_eq!(texts, ["0/7", "1/8", "2/7", "3/8"]);
    cluster.wait_for_running(0).await;
}

#[tokio::test]
async fn rejected_first_sequence_rejects_the_batch() {
    let cluster = MockCluster::new(|_| overloaded());
    let response = TestGateway::new(&cluster)
        .completions(json!({"prompt": ["a", "b"], "n": 2, "stream": true}))
        .await;
    assert_eq!(response.status, 503);
}

#[tokio::test]
async fn admitted_batch_waits_for_a_restarting_worker() {
    let queued = AtomicUsize::new(0);
    let cluster = MockCluster::new(move |call| {
        if call.part.best_effort || (1..4).contains(&queued.fetch_add(1, Ordering::Relaxed)) {
            return MockResponse {
                accept: AcceptBehavior::Reject(GenerateError::Unavailable(String::new())),
                ..overloaded()
            };
        }
        MockResponse::text("x", FinishReason::Stop)
    });
    assert_eq!(
        TestGateway::new(&cluster)
            .completions(json!({"prompt": ["a", "b"]}))
            .await
            .status,
        200
    );
}

#[tokio::test]
async fn four_choices_run_in_parallel_without_spare_capacity() {
    let cluster = MockCluster::new(|call| {
        if call.part.best_effort {
            overloaded()
        } else {
            MockResponse::hang(Vec::new())
        }
    });
    let gateway = TestGateway::new(&cluster);
    tokio::select! {
        _ = gateway.completions(json!({"prompt": "a", "n": 4})) => panic!("the request ended"),
        () = cluster.wait_for_running(4) => {}
    }
}

#[tokio::test]
async fn choices_fan_out_only_after_the_first_has_a_worker() {
    for (is_held, expected) in [
        (true, vec![(1, false)]),
        (false, vec![(1, false), (3, true)]),
    ] {
        let cluster = MockCluster::new(move |_| MockResponse {
            accept: if is_held {
                AcceptBehavior::Never
            } else {
                AcceptBehavior::Immediately
            },
            frames: MockFrames::Hang(Vec::new()),
        });
        let gateway = TestGateway::new(&cluster);
        tokio::select! {
            _ = gateway.chat(json!({"n": 4, "prompt_cache_key": "s"})) => panic!("the request ended"),
            () = cluster.wait_for_running(expected.len()) => {}
        }

        let calls = cluster.calls();
        let parts = calls
            .iter()
            .map(|call| (call.spec.choices, call.part.best_effort));
        assert_eq!(parts.collect::<Vec<_>>(), expected);
        assert!(
            calls
                .iter()
                .all(|call| call.session.as_deref() == Some("s"))
        );
    }
}

#[tokio::test]
async fn restart_replaces_the_output_of_only_its_choice() {
    let cluster = MockCluster::new(|call| {
        assert!(call.part.is_buffered);
        if call.part.index == 0 {
            return MockResponse::text("kept", FinishReason::Length);
        }

        // The two outputs would form the stop string if they were spliced.
        let restarted = GenerateFrame {
            discarded_tokens: Some(2),
            ..frame(0, &b"YbXY".map(byte_token), None)
        };
        MockResponse::frames(vec![frame(0, &b"aX".map(byte_token), None), restarted])
    });

    let gateway = TestGateway::new(&cluster);
    let body = gateway.chat(json!({"n": 2, "stop": "XY"})).await.json();

    assert_eq!(body["choices"][0]["message"]["content"], "kept");
    assert_eq!(body["choices"][1]["message"]["content"], "Yb");
    assert_eq!(body["usage"]["completion_tokens"], 8);
}
