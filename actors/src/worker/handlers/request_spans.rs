//! The spans of one request on a worker: `generate`, and under it `prefill` and `decode`.

use starling_cluster::transport::stream::{Context, RpcError};
use starling_ids::WorkerId;
use starling_protocol::generate::GenerateFrame;
use starling_telemetry::{child_span, request_span};
use tracing::Span;

/// Ends the spans when dropped.
#[derive(Debug)]
pub(crate) struct RequestSpans {
    /// `prefill` until the first token, then `decode`.
    phase: Span,
    request: Span,
    awaits_first_token: bool,
}

impl RequestSpans {
    /// Starts the `generate` span and sets it as the trace parent in `context`.
    pub(crate) fn start(worker: &WorkerId, context: &mut Context) -> Self {
        let request = request_span!(
            context.trace_parent.as_deref(),
            "generate",
            otel.kind = "server",
            starling.worker = %worker,
            starling.attempt = i64::from(context.attempt.0),
        );
        starling_telemetry::inject_trace_parent(&request, &mut context.trace_parent);
        Self {
            phase: Span::none(),
            awaits_first_token: !request.is_disabled(),
            request,
        }
    }

    /// Starts the span of a local prefill, which includes the wait in the engine's queue.
    pub(crate) fn start_prefill(&mut self) {
        self.phase = child_span!(&self.request, "prefill");
    }

    /// Starts the `decode` span at the first token.
    pub(crate) fn record_frame(&mut self, frame: &GenerateFrame) {
        if self.awaits_first_token && frame.has_output() {
            self.awaits_first_token = false;
            self.phase = child_span!(&self.request, "decode");
        }
    }

    pub(crate) fn record_error(&self, error: &RpcError) {
        starling_telemetry::record_error(&self.request, error.kind.label());
    }
}
