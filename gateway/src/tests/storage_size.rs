//! Tests that the space that stored responses take follows their content.

use std::sync::Arc;
use std::time::Instant;

use itertools::Itertools;
use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use serde_json::{Value, json};
use starling_protocol::sampling::FinishReason;

use super::background::{paced_cluster, send_paced};
use super::harness::{TestGateway, TestResponse, with_fields};
use crate::fixtures::cluster::{MockCluster, MockResponse, card};
use crate::fixtures::{IM_END, frame};
use starling_response_store::single_copy::SingleCopy;

fn random_text(len: usize) -> String {
    Alphanumeric.sample_string(&mut StdRng::seed_from_u64(1), len)
}

fn cluster_that_generates(text: String) -> Arc<MockCluster> {
    let respond = move |_: &_| MockResponse::text(&text, FinishReason::Stop);
    MockCluster::with_models(vec![card("m", 1 << 20)], respond)
}

fn with_capacity(mut cluster: Arc<MockCluster>, capacity: usize) -> Arc<MockCluster> {
    Arc::get_mut(&mut cluster).unwrap().store = SingleCopy::new(capacity);
    cluster
}

fn stored_bytes(cluster: &MockCluster) -> usize {
    cluster.store.table.remove_expired(Instant::now())
}

async fn create(gateway: &TestGateway, fields: Value) -> TestResponse {
    let body = with_fields(json!({"model": "m", "input": "hi"}), fields);
    gateway.post("/v1/responses", body).await
}

/// Returns the final response object.
async fn stream(gateway: &TestGateway, background: bool) -> Value {
    let fields = json!({"stream": true, "background": background});
    create(gateway, fields).await.named_events().pop().unwrap()["response"].take()
}

fn path(response: &Value) -> String {
    format!("/v1/responses/{}", response["id"].as_str().unwrap())
}

async fn delete(gateway: &TestGateway, response: &Value) {
    let request = hyper::Request::delete(path(response)).body(Default::default());
    assert_eq!(gateway.send(request.unwrap()).await.status, 200);
}

#[tokio::test]
async fn a_late_turn_takes_no_more_than_an_early_one() {
    for resends in [false, true] {
        let cluster = cluster_that_generates("ok".into());
        let gateway = TestGateway::new(&cluster);
        let mut conversation = Vec::new();
        let mut previous = Value::Null;
        let mut sizes = Vec::new();
        for turn in 10..50 {
            let message = json!({"role": "user", "content": turn.to_string()});
            conversation.push(message.clone());
            let fields = match resends {
                true => json!({"input": conversation}),
                false => json!({"input": [message], "previous_response_id": previous["id"]}),
            };
            previous = create(&gateway, fields).await.json();
            conversation.push(previous["output"][0].clone());
            sizes.push(stored_bytes(&cluster));
        }

        // Positions and token counts gain a few digits.
        let costs = sizes.windows(2).map(|pair| pair[1] - pair[0]);
        let (least, most) = costs.minmax().into_option().unwrap();
        assert!(most - least < 10, "{sizes:?}");
    }
}

#[tokio::test]
async fn a_conversation_outlasts_its_earlier_turns_and_goes_with_the_last() {
    let cluster = cluster_that_generates("ok".into());
    let gateway = TestGateway::new(&cluster);
    let texts = ["a", "b", "c"].map(|letter| letter.repeat(10_000));
    let mut previous = Value::Null;
    for text in &texts {
        let fields = json!({"input": text, "previous_response_id": previous["id"]});
        let response = create(&gateway, fields).await.json();
        if !previous.is_null() {
            delete(&gateway, &previous).await;
        }
        previous = response;
    }

    let listed = path(&previous) + "/input_items?order=asc";
    let items = gateway.get(&listed).await.json()["data"].take();
    let items = items.as_array().unwrap().iter();
    let listed = items.map(|item| item["content"][0]["text"].as_str().unwrap());
    assert!(listed.eq([&*texts[0], "ok", &*texts[1], "ok", &*texts[2]]));

    delete(&gateway, &previous).await;
    assert!(stored_bytes(&cluster) < texts[0].len());
}

#[tokio::test(start_paused = true)]
async fn a_finished_background_response_takes_about_what_a_foreground_one_does() {
    let mut sizes = Vec::new();
    for background in [false, true] {
        let cluster = cluster_that_generates(random_text(5_000));
        let response = stream(&TestGateway::new(&cluster), background).await;
        assert_eq!(response["status"], "completed");
        sizes.push(stored_bytes(&cluster));
    }

    assert!(sizes[1] < sizes[0] + sizes[0] / 8, "{sizes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_running_response_takes_one_short_entry_for_each_batch() {
    let (cluster, sender) = paced_cluster();
    let gateway = TestGateway::new(&cluster);
    let response = create(&gateway, json!({"background": true})).await.json();
    send_paced(&sender, "first").await;
    let before = stored_bytes(&cluster);

    let text = random_text(500);
    send_paced(&sender, &text).await;
    let per_token = (stored_bytes(&cluster) - before) / text.len();
    assert!((1..100).contains(&per_token), "{per_token}");

    gateway.post(&(path(&response) + "/cancel"), "").await;
    assert!(stored_bytes(&cluster) < before + text.len());
}

#[tokio::test(start_paused = true)]
async fn a_background_response_fits_in_a_store_that_one_foreground_response_fills() {
    let text = random_text(2_000);
    let roomy = cluster_that_generates(text.clone());
    stream(&TestGateway::new(&roomy), false).await;

    let (cluster, sender) = paced_cluster();
    let cluster = with_capacity(cluster, stored_bytes(&roomy));
    let gateway = TestGateway::new(&cluster);
    let generate = async {
        cluster.wait_for_running(1).await;
        send_paced(&sender, &text).await;
        sender.send(frame(0, &[IM_END], Some(FinishReason::Stop)))
    };
    let (response, _) = tokio::join!(stream(&gateway, true), generate);

    assert_eq!(response["status"], "completed");
    assert_eq!(gateway.get(&path(&response)).await.json(), response);
}
