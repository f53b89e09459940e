//! Tests for background responses: following, canceling, and continuing on another gateway.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use itertools::Itertools;
use serde_json::{Value, json};
use starling_protocol::generate::GenerateError;
use starling_protocol::sampling::FinishReason;

use super::harness::{TestGateway, with_fields};
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockResponse};
use crate::fixtures::{byte_token, frame};
use crate::responses::background::takeover;
use crate::responses::store::{LogHandle, ResponseId, Section, Selection};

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

async fn create(gateway: &TestGateway, fields: Value) -> Value {
    let tools = json!([{"type": "function", "name": "f"}]);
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
    let mut reader = log.reader(Selection::Only(Section::Frames));
    while reader.next_page(true).await.unwrap().is_empty() {}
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
