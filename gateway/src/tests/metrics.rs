//! Tests for gateway metrics.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, Key, KeyName, Metadata, Recorder, SharedString,
    Unit,
};
use serde_json::json;
use starling_ids::ModelId;
use starling_metrics::Metric;
use starling_protocol::sampling::FinishReason;
use tokio::sync::mpsc;

use super::harness::TestGateway;
use crate::fixtures::cluster::{AcceptBehavior, MockCluster, MockFrames, MockResponse};
use crate::fixtures::{IM_END, byte_token, frame};
use crate::metrics::model_table::{MAX_MODELS, MAX_TENANT_SERIES};
use crate::server::metric_labels::{KEYLESS_TENANT_TIMEOUT, release_departed};
use crate::{ApiKey, GatewayConfig};

/// Stores counters and gauges by name and labels.
#[derive(Default)]
struct TestRecorder(Mutex<BTreeMap<String, Arc<Mutex<f64>>>>);

struct MetricCell(Arc<Mutex<f64>>);

impl CounterFn for MetricCell {
    fn increment(&self, value: u64) {
        *self.0.lock().expect("not poisoned") += value as f64;
    }
    fn absolute(&self, value: u64) {
        *self.0.lock().expect("not poisoned") = value as f64;
    }
}

impl GaugeFn for MetricCell {
    fn increment(&self, value: f64) {
        *self.0.lock().expect("not poisoned") += value;
    }
    fn decrement(&self, value: f64) {
        *self.0.lock().expect("not poisoned") -= value;
    }
    fn set(&self, value: f64) {
        *self.0.lock().expect("not poisoned") = value;
    }
}

impl TestRecorder {
    fn cell(&self, key: &Key) -> Arc<MetricCell> {
        let name = key.labels().fold(key.name().to_owned(), |name, label| {
            format!("{name} {}={}", label.key(), label.value())
        });
        Arc::new(MetricCell(
            self.0
                .lock()
                .expect("not poisoned")
                .entry(name)
                .or_default()
                .clone(),
        ))
    }

    fn value(&self, name: &str) -> f64 {
        let cells = self.0.lock().expect("not poisoned");
        *cells
            .get(name)
            .unwrap_or_else(|| panic!("metric {name} is not registered"))
            .lock()
            .expect("not poisoned")
    }

    /// The labels of the output token counters to which a handle exists.
    fn held_labels(&self) -> Vec<String> {
        let cells = self.0.lock().expect("not poisoned");
        let held = cells.iter().filter(|(_, cell)| Arc::strong_count(cell) > 1);
        held.filter_map(|(name, _)| name.strip_prefix(Metric::GatewayOutputTokens.name()))
            .map(|labels| labels.trim_start().to_owned())
            .collect()
    }

    fn holds(&self, labels: &str) -> bool {
        self.held_labels().iter().any(|held| held == labels)
    }

    fn series_count(&self) -> usize {
        self.0.lock().expect("not poisoned").len()
    }
}

impl Recorder for TestRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.cell(key))
    }
    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.cell(key))
    }
    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

#[tokio::test]
async fn client_input_creates_no_new_series() {
    let recorder = TestRecorder::default();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let gateway = TestGateway::new(&MockCluster::new(|_| {
        MockResponse::text("x", FinishReason::Stop)
    }));
    let before = recorder.series_count();
    for index in 0..200 {
        gateway
            .chat(json!({"model": format!("name-{index}")}))
            .await;
        gateway.get(&format!("/path/{index}")).await;
    }
    assert_eq!(recorder.series_count(), before);
    let name = Metric::GatewayRequests.name();
    assert_eq!(
        recorder.value(&format!("{name} route=chat_completions class=4xx")),
        200.0
    );
    assert_eq!(
        recorder.value(&format!("{name} route=unknown class=4xx")),
        200.0
    );
}

