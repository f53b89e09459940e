//! Gateway metric handles, registered once to avoid a lookup per token.
//!
//! Label values come from enums, served models and configured tenants, so clients cannot increase
//! cardinality.

pub(crate) mod fallback;

use std::array;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use parking_lot::Mutex;
use starling_ids::ModelId;
use starling_metrics::Metric;
use strum::{IntoStaticStr, VariantArray};

/// Further models, and further pairs of a model and a tenant, share the label [`OVERFLOW_LABEL`].
const MAX_MODELS: usize = 64;
const MAX_TENANT_SERIES: usize = 1_024;
const OVERFLOW_LABEL: &str = "_other";

/// The `route` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Route {
    #[strum(serialize = "chat_completions")]
    Chat,
    Completions,
    Generate,
    Embeddings,
    Rerank,
    Score,
    Classify,
    Pooling,
    Transcriptions,
    Translations,
    Models,
    Tokenize,
    Detokenize,
    Invocations,
    Responses,
    StoredResponses,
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

#[derive(Debug, Default)]
struct ModelSeries {
    models: HashSet<ModelId>,
    handles: HashMap<(ModelId, Arc<str>), Arc<ModelMetrics>>,
}

#[derive(Debug)]
pub(crate) struct GatewayMetrics {
    requests: [[Counter; StatusClass::VARIANTS.len()]; Route::VARIANTS.len()],
    pub(crate) in_flight: Gauge,
    pub(crate) permits: Gauge,
    pub(crate) cancelled: Counter,
    series: Mutex<ModelSeries>,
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
            series: Mutex::default(),
        }
    }

    /// Returns the handles for a tenant's requests to a served model.
    pub(crate) fn for_model(&self, model: &ModelId, tenant: &Arc<str>) -> Arc<ModelMetrics> {
        let key = (model.clone(), tenant.clone());
        let mut series = self.series.lock();
        if let Some(handles) = series.handles.get(&key) {
            return handles.clone();
        }

        if series.models.len() < MAX_MODELS {
            series.models.insert(model.clone());
        }
        let model_label = if series.models.contains(model) {
            model.as_str()
        } else {
            OVERFLOW_LABEL
        };
        if series.handles.len() >= MAX_TENANT_SERIES {
            return Arc::new(ModelMetrics::new(model_label, OVERFLOW_LABEL));
        }
        let handles = Arc::new(ModelMetrics::new(model_label, tenant));
        series.handles.entry(key).or_insert(handles).clone()
    }

    pub(crate) fn record_request(&self, route: Route, outcome: StatusClass) {
        self.requests[route as usize][outcome as usize].increment(1);
    }
}

/// Renders the body of `/metrics`.
pub type MetricsRenderer = Arc<dyn Fn() -> String + Send + Sync>;
