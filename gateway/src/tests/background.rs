//! Tests for background responses: following, canceling, and continuing on another gateway.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use futures::StreamExt;
use itertools::Itertools;
use serde_json::{Value, json};
use starling_ids::ModelId;
use starling_protocol::generate::{GenerateError, GenerateFrame};
use starling_protocol::sampling::FinishReason;
use tokio::sync::mpsc;
use tower::ServiceExt;

use super::harness::{TestGateway, with_fields};
use crate::api::responses::background::takeover;
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockFrames, MockResponse};
use crate::fixtures::{byte_token, frame};
use starling_response_store::single_copy::values;
use starling_response_store::{LogHandle, ResponseId, Section, Selection};

const OUTPUT: &str =
    r#"<think>hm</think>größer<tool_call>{"name": "f", "arguments": {"a": 1}}</tool_call>"#;

/// Generates the first `cut` bytes of [`OUTPUT`] and hangs. A resumed request gets the rest.
fn cluster_that_stalls(cut: usize) -> Arc<MockCluster> {
    MockCluster::new(move |call| {
        let done = call
            .spec
            .partial_outputs
            .first()
            .map_or(0, |output| output.tokens.len());
        let to_frame = |byte: &u8| frame(0, &[byte_token(*byte)], None);
        let mut frames = OUTPUT.as_bytes().iter().map(to_frame).collect_vec();
        if done == 0 && cut < OUTPUT.len() {
            frames.truncate(cut);
            return MockResponse::hang(frames);
        }
        frames.push(frame(
            0,
            &[crate::fixtures::IM_END],
            Some(FinishReason::Stop),
        ));
        MockResponse::frames(frames.split_off(done))
    })
}

/// Serves one request with the frames that the test sends.
pub(super) fn paced_cluster() -> (Arc<MockCluster>, mpsc::UnboundedSender<GenerateFrame>) {
    let (sender, frames) = mpsc::unbounded_channel();
    let frames = parking_lot::Mutex::new(Some(frames));
    let cluster = MockCluster::new(move |_| MockResponse {
        accept: AcceptBehavior::Immediately,
        frames: MockFrames::Channel(frames.lock().take().unwrap()),
    });
    (cluster, sender)
}