#[tokio::test]
async fn gauges_track_streams_and_disconnects_are_counted() {
    let recorder = TestRecorder::default();
    let _guard = metrics::set_default_local_recorder(&recorder);

    let senders = Arc::new(Mutex::new(Vec::new()));
    let shared_senders = senders.clone();
    let cluster = MockCluster::new(move |_| {
        let (sender, receiver) = mpsc::unbounded_channel();
        shared_senders.lock().expect("not poisoned").push(sender);
        MockResponse {
            accept: AcceptBehavior::Immediately,
            frames: MockFrames::Channel(receiver),
        }
    });
    let gateway = TestGateway::new(&cluster);

    let in_flight = Metric::GatewayRequestsInFlight.name();
    let permits = Metric::GatewayPermitsInUse.name();
    let gauges = || (recorder.value(in_flight), recorder.value(permits));

    let script = async {
        cluster.wait_for_running(1).await;
        let sender = senders.lock().expect("not poisoned").remove(0);
        for _ in 0..5 {
            sender
                .send(frame(0, &[byte_token(b'a')], None))
                .expect("the stream is open");
            tokio::task::yield_now().await;
            assert_eq!(gauges(), (1.0, 1.0));
        }
        sender
            .send(frame(0, &[IM_END], Some(FinishReason::Stop)))
            .expect("the stream is open");
    };

    let (response, ()) = tokio::join!(gateway.chat(json!({"stream": true})), script);
    assert_eq!(response.streamed_choices(1)[0].0, "aaaaa");
    assert_eq!(gauges(), (0.0, 0.0));

    // Drop the handler mid-request.
    let disconnect = async {
        tokio::select! {
            _ = gateway.chat(json!({})) => unreachable!("no frames are sent"),
            () = cluster.wait_for_running(1) => {}
        }
    };
    disconnect.await;
    cluster.wait_for_running(0).await;
    assert_eq!(gauges(), (0.0, 0.0));
    assert_eq!(recorder.value(Metric::GatewayCancelled.name()), 1.0);

    let name = Metric::GatewayRequests.name();
    assert_eq!(
        recorder.value(&format!("{name} route=chat_completions class=cancelled")),
        1.0
    );
    assert_eq!(
        recorder.value(&format!("{name} route=chat_completions class=2xx")),
        1.0
    );
}

fn idle_cluster() -> Arc<MockCluster> {
    MockCluster::new(|_| MockResponse::text("x", FinishReason::Stop))
}

fn attribute_request(gateway: &TestGateway, model: &str, tenant: &str) {
    let metrics = &gateway.app.admission.metrics;
    metrics.for_model(&ModelId::new(model).unwrap(), &tenant.into());
}

fn key_of(tenant: &str) -> ApiKey {
    let mut key = ApiKey::from(format!("dummy-key-{tenant}").as_str());
    key.caller.tenant = tenant.to_owned();
    key
}

#[tokio::test]
async fn departed_models_free_their_labels_but_idle_and_cold_ones_keep_them() {
    let recorder = TestRecorder::default();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let cluster = idle_cluster();
    *cluster.cold_models.lock().unwrap() = vec![ModelId::new("cold").unwrap()];
    let gateway = TestGateway::new(&cluster);

    attribute_request(&gateway, "m", "");
    attribute_request(&gateway, "cold", "");
    for index in 2..MAX_MODELS {
        attribute_request(&gateway, &format!("old-{index}"), "");
    }
    attribute_request(&gateway, "new", "");
    assert!(!recorder.holds("model=new tenant="));

    release_departed(&gateway.app, Instant::now() + 2 * KEYLESS_TENANT_TIMEOUT);
    attribute_request(&gateway, "new", "");
    let expected = ["_other", "cold", "m", "new"].map(|model| format!("model={model} tenant="));
    assert_eq!(recorder.held_labels(), expected);
}

#[tokio::test]
async fn tenants_without_a_key_free_their_labels() {
    let recorder = TestRecorder::default();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let tenants = Vec::from_iter((0..MAX_TENANT_SERIES).map(|index| format!("t{index}")));
    let config = GatewayConfig {
        api_keys: Vec::from_iter(tenants.iter().map(|tenant| key_of(tenant))).into(),
        ..GatewayConfig::default()
    };
    let gateway = TestGateway::with_config(&idle_cluster(), config);

    for tenant in &tenants {
        attribute_request(&gateway, "m", tenant);
    }
    release_departed(&gateway.app, Instant::now() + 2 * KEYLESS_TENANT_TIMEOUT);
    attribute_request(&gateway, "m", "new");
    assert!(!recorder.holds("model=m tenant=new"));

    let keys = &gateway.app.config.api_keys;
    keys.replace(vec![key_of("t0"), key_of("new")]);
    release_departed(&gateway.app, Instant::now());
    attribute_request(&gateway, "m", "new");
    let expected = ["_other", "new", "t0"].map(|tenant| format!("model=m tenant={tenant}"));
    assert_eq!(recorder.held_labels(), expected);
}

#[tokio::test]
async fn without_api_keys_a_silent_tenant_frees_its_label() {
    let recorder = TestRecorder::default();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let gateway = TestGateway::new(&idle_cluster());

    let before = Instant::now();
    attribute_request(&gateway, "m", "a");
    release_departed(&gateway.app, before + KEYLESS_TENANT_TIMEOUT / 2);
    assert!(recorder.holds("model=m tenant=a"));

    release_departed(&gateway.app, Instant::now() + KEYLESS_TENANT_TIMEOUT);
    assert!(!recorder.holds("model=m tenant=a"));
}
