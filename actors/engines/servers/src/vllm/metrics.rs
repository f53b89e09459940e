//! Reads vLLM's load and cache configuration from its metrics.

use itertools::Itertools;

use crate::shared::state::metrics::{MetricLine, OffloadTier, Samples, ServerLoad};

const CACHE_CONFIG: &str = "vllm:cache_config_info";
pub(super) const RANK_LABEL: &str = "engine";

/// Returns the load of one data-parallel `rank`, or else of all.
pub(super) fn load(mut samples: Samples<'_>, rank: Option<u32>) -> ServerLoad {
    let num_ranks = samples.named(CACHE_CONFIG).count() as u64;
    samples.select_rank(RANK_LABEL, rank);

    let configs = samples.named(CACHE_CONFIG);
    let capacity: u64 = configs
        .filter_map(|config| kv_capacity(config, num_ranks))
        .sum();
    let deferred = samples
        .named("vllm:num_requests_waiting_by_reason")
        .filter(|series| series.label("reason") == Some("deferred"))
        .map(|series| series.value as u32);

    ServerLoad {
        running: samples.count(&["vllm:num_requests_running"]),
        waiting: samples.count(&["vllm:num_requests_waiting"]),
        deferred: deferred.reduce(u32::saturating_add),
        kv_usage: samples.fraction(&["vllm:kv_cache_usage_perc", "vllm:gpu_cache_usage_perc"]),
        kv_capacity_tokens: (capacity > 0).then_some(capacity),
        offload_tier: offload_tier(&samples),
        progress: samples.total(&["vllm:prompt_tokens_total", "vllm:generation_tokens_total"]),
    }
}

/// Returns one rank's capacity in tokens. Older releases report only the total blocks of all ranks.
fn kv_capacity(config: &MetricLine<'_>, num_ranks: u64) -> Option<u64> {
    let blocks = config.integer_label("num_gpu_blocks");
    let blocks = blocks.and_then(|blocks| blocks.checked_div(num_ranks));
    // A model without a KV cache, such as an encoder, has only vLLM's placeholder block.
    if blocks.is_some_and(|blocks| blocks <= 1) {
        return None;
    }

    let from_blocks = || blocks?.checked_mul(config.integer_label("block_size")?);
    config
        .integer_label("kv_cache_size_tokens")
        .or_else(from_blocks)
}

/// vLLM's two offloading connectors export their capacity after the engine's first step. Others, such
/// as LMCache and those of older releases, are detected only by their external cache hits.
fn offload_tier(samples: &Samples<'_>) -> Option<OffloadTier> {
    let sum = |metric, label| {
        let sizes = samples
            .named(metric)
            .filter_map(|info| info.integer_label(label));
        sizes.reduce(u64::saturating_add)
    };
    let from_blocks = || {
        let blocks = sum("vllm:simple_kv_offload_info", "capacity_blocks")?;
        blocks.checked_mul(block_size(samples)?.into())
    };
    let capacity_tokens =
        sum("vllm:kv_offload_config_info", "cpu_kv_cache_size_tokens").or_else(from_blocks);

    let has_hits = samples.total(&["vllm:external_prefix_cache_hits_total"]) > Some(0);
    (capacity_tokens.is_some() || has_hits).then_some(OffloadTier { capacity_tokens })
}

/// Returns the block size of the full-attention layers in tokens. `block_size` is the smallest of
/// all cache groups.
pub(super) fn block_size(samples: &Samples<'_>) -> Option<u32> {
    samples.named(CACHE_CONFIG).find_map(|config| {
        let size = config.integer_label("effective_attention_block_size");
        size.or_else(|| config.integer_label("block_size"))?
            .try_into()
            .ok()
    })
}

/// Returns the data-parallel ranks in ascending order, or rank 0 if none is reported.
pub(super) fn ranks(samples: &Samples<'_>) -> Vec<u32> {
    let configs = samples.named(CACHE_CONFIG);
    let labels = configs.filter_map(|config| config.label(RANK_LABEL)?.parse().ok());
    let ranks: Vec<u32> = labels.sorted().dedup().collect();
    if ranks.is_empty() { vec![0] } else { ranks }
}

pub(super) fn is_prefix_cache_disabled(samples: &Samples<'_>) -> bool {
    let mut configs = samples.named(CACHE_CONFIG);
    configs.any(|config| config.label("enable_prefix_caching") == Some("False"))
}

/// Returns whether vLLM is asleep, which its API does not tell apart from a pause.
pub(super) fn is_asleep(samples: &Samples<'_>) -> bool {
    let mut states = samples.named("vllm:engine_sleep_state");
    states.any(|state| state.label("sleep_state") == Some("awake") && state.value == 0.0)
}

