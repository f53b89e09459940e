//! Gateway metric handles, registered once to avoid a lookup per token.
//!
//! Label values come from enums, so clients cannot increase cardinality.

use std::array;
use std::sync::Arc;

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use starling_metrics::Metric;
use strum::{IntoStaticStr, VariantArray};

/// The `route` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Route {
    #[strum(serialize = "chat_completions")]
    Chat,
    Completions,
    Embeddings,
    Rerank,
    Models,
    Tokenize,
    Detokenize,
    Invocations,
    Responses,
    StoredResponses,
    Messages,
    CountTokens,
    Ui,
    /// An unmatched path or method.
    Unknown,
}

/// The `class` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
pub(crate) enum StatusClass {
    #[strum(serialize = "2xx")]
    Ok,
    #[strum(serialize = "4xx")]
    ClientError,
    #[strum(serialize = "5xx")]
    ServerError,
    /// The client disconnected.
    #[strum(serialize = "cancelled")]
    Cancelled,
}

impl StatusClass {
    pub(crate) const fn from_status(status: u16) -> Self {
        match status {
            0..400 => Self::Ok,
            400..500 => Self::ClientError,
            500.. => Self::ServerError,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct GatewayMetrics {
    requests: [[Counter; StatusClass::VARIANTS.len()]; Route::VARIANTS.len()],
    pub(crate) in_flight: Gauge,
    pub(crate) permits: Gauge,
    pub(crate) cancelled: Counter,
    pub(crate) prompt_tokens: Counter,
    pub(crate) cached_tokens: Counter,
    pub(crate) ttft_s: Histogram,
    pub(crate) itl_s: Histogram,
}

impl GatewayMetrics {
    /// Registers the metrics with the currently installed recorder.
    pub(crate) fn new() -> Self {
        let counter = |route: usize, class: usize| {
            let route: &str = Route::VARIANTS[route].into();
            let class: &str = StatusClass::VARIANTS[class].into();
            counter!(Metric::GatewayRequests.name(), "route" => route, "class" => class)
        };
        Self {
            requests: array::from_fn(|route| array::from_fn(|class| counter(route, class))),
            in_flight: gauge!(Metric::GatewayRequestsInFlight.name()),
            permits: gauge!(Metric::GatewayPermitsInUse.name()),
            cancelled: counter!(Metric::GatewayCancelled.name()),
            prompt_tokens: counter!(Metric::GatewayPromptTokens.name()),
            cached_tokens: counter!(Metric::GatewayCachedTokens.name()),
            ttft_s: histogram!(Metric::GatewayTtftSeconds.name()),
            itl_s: histogram!(Metric::GatewayItlSeconds.name()),
        }
    }

    pub(crate) fn record_request(&self, route: Route, outcome: StatusClass) {
        self.requests[route as usize][outcome as usize].increment(1);
    }
}

/// Renders the body of `/metrics`.
pub type MetricsRenderer = Arc<dyn Fn() -> String + Send + Sync>;
