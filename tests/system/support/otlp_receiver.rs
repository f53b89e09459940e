//! An OTLP/HTTP receiver that keeps the spans exported to it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Bytes;
use axum::routing::post;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value};
use prost::Message;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// A span with hex IDs.
#[derive(Debug)]
pub(crate) struct ReceivedSpan {
    pub(crate) name: String,
    pub(crate) trace_id: String,
    pub(crate) id: String,
    pub(crate) parent_id: String,
    /// The attributes of the span and of its resource.
    pub(crate) attributes: BTreeMap<String, Value>,
}

pub(crate) struct OtlpReceiver {
    pub(crate) url: String,
    bodies: Arc<Mutex<Vec<Bytes>>>,
    _server: JoinSet<std::io::Result<()>>,
}

impl OtlpReceiver {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let bodies = Arc::<Mutex<Vec<Bytes>>>::default();
        let received = bodies.clone();
        let export = move |body: Bytes| async move { received.lock().unwrap().push(body) };
        let app = Router::new().route("/v1/traces", post(export));
        let mut server = JoinSet::new();
        server.spawn(async move { axum::serve(listener, app).await });
        Self {
            url,
            bodies,
            _server: server,
        }
    }

    /// Returns whether `text` occurs anywhere in the exported data.
    pub(crate) fn contains(&self, text: &str) -> bool {
        let bytes = self.bodies.lock().unwrap().concat();
        String::from_utf8_lossy(&bytes).contains(text)
    }

    pub(crate) fn spans(&self) -> Vec<ReceivedSpan> {
        let bodies = self.bodies.lock().unwrap().clone();
        let requests = bodies
            .into_iter()
            .map(|body| ExportTraceServiceRequest::decode(body).unwrap());
        let mut spans = Vec::new();
        for batch in requests.flat_map(|request| request.resource_spans) {
            let resource = batch.resource.unwrap().attributes;
            for span in batch.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                let attributes = resource.iter().chain(&span.attributes);
                spans.push(ReceivedSpan {
                    trace_id: to_hex(&span.trace_id),
                    id: to_hex(&span.span_id),
                    parent_id: to_hex(&span.parent_span_id),
                    attributes: attributes.map(to_json).collect(),
                    name: span.name,
                });
            }
        }
        spans
    }
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn to_json(attribute: &KeyValue) -> (String, Value) {
    let value = match attribute.value.clone().and_then(|value| value.value) {
        Some(any_value::Value::StringValue(text)) => text.into(),
        Some(any_value::Value::IntValue(number)) => number.into(),
        Some(any_value::Value::DoubleValue(number)) => number.into(),
        other => panic!("unexpected value of {}: {other:?}", attribute.key),
    };
    (attribute.key.clone(), value)
}
