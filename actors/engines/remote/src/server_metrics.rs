//! Parses a server's load and cache configuration from its Prometheus `/metrics` output.
//!
//! If several series match, counts are summed and utilization is averaged.

use itertools::Itertools;

const VLLM_CACHE_CONFIG: &str = "vllm:cache_config_info";

/// Counters that advance only when the server computes.
const PROGRESS_COUNTERS: &[&str] = &[
    "vllm:prompt_tokens_total",
    "vllm:generation_tokens_total",
    "sglang:prompt_tokens_total",
    "sglang:generation_tokens_total",
    "llamacpp:n_decode_total",
];

/// Load reported by the server. Missing metrics are `None`.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct ServerLoad {
    pub(crate) running: Option<u32>,
    pub(crate) waiting: Option<u32>,
    /// Fraction of the KV cache in use, from 0 to 1.
    pub(crate) kv_usage: Option<f64>,
    pub(crate) kv_capacity_tokens: Option<u64>,
    /// Sum of the [`PROGRESS_COUNTERS`]; only changes are meaningful.
    pub(crate) progress: Option<u64>,
}

/// Extracts the load from `/metrics` text, accepting the metric names of vLLM, SGLang and
/// llama.cpp. If `rank` is set, the series of other data-parallel ranks are ignored.
pub(crate) fn parse(text: &str, rank: Option<u32>) -> ServerLoad {
    let mut samples: Vec<MetricLine<'_>> = text.lines().filter_map(MetricLine::parse).collect();
    let num_ranks = samples
        .iter()
        .filter(|sample| sample.name == VLLM_CACHE_CONFIG)
        .count();
    if let Some(rank) = rank {
        samples.retain(|sample| sample.rank().is_none_or(|label| label == rank));
    }

    let values = |names: &[&str]| -> Vec<f64> {
        samples
            .iter()
            .filter(|sample| names.contains(&sample.name))
            .map(|sample| sample.value)
            .filter(|value| value.is_finite() && *value >= 0.0)
            .collect()
    };
    let sum = |names: &[&str]| {
        let values = values(names);
        // The integer casts below saturate.
        (!values.is_empty()).then(|| values.iter().sum::<f64>())
    };

    let usages = values(&[
        "vllm:kv_cache_usage_perc",
        "vllm:gpu_cache_usage_perc",
        "sglang:token_usage",
    ]);
    let usage = (!usages.is_empty()).then(|| usages.iter().sum::<f64>() / usages.len() as f64);
    let vllm_capacity: u64 = samples
        .iter()
        .filter_map(|sample| sample.vllm_kv_capacity(num_ranks))
        .sum();

    ServerLoad {
        running: sum(&[
            "vllm:num_requests_running",
            "sglang:num_running_reqs",
            "llamacpp:requests_processing",
        ])
        .map(|value| value as u32),
        waiting: sum(&[
            "vllm:num_requests_waiting",
            "sglang:num_queue_reqs",
            "llamacpp:requests_deferred",
        ])
        .map(|value| value as u32),
        progress: sum(PROGRESS_COUNTERS).map(|value| value as u64),
        kv_usage: usage.map(|usage| usage.clamp(0.0, 1.0)),
        kv_capacity_tokens: sum(&["sglang:max_total_num_tokens"])
            .map(|value| value as u64)
            .or((vllm_capacity > 0).then_some(vllm_capacity)),
    }
}

/// Returns the block size of vLLM's full-attention layers in tokens. `block_size` is the smallest
/// of all cache groups.
pub(crate) fn vllm_block_size(text: &str) -> Option<u32> {
    vllm_cache_configs(text).find_map(|sample| {
        let size = sample.integer_label("effective_attention_block_size");
        size.or_else(|| sample.integer_label("block_size"))?
            .try_into()
            .ok()
    })
}

/// Returns vLLM's data-parallel ranks in ascending order, or rank 0 if it reports none.
pub(crate) fn vllm_ranks(text: &str) -> Vec<u32> {
    let labels = vllm_cache_configs(text).filter_map(|sample| sample.rank());
    let ranks: Vec<u32> = labels.sorted().dedup().collect();
    if ranks.is_empty() { vec![0] } else { ranks }
}

/// Returns whether vLLM reports that it runs without prefix caching.
pub(crate) fn is_vllm_prefix_cache_disabled(text: &str) -> bool {
    vllm_cache_configs(text).any(|sample| sample.labels.contains("enable_prefix_caching=\"False\""))
}

/// Returns whether vLLM is asleep, which its API does not tell apart from a pause.
pub(crate) fn is_vllm_asleep(text: &str) -> bool {
    text.lines().filter_map(MetricLine::parse).any(|sample| {
        sample.name == "vllm:engine_sleep_state"
            && sample.labels.contains("sleep_state=\"awake\"")
            && sample.value == 0.0
    })
}

/// Returns vLLM's `--max-loras`, which is unknown until its first step, or `None` without LoRA.
pub(crate) fn vllm_max_loras(text: &str) -> Option<u64> {
    let start = text.find("vllm:lora_requests_info")?;
    let mut samples = text[start..].lines().filter_map(MetricLine::parse);
    let reported = samples.find_map(|sample| sample.integer_label("max_lora"));
    Some(reported.unwrap_or(1))
}

/// Returns the labels and duration of SGLang's latest weight update from each source. They are its
/// only sign of an update that changes neither the path nor the version.
pub(crate) fn sglang_weight_loads(text: &str) -> Vec<String> {
    let series = text
        .lines()
        .filter_map(|line| line.strip_prefix("sglang:weight_load_duration_seconds"));
    series.map(str::to_owned).sorted().collect()
}

