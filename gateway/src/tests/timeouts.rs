//! The total timeout and the stream idle timeout.

use serde_json::json;
use starling_protocol::generate::NO_DEADLINE;
use starling_protocol::sampling::FinishReason;

use super::client::Local;
use crate::GatewayConfig;
use crate::fixtures::byte;
use crate::fixtures::cluster::Cluster;
use crate::fixtures::cluster::Plan;
use crate::fixtures::frame;

#[tokio::test]
async fn requests_have_no_total_timeout_by_default() {
    let cluster = Cluster::new(|_| Plan::text("x", FinishReason::Stop));
    assert_eq!(Local::new(&cluster).chat(json!({})).await.status, 200);
    assert_eq!(cluster.calls()[0].deadline, NO_DEADLINE);
}

#[tokio::test]
async fn silent_generation_hits_the_idle_timeout() {
    let cluster = Cluster::new(|_| Plan::hang(vec![frame(0, &[byte(b'a')], None)]));
    let local = Local::with(&cluster, GatewayConfig { stream_idle_ms_max: 1_000, ..GatewayConfig::default() });
    assert_eq!(local.chat(json!({})).await.status, 504);
    let events = local.chat(json!({"stream": true})).await.events();
    assert_eq!(events.last().expect("an event")["error"]["code"], "stream_idle_timeout");
    cluster.running(0).await;
}
