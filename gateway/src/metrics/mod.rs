//! Gateway metric handles, registered once to avoid a lookup per token.
//!
//! Label values come from enums, served models and configured tenants, so clients cannot increase
//! cardinality.

pub(crate) mod fallback;
pub(crate) mod model_table;

use std::array;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use parking_lot::Mutex;
use starling_ids::ModelId;
use starling_metrics::Metric;
use strum::{IntoStaticStr, VariantArray};

use self::model_table::ModelTable;

/// The `route` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Route {
    #[strum(serialize = "chat_completions")]
    Chat,
    ChatBatch,
    Completions,
    Generate,
    Embeddings,
    Rerank,
    Score,
    Classify,
    Pooling,
    GenerativeScoring,
    Decisions,
    Transcriptions,
    Translations,
    Models,
    Tokenize,
    Detokenize,
    Invocations,
    Responses,
    StoredResponses,
    Files,
    Batches,
    Messages,
    CountTokens,
    Ui,
    Admin,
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

/// The metrics of one tenant's requests for one model.
#[derive(Debug)]
pub(crate) struct ModelMetrics {
    requests: [Counter; StatusClass::VARIANTS.len()],
    pub(crate) ttft_s: Histogram,
    pub(crate) itl_s: Histogram,
    pub(crate) prompt_tokens: Counter,
    pub(crate) cached_tokens: Counter,
    pub(crate) output_tokens: Counter,
}

impl ModelMetrics {
    fn new(model: &str, tenant: &str) -> Self {
        let model = ("model", model.to_owned());
        let by_model = [model.clone()];
        let by_tenant = [model.clone(), ("tenant", tenant.to_owned())];
        let requests = |class: usize| {
            let class: &str = StatusClass::VARIANTS[class].into();
            counter!(
                Metric::GatewayModelRequests.name(),
                &[model.clone(), ("class", class.to_owned())]
            )
        };
        Self {
            requests: array::from_fn(requests),
            ttft_s: histogram!(Metric::GatewayTtftSeconds.name(), &by_model),
            itl_s: histogram!(Metric::GatewayItlSeconds.name(), &by_model),
            prompt_tokens: counter!(Metric::GatewayPromptTokens.name(), &by_tenant),
            cached_tokens: counter!(Metric::GatewayCachedTokens.name(), &by_tenant),
            output_tokens: counter!(Metric::GatewayOutputTokens.name(), &by_tenant),
        }
    }

    pub(crate) fn record_request(&self, outcome: StatusClass) {
        self.requests[outcome as usize].increment(1);
    }
}

#[derive(Debug)]
pub(crate) struct GatewayMetrics {
    requests: [[Counter; StatusClass::VARIANTS.len()]; Route::VARIANTS.len()],
    pub(crate) in_flight: Gauge,
    pub(crate) permits: Gauge,
    pub(crate) cancelled: Counter,
    models: Mutex<ModelTable>,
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
            models: Mutex::default(),
        }
    }

    /// Returns the handles for a tenant's requests to a served model.
    pub(crate) fn for_model(&self, model: &ModelId, tenant: &Arc<str>) -> Arc<ModelMetrics> {
        let now = Instant::now();
        self.models.lock().get_or_insert(model, tenant, now)
    }

    /// Releases the labels of the other models and tenants. `keeps_tenant` also gets the time since
    /// the tenant's last request for a model.
    pub(crate) fn retain(
        &self,
        now: Instant,
        keeps_model: impl Fn(&ModelId) -> bool,
        keeps_tenant: impl Fn(&str, Duration) -> bool,
    ) {
        self.models.lock().retain(now, keeps_model, keeps_tenant);
    }

    pub(crate) fn record_request(&self, route: Route, outcome: StatusClass) {
        self.requests[route as usize][outcome as usize].increment(1);
    }
}

/// Renders the body of `/metrics`.
pub type MetricsRenderer = Arc<dyn Fn() -> String + Send + Sync>;
