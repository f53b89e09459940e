//! The total timeout and the stream idle timeout.

use std::time::Duration;

use serde_json::json;
use starling_protocol::generate::NO_DEADLINE;
use starling_protocol::sampling::FinishReason;
use tokio::time::Instant;

use super::harness::TestGateway;
use crate::GatewayConfig;
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockResponse};
use crate::fixtures::{byte_token, frame};

#[tokio::test]
async fn requests_have_no_total_timeout_by_default() {
    let cluster = MockCluster::new(|_| MockResponse::text("x", FinishReason::Stop));
    assert_eq!(TestGateway::new(&cluster).chat(json!({})).await.status, 200);
    assert_eq!(cluster.calls()[0].time_left, NO_DEADLINE);
}

#[tokio::test(start_paused = true)]
async fn silent_generation_hits_the_idle_timeout() {
    let cluster =
        MockCluster::new(|_| MockResponse::hang(vec![frame(0, &[byte_token(b'a')], None)]));
    let gateway = TestGateway::with_config(
        &cluster,
        GatewayConfig {
            stream_idle_timeout: Duration::from_secs(1),
            ..GatewayConfig::default()
        },
    );
    assert_eq!(gateway.chat(json!({})).await.status, 504);
    let events = gateway.chat(json!({"stream": true})).await.events();
    assert_eq!(
        events.last().expect("an event")["error"]["code"],
        "stream_idle_timeout"
    );
    cluster.wait_for_running(0).await;
}

#[tokio::test(start_paused = true)]
async fn idle_timeout_spares_a_queued_request_within_its_wait_budget() {
    let cluster = MockCluster::new(|_| MockResponse {
        accept: AcceptBehavior::Never,
        ..MockResponse::hang(Vec::new())
    });
    let budget = Duration::from_secs(3);
    let mut config = GatewayConfig {
        stream_idle_timeout: Duration::from_secs(1),
        ..GatewayConfig::default()
    };
    config.limits.queue_timeout = budget;
    let gateway = TestGateway::with_config(&cluster, config);

    let sent_at = Instant::now();
    let response = gateway.chat(json!({})).await;

    assert_eq!(response.json()["error"]["code"], "stream_idle_timeout");
    assert!(sent_at.elapsed() >= budget);
}
