//! Gateway metric handles, registered once to avoid a lookup per token.
//!
//! Label values come from enums, so clients cannot increase cardinality.

use std::sync::Arc;

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use starling_metrics::Metric;

/// The `route` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    Chat,
    Completions,
    Models,
    Ui,
    /// An unmatched path or method.
    Unknown,
}

/// The `class` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatusClass {
    Ok,
    ClientError,
    ServerError,
    /// The client disconnected.
    Cancelled,
}

impl Route {
    const ALL: [Self; 5] = [
        Self::Chat,
        Self::Completions,
        Self::Models,
        Self::Ui,
        Self::Unknown,
    ];

    const fn label(self) -> &'static str {
        match self {
            Self::Chat => "chat_completions",
            Self::Completions => "completions",
            Self::Models => "models",
            Self::Ui => "ui",
            Self::Unknown => "unknown",
        }
    }
}

impl StatusClass {
    const ALL: [Self; 4] = [
        Self::Ok,
        Self::ClientError,
        Self::ServerError,
        Self::Cancelled,
    ];

    pub(crate) const fn from_status(status: u16) -> Self {
        match status {
            0..400 => Self::Ok,
            400..500 => Self::ClientError,
            500.. => Self::ServerError,
        }
    }

    const fn label(self) -> &'static str {
        match self {
            Self::Ok => "2xx",
            Self::ClientError => "4xx",
            Self::ServerError => "5xx",
            Self::Cancelled => "cancelled",
        }
    }
}

#[derive(Clone)]
pub(crate) struct GatewayMetrics {
    requests: [[Counter; 4]; 5],
    pub(crate) in_flight: Gauge,
    pub(crate) permits: Gauge,
    pub(crate) cancelled: Counter,
    pub(crate) ttft_s: Histogram,
    pub(crate) itl_s: Histogram,
}

impl GatewayMetrics {
    /// Registers the metrics with the currently installed recorder.
    pub(crate) fn new() -> Self {
        let route_counters = |route: Route| {
            StatusClass::ALL.map(|outcome| {
                counter!(Metric::GatewayRequests.name(), "route" => route.label(), "class" => outcome.label())
            })
        };
        Self {
            requests: Route::ALL.map(route_counters),
            in_flight: gauge!(Metric::GatewayRequestsInFlight.name()),
            permits: gauge!(Metric::GatewayPermitsInUse.name()),
            cancelled: counter!(Metric::GatewayCancelled.name()),
            ttft_s: histogram!(Metric::GatewayTtftSeconds.name()),
            itl_s: histogram!(Metric::GatewayItlSeconds.name()),
        }
    }

    pub(crate) fn record_request(&self, route: Route, outcome: StatusClass) {
        self.requests[route as usize][outcome as usize].increment(1);
    }
}

impl std::fmt::Debug for GatewayMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("GatewayMetrics")
    }
}

/// Renders the body of `/metrics`.
pub type MetricsRenderer = Arc<dyn Fn() -> String + Send + Sync>;
