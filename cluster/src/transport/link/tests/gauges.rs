//! Tests that stream and link gauges return to zero on every exit path.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, Key, KeyName, Metadata, Recorder, SharedString,
    Unit,
};
use starling_ids::{Incarnation, RequestId};
use starling_metrics::Metric;

use super::harness::*;
use crate::error::StreamError;
use crate::limits::STREAM_WINDOW_BYTES;
use crate::transport::link::timeouts::LinkTimeouts;
use crate::transport::stream::{Context, OpenedStream};

/// Thread-local metrics recorder for a single-threaded test runtime.
#[derive(Default)]
struct TestRecorder(Mutex<HashMap<String, Arc<MetricValue>>>);

#[derive(Default)]
struct MetricValue(Mutex<f64>);

impl GaugeFn for MetricValue {
    fn increment(&self, delta: f64) {
        *self.0.lock().unwrap() += delta;
    }
    fn decrement(&self, delta: f64) {
        *self.0.lock().unwrap() -= delta;
    }
    fn set(&self, value: f64) {
        *self.0.lock().unwrap() = value;
    }
}

impl CounterFn for MetricValue {
    fn increment(&self, delta: u64) {
        *self.0.lock().unwrap() += delta as f64;
    }
    fn absolute(&self, value: u64) {
        *self.0.lock().unwrap() = value as f64;
    }
}

impl TestRecorder {
    fn value(&self, name: &str) -> Arc<MetricValue> {
        self.0
            .lock()
            .unwrap()
            .entry(name.to_owned())
            .or_default()
            .clone()
    }

    fn get(&self, metric: Metric) -> f64 {
        *self.value(metric.name()).0.lock().unwrap()
    }
}

impl Recorder for TestRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.value(key.name()))
    }
    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.value(key.name()))
    }
    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

fn stream_gauges_are_zero(recorder: &TestRecorder) -> bool {
    let gauges = [
        Metric::StreamsOpen,
        Metric::SubscriptionsOpen,
        Metric::StreamCreditBytesOutstanding,
    ];
    gauges.into_iter().all(|gauge| recorder.get(gauge) == 0.0)
}

#[tokio::test]
async fn gauges_return_to_zero_on_every_exit_path() {
    let recorder = TestRecorder::default();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let (a, mut b) = node_pair(LinkTimeouts::default()).await;

    // Clean end.
    let (
        OpenedStream {
            tx: client_tx,
            rx: mut client_rx,
            ..
        },
        (tx, mut rx),
    ) = a.stream(&mut b).await;
    assert_eq!(
        (
            recorder.get(Metric::StreamsOpen),
            recorder.get(Metric::LinksOpen)
        ),
        (2.0, 2.0)
    );
    for n in 0..100 {
        tx.send(frame(n)).await.unwrap();
        client_rx.recv().await.unwrap().unwrap();
    }
    assert!(recorder.get(Metric::StreamCreditBytesOutstanding) < STREAM_WINDOW_BYTES as f64);
    client_tx.end();
    tx.end();
    assert_eq!((client_rx.recv().await, rx.recv().await), (None, None));
    drop((client_rx, rx));
    wait_until("gauges are zero after a clean end", || {
        stream_gauges_are_zero(&recorder)
    })
    .await;

    // Cancellation with a full window in flight.
    let (client, (tx, rx)) = a.stream(&mut b).await;
    while tx.try_send(frame(1)).is_ok() {}
    assert_eq!(
        recorder.get(Metric::StreamCreditBytesOutstanding),
        STREAM_WINDOW_BYTES as f64
    );
    drop(client);
    with_timeout(tx.cancelled()).await;
    drop((tx, rx));
    wait_until("gauges are zero after cancellation", || {
        stream_gauges_are_zero(&recorder)
    })
    .await;

    // Link failure.
    let (mut client, (tx, rx)) = a.stream(&mut b).await;
    while tx.try_send(frame(1)).is_ok() {}
    let subscription = Context::subscription(RequestId(2));
    let subscribed = b
        .open(&a, "t/t/yes", subscription, Bytes::new())
        .await
        .unwrap();
    assert_eq!(recorder.get(Metric::SubscriptionsOpen), 2.0);
    assert!(a.root.registry().inject_panic("links/b").await);
    while with_timeout(client.rx.recv())
        .await
        .is_some_and(|item| item.is_ok())
    {}
    assert!(recorder.get(Metric::StreamsBroken) > 0.0);
    let mut a = a;
    drop((client, tx, rx, subscribed, a.accepted.recv().await));
    wait_until("gauges are zero after a link failure", || {
        stream_gauges_are_zero(&recorder)
    })
    .await;

    // Rejected, timed-out and stale opens.
    a.open(&b, "t/t/no", context(), Bytes::new())
        .await
        .unwrap_err();
    let short_deadline_context = Context::new(RequestId(1), Duration::from_millis(20));
    a.open(&b, "t/t/defer", short_deadline_context, Bytes::new())
        .await
        .unwrap_err();
    a.set_peers(&[(&b.name, Incarnation(9), b.address)]);
    let header = crate::transport::wire::OpenHeader {
        endpoint: endpoint("t/t/yes"),
        context: context(),
    };
    let stale = a
        .layer
        .open(&b.name, Incarnation(9), header, Bytes::new())
        .await;
    assert!(matches!(stale, Err(StreamError::Stale { .. })));
    assert_eq!(recorder.get(Metric::StaleIncarnationRejected), 1.0);
    wait_until("gauges are zero after rejections", || {
        stream_gauges_are_zero(&recorder)
    })
    .await;

    a.stop().await;
    b.stop().await;
    wait_until("no links", || {
        recorder.get(Metric::LinksOpen) == 0.0 && stream_gauges_are_zero(&recorder)
    })
    .await;
}
