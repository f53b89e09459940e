//! The gauges of routing regret and TTFT prediction error, by model.

use std::collections::HashSet;

use starling_ids::ModelId;
use starling_metrics::Metric;
use starling_router::catalog::Catalog;
use starling_router::explain::regret::RegretStats;

/// The models whose gauges have a value. The exporter would keep that value forever.
#[derive(Default)]
pub(super) struct RegretGauges(HashSet<ModelId>);

impl RegretGauges {
    pub(super) fn publish(&mut self, model: ModelId, regret: RegretStats) {
        set_gauges(&model, regret);
        self.0.insert(model);
    }

    /// Zeroes the gauges of the models that have no routable worker.
    pub(super) fn clear_removed(&mut self, catalog: &Catalog) {
        let is_removed = |model: &ModelId| catalog.models.keys().all(|key| key.name != *model);
        for model in self.0.extract_if(is_removed) {
            set_gauges(&model, RegretStats::default());
        }
    }
}

impl Drop for RegretGauges {
    fn drop(&mut self) {
        self.clear_removed(&Catalog::default());
    }
}

fn set_gauges(model: &ModelId, regret: RegretStats) {
    let gauges = [
        (Metric::RouterRegretSeconds, regret.regret_ms),
        (Metric::RouterTtftErrorSeconds, regret.error_ms),
        (Metric::RouterTtftBiasSeconds, regret.bias_ms),
    ];
    for (metric, ms) in gauges {
        metrics::gauge!(metric.name(), "model" => model.to_string()).set(ms / 1e3);
    }
}