/// Returns `--max-loras`, which is unknown until the first step, or `None` without LoRA.
pub(super) fn max_loras(text: &str) -> Option<u64> {
    // Only the metric's comments are there before that step.
    let start = text.find("vllm:lora_requests_info")?;
    let mut samples = text[start..].lines().filter_map(MetricLine::parse);
    let reported = samples.find_map(|sample| sample.integer_label("max_lora"));
    Some(reported.unwrap_or(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> ServerLoad {
        load(Samples::parse(text), None)
    }

    #[test]
    fn rank_sees_only_its_own_load() {
        let text = "vllm:num_requests_running{engine=\"0\"} 3\nvllm:num_requests_running{engine=\"1\"} 2\n\
            vllm:cache_config_info{block_size=\"16\",engine=\"0\",num_gpu_blocks=\"20\"} 1\n\
            vllm:cache_config_info{block_size=\"16\",engine=\"1\",num_gpu_blocks=\"20\"} 1\n";

        let load = load(Samples::parse(text), Some(1));
        assert_eq!(
            (load.running, load.kv_capacity_tokens),
            (Some(2), Some(160))
        );
    }

    #[test]
    fn encoder_has_no_kv_capacity() {
        for tokens in ["None", "16"] {
            let labels =
                format!(r#"block_size="16",num_gpu_blocks="1",kv_cache_size_tokens="{tokens}""#);
            let load = parse(&format!("vllm:cache_config_info{{{labels}}} 1.0"));
            assert_eq!(load.kv_capacity_tokens, None);
        }
    }

    #[test]
    fn deferred_requests_are_counted_apart_from_those_that_wait_for_capacity() {
        let text = "vllm:num_requests_waiting_by_reason{reason=\"capacity\"} 3.0\n\
            vllm:num_requests_waiting_by_reason{reason=\"deferred\"} 2.0\n";
        assert_eq!(parse(text).deferred, Some(2));
    }

    #[test]
    fn offloading_shows_by_its_stated_size_or_by_its_hits() {
        let config = "vllm:cache_config_info{block_size=\"16\",num_gpu_blocks=\"20\"} 1\n";
        for (line, expected) in [
            (
                r#"vllm:kv_offload_config_info{cpu_kv_cache_size_tokens="900"} 1"#,
                Some(Some(900)),
            ),
            (
                r#"vllm:simple_kv_offload_info{capacity_blocks="50"} 1"#,
                Some(Some(800)),
            ),
            ("vllm:external_prefix_cache_hits_total 32", Some(None)),
            ("vllm:external_prefix_cache_hits_total 0", None),
        ] {
            let tier = parse(&format!("{config}{line}")).offload_tier;
            assert_eq!(tier.map(|tier| tier.capacity_tokens), expected, "{line}");
        }
    }

    #[test]
    fn invalid_samples_are_ignored() {
        assert_eq!(
            parse("vllm:num_requests_running NaN\n{} {}\n\nvllm:num_requests_waiting{ -1"),
            ServerLoad::default()
        );
    }

    #[test]
    fn load_sums_all_ranks() {
        let text = "# HELP vllm:num_requests_running Number\n# TYPE vllm:num_requests_running gauge\n\
            vllm:num_requests_running{engine=\"0\",model_name=\"m\"} 3.0\nvllm:num_requests_running{engine=\"1\",model_name=\"m\"} 2.0\n\
            vllm:num_requests_waiting{engine=\"0\",model_name=\"m\"} 7.0\nvllm:kv_cache_usage_perc{engine=\"0\",model_name=\"m\"} 0.25\n\
            vllm:cache_config_info{block_size=\"16\",cache_dtype=\"auto\",num_gpu_blocks=\"1000\",num_gpu_blocks_override=\"None\"} 1.0\n";
        let load = ServerLoad {
            running: Some(5),
            waiting: Some(7),
            deferred: None,
            kv_usage: Some(0.25),
            kv_capacity_tokens: Some(16_000),
            offload_tier: None,
            progress: None,
        };
        assert_eq!(parse(text), load);
    }

    /// Abridged output of vLLM 0.32.0 on a CPU. A hybrid model holds fewer tokens than its block
    /// count suggests.
    #[test]
    fn capacity_prefers_reported_token_count() {
        let series = "vllm:cache_config_info{_block_size_resolved=\"True\",hash_block_size=\"8\",block_size=\"32\",engine=\"0\",\
            kv_cache_dtype_skip_layers=\"[]\",num_cpu_blocks=\"None\",num_gpu_blocks=\"1456\"";
        assert_eq!(
            parse(&format!("{series}}} 1.0")).kv_capacity_tokens,
            Some(46_592)
        );
        assert_eq!(
            parse(&format!("{series},kv_cache_size_tokens=\"40000\"}} 1.0")).kv_capacity_tokens,
            Some(40_000)
        );
        assert_eq!(
            parse(&format!("{series},kv_cache_size_tokens=\"None\"}} 1.0")).kv_capacity_tokens,
            Some(46_592)
        );
    }
}