fn vllm_cache_configs(text: &str) -> impl Iterator<Item = MetricLine<'_>> {
    text.lines()
        .filter_map(MetricLine::parse)
        .filter(|sample| sample.name == VLLM_CACHE_CONFIG)
}

/// One line of a Prometheus text exposition: `name{label="value",…} value`.
#[derive(Debug)]
pub struct MetricLine<'a> {
    /// The metric's name.
    pub name: &'a str,
    labels: &'a str,
    /// The sample's value.
    pub value: f64,
}

impl<'a> MetricLine<'a> {
    /// Returns `None` for a comment or a malformed line.
    pub fn parse(line: &'a str) -> Option<Self> {
        if line.starts_with('#') {
            return None;
        }
        let (series, value) = line.trim_end().rsplit_once(' ')?;
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        Some(Self {
            name: name.trim(),
            labels: labels.trim_end_matches('}'),
            value: value.parse().ok()?,
        })
    }

    /// Returns a label's value without unescaping it. A value with a comma is not found.
    pub fn label(&self, name: &str) -> Option<&'a str> {
        // Match from the start, because `block_size` is a suffix of `hash_block_size`.
        self.labels.split(',').find_map(|pair| {
            let value = pair.trim_start().strip_prefix(name)?.strip_prefix("=\"")?;
            value.strip_suffix('"')
        })
    }

    fn integer_label(&self, name: &str) -> Option<u64> {
        self.label(name)?.parse().ok()
    }

    /// The data-parallel rank, from vLLM's or SGLang's label.
    fn rank(&self) -> Option<u32> {
        let rank = self
            .integer_label("engine")
            .or_else(|| self.integer_label("dp_rank"))?;
        rank.try_into().ok()
    }

    /// One rank's KV capacity in tokens, from the labels of vLLM's info metric. Older versions
    /// report only the total blocks of all ranks.
    fn vllm_kv_capacity(&self, num_ranks: usize) -> Option<u64> {
        if self.name != VLLM_CACHE_CONFIG {
            return None;
        }
        let blocks = || {
            self.integer_label("num_gpu_blocks")?
                .checked_div(num_ranks as u64)?
                .checked_mul(self.integer_label("block_size")?)
        };
        self.integer_label("kv_cache_size_tokens").or_else(blocks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> ServerLoad {
        super::parse(text, None)
    }

    #[test]
    fn rank_sees_only_its_own_load() {
        let text = "vllm:num_requests_running{engine=\"0\"} 3\nvllm:num_requests_running{engine=\"1\"} 2\n\
            sglang:num_queue_reqs{dp_rank=\"0\"} 5\nsglang:num_queue_reqs{dp_rank=\"1\"} 7\n\
            vllm:cache_config_info{block_size=\"16\",engine=\"0\",num_gpu_blocks=\"20\"} 1\n\
            vllm:cache_config_info{block_size=\"16\",engine=\"1\",num_gpu_blocks=\"20\"} 1\n";
        let load = super::parse(text, Some(1));
        assert_eq!(
            (load.running, load.waiting, load.kv_capacity_tokens),
            (Some(2), Some(7), Some(160))
        );
    }

    #[test]
    fn parses_vllm_metrics() {
        let text = "# HELP vllm:num_requests_running Number\n# TYPE vllm:num_requests_running gauge\n\
            vllm:num_requests_running{engine=\"0\",model_name=\"m\"} 3.0\nvllm:num_requests_running{engine=\"1\",model_name=\"m\"} 2.0\n\
            vllm:num_requests_waiting{engine=\"0\",model_name=\"m\"} 7.0\nvllm:kv_cache_usage_perc{engine=\"0\",model_name=\"m\"} 0.25\n\
            vllm:cache_config_info{block_size=\"16\",cache_dtype=\"auto\",num_gpu_blocks=\"1000\",num_gpu_blocks_override=\"None\"} 1.0\n";
        let load = ServerLoad {
            running: Some(5),
            waiting: Some(7),
            kv_usage: Some(0.25),
            kv_capacity_tokens: Some(16_000),
            progress: None,
        };
        assert_eq!(parse(text), load);
    }

    /// Abridged output of vLLM 0.32.0 on a CPU. A hybrid model holds fewer tokens than its block
    /// count suggests.
    #[test]
    fn vllm_capacity_prefers_reported_token_count() {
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

    #[test]
    fn parses_sglang_and_llama_cpp_and_ignores_invalid_samples() {
        let text = "sglang:num_running_reqs{model_name=\"m\"} 4.0\nsglang:num_queue_reqs{model_name=\"m\"} 1.0\n\
            sglang:token_usage{model_name=\"m\"} 0.5\nsglang:max_total_num_tokens{model_name=\"m\"} 4096\n";
        let load = ServerLoad {
            running: Some(4),
            waiting: Some(1),
            kv_usage: Some(0.5),
            kv_capacity_tokens: Some(4_096),
            progress: None,
        };
        assert_eq!(parse(text), load);
        let load = parse("llamacpp:requests_processing 2\nllamacpp:requests_deferred 9\n");
        assert_eq!(
            (load.running, load.waiting, load.kv_usage),
            (Some(2), Some(9), None)
        );
        assert_eq!(
            parse("vllm:num_requests_running NaN\n{} {}\n\nvllm:num_requests_waiting{ -1"),
            ServerLoad::default()
        );
    }
}
