//! Assigns `model` and `tenant` labels, and keeps their metric handles while they are in service.
//!
//! The node's recorder exports a series as long as a handle to it exists, so removing an entry here
//! both frees its label and retires its series.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::{Histogram, histogram};
use starling_ids::ModelId;
use starling_metrics::Metric;

use super::ModelMetrics;

/// Further models, and further pairs of a model and a tenant, share the label [`OVERFLOW_LABEL`].
pub(crate) const MAX_MODELS: usize = 64;
pub(crate) const MAX_TENANT_SERIES: usize = 1_024;
const OVERFLOW_LABEL: &str = "_other";

/// How long unused series stay, so that every scraper reads their final values: twice the default
/// scrape interval of Prometheus.
pub const SERIES_RETENTION: Duration = Duration::from_secs(120);

#[derive(Debug, Default)]
pub(super) struct ModelTable {
    models: HashMap<ModelId, ModelEntry>,
    overflow: Option<ModelEntry>,
    /// The number of tenants in all entries.
    tenant_series: usize,
    /// Models whose series the recorder still exports, although they hold no label here.
    departed: Vec<DepartedModel>,
}

#[derive(Debug)]
struct DepartedModel {
    model: ModelId,
    tenants: Vec<Arc<str>>,
    left_at: Instant,
}

#[derive(Debug)]
struct ModelEntry {
    label: String,
    tenants: HashMap<Arc<str>, TenantEntry>,
    overflow: Option<Arc<ModelMetrics>>,
    /// Keeps the model's own series exported when it has no tenant left.
    _handle: Histogram,
}

#[derive(Debug)]
struct TenantEntry {
    metrics: Arc<ModelMetrics>,
    last_used: Instant,
}

impl ModelTable {
    pub(super) fn get_or_insert(
        &mut self,
        model: &ModelId,
        tenant: &Arc<str>,
        now: Instant,
    ) -> Arc<ModelMetrics> {
        if self.models.len() < MAX_MODELS && !self.models.contains_key(model) {
            let entry = ModelEntry::new(model.as_str());
            self.models.insert(model.clone(), entry);
        }
        let entry = match self.models.get_mut(model) {
            Some(entry) => entry,
            None => self
                .overflow
                .get_or_insert_with(|| ModelEntry::new(OVERFLOW_LABEL)),
        };

        if let Some(known) = entry.tenants.get_mut(tenant) {
            known.last_used = now;
            return known.metrics.clone();
        }

        let register = |tenant| Arc::new(ModelMetrics::new(&entry.label, tenant));
        if self.tenant_series == MAX_TENANT_SERIES {
            let shared = entry
                .overflow
                .get_or_insert_with(|| register(OVERFLOW_LABEL));
            return shared.clone();
        }

        let metrics = register(tenant);
        let added = TenantEntry {
            metrics: metrics.clone(),
            last_used: now,
        };
        entry.tenants.insert(tenant.clone(), added);
        self.tenant_series += 1;
        metrics
    }

    /// `keeps_tenant` also gets the time since the tenant's last request for the model.
    pub(super) fn retain(
        &mut self,
        now: Instant,
        keeps_model: impl Fn(&ModelId) -> bool,
        keeps_tenant: impl Fn(&str, Duration) -> bool,
    ) {
        let leaving = self.models.extract_if(|model, _| !keeps_model(model));
        self.departed
            .extend(leaving.map(|(model, entry)| DepartedModel {
                model,
                tenants: entry.tenants.into_keys().collect(),
                left_at: now,
            }));
        self.departed
            .retain(|departed| now < departed.left_at + SERIES_RETENTION);

        // A model whose only worker has restarted must keep its counts, even if no request comes.
        let returned = self
            .departed
            .extract_if(.., |departed| keeps_model(&departed.model));
        for DepartedModel { model, tenants, .. } in Vec::from_iter(returned) {
            for tenant in tenants {
                self.get_or_insert(&model, &tenant, now);
            }
        }

        self.tenant_series = 0;
        for ModelEntry { tenants, .. } in self.models.values_mut().chain(&mut self.overflow) {
            tenants.retain(|name, entry| keeps_tenant(name, now.duration_since(entry.last_used)));
            self.tenant_series += tenants.len();
        }
    }
}

impl ModelEntry {
    fn new(label: &str) -> Self {
        Self {
            label: label.to_owned(),
            tenants: HashMap::new(),
            overflow: None,
            _handle: histogram!(Metric::GatewayTtftSeconds.name(), "model" => label.to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn model_that_returns_in_time_holds_its_series_again_without_a_request() {
        for (absence, num_series) in [(SERIES_RETENTION / 2, 1), (SERIES_RETENTION, 0)] {
            let now = Instant::now();
            let mut table = ModelTable::default();
            table.get_or_insert(&ModelId::new("m").unwrap(), &"tenant".into(), now);

            table.retain(now, |_| false, |_, _| true);
            assert_eq!(table.tenant_series, 0);
            table.retain(now + absence, |_| true, |_, _| true);
            assert_eq!(table.tenant_series, num_series);
        }
    }
}