/// Sends one token in each of the job's batches. The clock must be paused.
pub(super) async fn send_paced(sender: &mpsc::UnboundedSender<GenerateFrame>, text: &str) {
    for byte in text.bytes() {
        let mut frame = frame(0, &[byte_token(byte)], None);
        frame.tokens[0].logprob = None;
        sender.send(frame).unwrap();
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
}

async fn open_stream(gateway: &TestGateway, response: &Value) -> BodyDataStream {
    let request = hyper::Request::get(path(response) + "?stream=true").body(Body::empty());
    let stream = gateway.router.clone().oneshot(request.unwrap()).await;
    stream.unwrap().into_body().into_data_stream()
}

async fn next_text(stream: &mut BodyDataStream) -> Option<String> {
    Some(String::from_utf8(stream.next().await?.unwrap().into()).unwrap())
}

async fn create(gateway: &TestGateway, fields: Value) -> Value {
    // A function that is strict by default delays the events, and so the saving of frames, until the
    // first delta.
    let tools = json!([{"type": "function", "name": "f", "strict": false}]);
    let body = json!({"model": "m", "input": "hi", "background": true, "tools": tools});
    gateway
        .post("/v1/responses", with_fields(body, fields))
        .await
        .json()
}

fn path(response: &Value) -> String {
    format!("/v1/responses/{}", response["id"].as_str().unwrap())
}

async fn follow(gateway: &TestGateway, response: &Value, query: &str) -> Vec<Value> {
    let url = format!("{}?stream=true{query}", path(response));
    gateway.get(&url).await.named_events()
}

/// Waits until the job has written its first frames.
async fn wait_for_output(cluster: &MockCluster, response: &Value) {
    let log = LogHandle {
        logs: cluster.store.clone(),
        id: ResponseId::parse(response["id"].as_str().unwrap()).unwrap(),
        tenant: String::new(),
    };
    let mut reader = log.reader(Selection::Only(Section::Progress));
    while reader.next_page(true).await.unwrap().is_empty() {
        if reader.is_ended() {
            let documents = values(&log, Selection::Only(Section::Document)).await;
            panic!("the response has ended: {documents:?}");
        }
    }
}

/// Loses `gateway`, and returns all events as a second gateway streams them.
async fn take_over(
    cluster: &Arc<MockCluster>,
    gateway: TestGateway,
    response: &Value,
) -> Vec<Value> {
    wait_for_output(cluster, response).await;
    drop(gateway.storage.abort_jobs_on_drop());
    cluster.store.incarnation.fetch_add(1, Ordering::SeqCst);

    let successor = TestGateway::new(cluster);
    tokio::select! {
        () = takeover::maintain(&successor.app, &successor.storage) => unreachable!(),
        events = follow(&successor, response, "") => events,
    }
}

/// Removes the IDs and times, which differ between responses.
fn comparable(events: &[Value]) -> Vec<String> {
    let summary = |event: &Value| {
        ["sequence_number", "type", "delta", "text", "arguments"]
            .map(|field| &event[field])
            .iter()
            .join(" ")
    };
    events.iter().map(summary).collect()
}

#[tokio::test]
async fn response_is_queued_and_then_streams_from_any_sequence_number() {
    let gateway = TestGateway::new(&cluster_that_stalls(usize::MAX));
    let response = create(&gateway, json!({})).await;
    assert_eq!(
        (&response["status"], &response["background"]),
        (&json!("queued"), &json!(true))
    );

    let events = follow(&gateway, &response, "").await;
    let names = events.iter().map(|event| &event["type"]).collect_vec();
    assert_eq!(
        names[..3],
        [
            "response.created",
            "response.queued",
            "response.in_progress"
        ]
    );
    for (number, event) in events.iter().enumerate() {
        assert_eq!(event["sequence_number"], number);
        let rest = follow(&gateway, &response, &format!("&starting_after={number}")).await;
        assert_eq!(rest, events[number + 1..]);
    }

    let completed = &events.last().unwrap()["response"];
    assert_eq!(completed["status"], "completed");
    assert_eq!(gateway.get(&path(&response)).await.json(), *completed);
    assert_eq!(
        gateway
            .post(&(path(&response) + "/cancel"), "")
            .await
            .json(),
        *completed
    );
}

#[tokio::test(start_paused = true)]
async fn followers_get_the_same_bytes_however_far_behind_they_are_at_the_end() {
    for cancels in [false, true] {
        let (cluster, sender) = paced_cluster();
        let gateway = TestGateway::new(&cluster);
        let response = create(&gateway, json!({})).await;
        let mut followers = Vec::new();
        for part in OUTPUT.split_inclusive('>') {
            send_paced(&sender, part).await;
            let mut stream = open_stream(&gateway, &response).await;
            followers.push((next_text(&mut stream).await.unwrap(), stream));
        }

        if cancels {
            gateway.post(&(path(&response) + "/cancel"), "").await;
        } else {
            let last = frame(0, &[crate::fixtures::IM_END], Some(FinishReason::Stop));
            sender.send(last).unwrap();
        }
        follow(&gateway, &response, "").await;

        let whole = gateway.get(&(path(&response) + "?stream=true")).await;
        assert!(
            whole
                .text()
                .contains("response.function_call_arguments.delta")
        );
        for (mut received, mut stream) in followers {
            while let Some(text) = next_text(&mut stream).await {
                received += &text;
            }
            assert_eq!(received, whole.text());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_follower_gets_a_keepalive_with_the_number_of_its_last_event() {
    let (cluster, sender) = paced_cluster();
    let gateway = TestGateway::new(&cluster);
    let response = create(&gateway, json!({})).await;
    send_paced(&sender, "a").await;
    let mut stream = open_stream(&gateway, &response).await;
    let last = next_text(&mut stream)
        .await
        .unwrap()
        .matches("\n\n")
        .count()
        - 1;

    let expected = json!({"type": "keepalive", "sequence_number": last});
    assert_eq!(
        next_text(&mut stream).await.unwrap(),
        format!("event: keepalive\ndata: {expected}\n\n")
    );
}

#[tokio::test]
async fn another_gateway_continues_from_any_token_with_the_same_events() {
    let gateway = TestGateway::new(&cluster_that_stalls(usize::MAX));
    let expected = follow(&gateway, &create(&gateway, json!({})).await, "").await;

    let run = async |cut| {
        let cluster = cluster_that_stalls(cut);
        let gateway = TestGateway::new(&cluster);
        let response = create(&gateway, json!({"instructions": "Be brief."})).await;
        let events = take_over(&cluster, gateway, &response).await;
        assert_eq!(comparable(&events), comparable(&expected), "cut at {cut}");

        let (first, second) = cluster.calls().into_iter().collect_tuple().unwrap();
        assert_eq!(second.spec.partial_outputs[0].tokens.len(), cut);
        assert_eq!(
            (first.spec.prompt, first.spec.sampling),
            (second.spec.prompt, second.spec.sampling)
        );
    };
    futures::future::join_all((1..OUTPUT.len()).map(run)).await;
}

#[tokio::test]
async fn takeover_waits_for_a_model_whose_workers_are_not_back_yet() {
    let num_calls = std::sync::atomic::AtomicUsize::new(0);
    let cluster = MockCluster::new(move |_| match num_calls.fetch_add(1, Ordering::SeqCst) {
        0 => MockResponse::hang(vec![frame(0, &[byte_token(b'a')], None)]),
        1 => MockResponse {
            accept: AcceptBehavior::Reject(GenerateError::UnknownModel(ModelId::new("m").unwrap())),
            ..MockResponse::hang(Vec::new())
        },
        _ => MockResponse::text("b", FinishReason::Stop),
    });
    let gateway = TestGateway::new(&cluster);
    let response = create(&gateway, json!({})).await;

    let return_of_workers = async {
        while cluster.calls().len() < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        cluster.change_catalog();
    };
    let (events, ()) = tokio::join!(take_over(&cluster, gateway, &response), return_of_workers);

    assert_eq!(events.last().unwrap()["response"]["status"], "completed");
    assert_eq!(cluster.calls().len(), 3);
}

#[tokio::test]
async fn takeover_waits_while_no_worker_is_available() {
    let num_calls = std::sync::atomic::AtomicUsize::new(0);
    let cluster = MockCluster::new(move |_| match num_calls.fetch_add(1, Ordering::SeqCst) {
        0 => MockResponse::hang(vec![frame(0, &[byte_token(b'a')], None)]),
        1 => MockResponse {
            accept: AcceptBehavior::Reject(GenerateError::Unavailable("no worker".into())),
            ..MockResponse::hang(Vec::new())
        },
        _ => MockResponse::text("b", FinishReason::Stop),
    });
    let gateway = TestGateway::new(&cluster);
    let response = create(&gateway, json!({})).await;

    let events = take_over(&cluster, gateway, &response).await;

    assert_eq!(events.last().unwrap()["response"]["status"], "completed");
}

#[tokio::test]
async fn response_that_no_worker_continues_fails_after_its_earlier_events() {
    let cluster = MockCluster::new(|call| match call.spec.partial_outputs[..] {
        [] => MockResponse::hang(vec![frame(0, &[byte_token(b'a')], None)]),
        _ => MockResponse {
            accept: AcceptBehavior::Reject(GenerateError::Internal("no".into())),
            ..MockResponse::hang(Vec::new())
        },
    });
    let gateway = TestGateway::new(&cluster);
    let response = create(&gateway, json!({})).await;

    let events = take_over(&cluster, gateway, &response).await;
    let [delta, error, failed] = events.last_chunk().unwrap();
    assert_eq!(
        [
            &delta["delta"],
            &error["type"],
            &failed["response"]["status"]
        ],
        ["a", "error", "failed"]
    );
    assert_eq!(failed["sequence_number"], events.len() - 1);
}

#[tokio::test(start_paused = true)]
async fn cancel_and_delete_stop_the_generation() {
    let cluster = cluster_that_stalls(20);
    let gateway = TestGateway::new(&cluster);
    let response = create(&gateway, json!({})).await;
    wait_for_output(&cluster, &response).await;
    assert_eq!(
        gateway.get(&path(&response)).await.json()["status"],
        "in_progress"
    );
    let chained = create(&gateway, json!({"previous_response_id": response["id"]})).await;
    assert_eq!(chained["error"]["param"], "previous_response_id");

    let cancel = path(&response) + "/cancel";
    let (events, cancelled) =
        tokio::join!(follow(&gateway, &response, ""), gateway.post(&cancel, ""));
    assert_eq!(cancelled.json()["status"], "cancelled");
    assert_eq!(events.last().unwrap()["response"], cancelled.json());
    assert_eq!(gateway.post(&cancel, "").await.json(), cancelled.json());
    cluster.wait_for_running(0).await;

    let response = create(&gateway, json!({})).await;
    let delete = hyper::Request::delete(path(&response)).body(Default::default());
    assert_eq!(gateway.send(delete.unwrap()).await.status, 200);
    cluster.wait_for_running(0).await;
}

#[tokio::test(start_paused = true)]
async fn misuse_is_an_http_error() {
    let gateway = TestGateway::new(&cluster_that_stalls(usize::MAX));
    assert_eq!(
        create(&gateway, json!({"model": "x"})).await["error"]["code"],
        "model_not_found"
    );

    let foreground = path(&create(&gateway, json!({"background": false})).await);
    let background = path(&create(&gateway, json!({})).await);
    for (response, param) in [
        (
            gateway.get(&format!("{foreground}?stream=true")).await,
            "stream",
        ),
        (
            gateway.post(&format!("{foreground}/cancel"), "").await,
            "response_id",
        ),
        (
            gateway
                .get(&format!("{background}?stream=true&starting_after=x"))
                .await,
            "starting_after",
        ),
    ] {
        assert_eq!(
            (response.status.as_u16(), response.error_param().unwrap()),
            (400, param.to_owned())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn another_gateway_continues_after_batches_of_one_token() {
    let gateway = TestGateway::new(&cluster_that_stalls(usize::MAX));
    let expected = follow(&gateway, &create(&gateway, json!({})).await, "").await;

    let (before, after) = OUTPUT.split_at(OUTPUT.find("arguments").unwrap());
    let (sender, frames) = mpsc::unbounded_channel();
    let frames = parking_lot::Mutex::new(Some(frames));
    let cluster = MockCluster::new(move |_| match frames.lock().take() {
        Some(frames) => MockResponse {
            accept: AcceptBehavior::Immediately,
            frames: MockFrames::Channel(frames),
        },
        None => MockResponse::text(after, FinishReason::Stop),
    });
    let gateway = TestGateway::new(&cluster);
    let response = create(&gateway, json!({})).await;
    send_paced(&sender, before).await;
    // Frames that make no event are saved with the next keep-alive.
    tokio::time::sleep(2 * gateway.app.config.limits.sse_keep_alive).await;

    let events = take_over(&cluster, gateway, &response).await;

    assert_eq!(comparable(&events), comparable(&expected));
    let tokens = before.bytes().map(byte_token).collect_vec();
    assert_eq!(cluster.calls()[1].spec.partial_outputs[0].tokens, tokens);
}
