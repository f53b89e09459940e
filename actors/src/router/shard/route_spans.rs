//! The spans of one routing attempt: `route`, and under it `queue` if the request waits.

use starling_cluster::transport::stream::{Context, RpcError};
use starling_telemetry::{child_span, request_span};
use tracing::Span;
use tracing::field::{Empty, display};

use crate::router::core::decision::RoutingDecision;

/// Ends the spans when dropped.
pub(super) struct RouteSpans {
    queue: Span,
    route: Span,
}

impl RouteSpans {
    /// Returns `None` if tracing is off.
    pub(super) fn start(context: &Context) -> Option<Box<Self>> {
        let route = request_span!(
            context.trace_parent.as_deref(),
            "route",
            otel.kind = "server",
            starling.priority = i64::from(context.priority),
            starling.worker = Empty,
            starling.hit_blocks = Empty,
            starling.kv.source = Empty,
            starling.cache_miss.reason = Empty,
        );
        let queue = Span::none();
        (!route.is_disabled()).then(|| Box::new(Self { queue, route }))
    }

    pub(super) fn start_queueing(&mut self) {
        self.queue = child_span!(&self.route, "queue");
    }

    pub(super) fn record_decision(&self, decision: &RoutingDecision) {
        let source = decision.source.as_ref();
        let first_miss = decision.cache_misses.first();
        let reason = first_miss.map(|miss| <&str>::from(miss.reason));
        self.route
            .record("starling.worker", display(&decision.worker))
            .record("starling.hit_blocks", i64::from(decision.hit_blocks))
            .record(
                "starling.kv.source",
                source.map(|source| display(&source.worker)),
            )
            .record("starling.cache_miss.reason", reason);
    }

    pub(super) fn record_error(&self, error: &RpcError) {
        starling_telemetry::record_error(&self.route, error.kind.label());
    }
}
