//! Polls SGLang's phase, weights and metrics.

use std::sync::Arc;

use async_trait::async_trait;
use itertools::Itertools;
use serde_json::Value;

use super::phase::SglangPhase;
use crate::shared::api::monitor::{MonitorContext, Observation, PolledWeights, ServerMonitor};
use crate::shared::api::query::{DiscoveryError, get_json, poll_json, poll_metrics};
use crate::shared::state::metrics::{OffloadTier, Samples, ServerLoad, StatedLimits};
use crate::shared::state::provenance::WeightLoad;
use crate::shared::state::{ServerPhase, ServerTraits};

pub(super) const RANK_LABEL: &str = "dp_rank";

#[derive(Default)]
pub(super) struct SglangMonitor {
    settings: Arc<Value>,
    phase: SglangPhase,
}

#[async_trait]
impl ServerMonitor for SglangMonitor {
    async fn connect(
        &mut self,
        context: &MonitorContext<'_>,
    ) -> Result<ServerTraits, DiscoveryError> {
        self.settings = get_json(context.client, "/server_info").await?.into();
        Ok(ServerTraits {
            settings: self.settings.clone(),
            limits: stated_limits(&self.settings),
            ..ServerTraits::default()
        })
    }

    async fn poll(&mut self, context: &MonitorContext<'_>) -> Option<Observation> {
        let phase = if context.is_put_to_sleep {
            self.phase = SglangPhase::default();
            ServerPhase::Asleep
        } else {
            let can_sleep = self.settings["enable_memory_saver"] == true;
            self.phase.poll(context, can_sleep).await?
        };

        let model = poll_model_info(context).await;
        let metrics = poll_metrics(context.client).await;
        let weights = model.map(|model| PolledWeights {
            loads: metrics.as_deref().map(weight_loads),
            ..PolledWeights::parse(&model)
        });

        let rank = context.rank.map(|rank| rank.id);
        Some(Observation {
            phase,
            load: metrics.as_deref().map(|text| load(text, rank)),
            metrics,
            weights,
            // SGLang cannot load adapters into data-parallel ranks.
            adapter_capacity: self.adapter_capacity().filter(|_| rank.is_none()),
        })
    }
}

impl SglangMonitor {
    fn adapter_capacity(&self) -> Option<u64> {
        let settings = &self.settings;
        let limit = settings["max_host_loras"].as_u64();
        let limit = limit.or(settings["max_device_loras"].as_u64());
        limit.filter(|_| settings["enable_lora"] == true)
    }
}

async fn poll_model_info(context: &MonitorContext<'_>) -> Option<Value> {
    if context.has_report {
        return None;
    }
    poll_json(context.client, "/model_info").await
}

/// Reads `/server_info`. Only a scheduler's state has the batch size that SGLang derives from its
/// memory, and all ranks have the same.
fn stated_limits(info: &Value) -> StatedLimits {
    let num_seqs = &info["internal_states"][0]["effective_max_running_requests_per_dp"];
    // The chunk size is -1 without chunked prefill.
    let chunk_size = Some(&info["chunked_prefill_size"]).filter(|size| size.is_u64());
    StatedLimits::parse(num_seqs, chunk_size.unwrap_or(&info["max_prefill_tokens"]))
}

/// Returns the load of one data-parallel `rank`, or else of all.
fn load(metrics: &str, rank: Option<u32>) -> ServerLoad {
    let mut samples = Samples::parse(metrics);
    samples.select_rank(RANK_LABEL, rank);
    let host_tokens = samples.total(&["sglang:hicache_host_total_tokens"]);

    ServerLoad {
        running: samples.count(&["sglang:num_running_reqs"]),
        waiting: samples.count(&["sglang:num_queue_reqs"]),
        deferred: None,
        kv_usage: samples.fraction(&["sglang:token_usage"]),
        kv_capacity_tokens: samples.total(&["sglang:max_total_num_tokens"]),
        offload_tier: host_tokens
            .filter(|tokens| *tokens > 0)
            .map(|tokens| OffloadTier {
                capacity_tokens: Some(tokens),
            }),
        progress: samples.total(&[
            "sglang:prompt_tokens_total",
            "sglang:generation_tokens_total",
        ]),
    }
}

/// Returns the labels and duration of the latest weight update from each source. They are the only
/// sign of an update that changes neither the path nor the version.
fn weight_loads(metrics: &str) -> Vec<WeightLoad> {
    let series = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("sglang:weight_load_duration_seconds"));
    let to_load = |series: &str| WeightLoad {
        record: series.to_owned(),
        is_from_disk: series.contains("source=\"disk\""),
    };
    series.sorted().map(to_load).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rank_sees_only_its_own_load() {
        let text = "sglang:num_running_reqs{model_name=\"m\"} 4.0\nsglang:token_usage{model_name=\"m\"} 0.5\n\
            sglang:num_queue_reqs{dp_rank=\"0\"} 5\nsglang:num_queue_reqs{dp_rank=\"1\"} 7\n\
            sglang:max_total_num_tokens{model_name=\"m\"} 4096\nsglang:hicache_host_total_tokens 8192\n";
        let expected = ServerLoad {
            running: Some(4),
            waiting: Some(7),
            deferred: None,
            kv_usage: Some(0.5),
            kv_capacity_tokens: Some(4_096),
            offload_tier: Some(OffloadTier {
                capacity_tokens: Some(8_192),
            }),
            progress: None,
        };

        assert_eq!(load(text, Some(1)), expected);
        assert_eq!(load(text, None).waiting, Some(12));
    }

    #[test]
    fn limits_are_those_that_the_scheduler_has_derived() {
        for (chunk_size, tokens) in [(4_096, 4_096), (-1, 16_384)] {
            let info = serde_json::json!({
                "max_running_requests": null,
                "chunked_prefill_size": chunk_size,
                "max_prefill_tokens": 16_384,
                "internal_states": [{"effective_max_running_requests_per_dp": 2_048}],
            });
            let expected = StatedLimits {
                max_num_seqs: Some(2_048),
                max_num_batched_tokens: Some(tokens),
            };
            assert_eq!(stated_limits(&info), expected);
        }
    }

    #[test]
    fn only_a_load_from_disk_counts_as_one() {
        let text = "sglang:weight_load_duration_seconds{source=\"tensor\"} 0.3\n\
            sglang:weight_load_duration_seconds{source=\"disk\"} 2.5\n";

        let loads = weight_loads(text).into_iter().map(|load| load.is_from_disk);
        assert_eq!(Vec::from_iter(loads), [true, false]);
    }
}
