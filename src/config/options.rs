//! Converts settings to the options of the gateway, the router and the workers.

use starling_actors::router::policy::{DynamoWeights, PolicyConfig, PolicyName};
use starling_actors::router::scheduling::queue::QueueConfig;
use starling_actors::router::sharding::partitioning::PartitionConfig;
use starling_actors::router::workers::saturation_thresholds::AdmissionThresholds;
use starling_actors::worker::config::EngineOptions;
use starling_engine::interface::stall::StallConfig;
use starling_gateway::{Limits, RequestLimits, TlsFiles};
use starling_protocol::constraints::continues_across_weights;

use super::{ConfigError, MemoryBudget, SettingSource, Settings};

impl Settings {
    pub(crate) fn gateway_limits(&self, memory: MemoryBudget) -> Limits {
        let defaults = memory.gateway_limits();
        let max_requests = self
            .max_concurrent_requests
            .unwrap_or(defaults.max_requests);
        let bytes = |setting: Option<u64>, default| setting.map_or(default, |size| size as usize);

        Limits {
            max_requests,
            max_cold_start_requests: self.max_cold_start_requests,
            queue_timeout: self.queue_timeout,
            max_connections: self
                .max_connections
                .unwrap_or(defaults.max_connections.max(2 * max_requests)),
            request_memory: bytes(self.request_memory, defaults.request_memory),
            response_store_size: bytes(self.response_store_size, defaults.response_store_size),
            response_store_ttl: self.response_store_ttl,
            tenant_share_percent: self.tenant_share_percent,
            tenant_slots_percent: self.tenant_slots_percent,
            tokenizer_threads: self.tokenizer_threads,
            max_http2_streams: self.max_http2_streams,
            max_header_size: self.max_header_size as usize,
            max_body_size: self.max_body_size as usize,
            template_fuel: self.template_fuel,
            header_timeout: self.header_timeout,
            connection_idle_timeout: self.connection_idle_timeout,
            body_timeout: self.body_timeout,
            write_timeout: self.write_timeout,
            sse_keep_alive: self.sse_keep_alive,
            request: RequestLimits {
                max_json_values: self.max_json_values,
                max_messages: self.max_messages,
                max_tools: self.max_tools,
                max_prompts: self.max_prompts,
                max_choices: self.max_choices,
            },
        }
    }

    pub(super) fn tls_files(&self) -> Result<Option<TlsFiles>, ConfigError> {
        match (self.tls_cert_file.clone(), self.tls_key_file.clone()) {
            (Some(cert_file), Some(key_file)) => Ok(Some(TlsFiles {
                cert_file,
                key_file,
            })),
            (None, None) => Ok(None),
            _ => Err(ConfigError::Constraint(
                "--tls-cert-file and --tls-key-file must be set together",
            )),
        }
    }

    pub(crate) fn queue_config(&self) -> QueueConfig {
        let defaults = QueueConfig::default();
        QueueConfig {
            capacity: self.max_queued_requests,
            max_wait_ms: self.queue_timeout.as_secs() * 1_000,
            max_session_wait_ms: self.max_session_wait.map(|wait| wait.as_secs() * 1_000),
            mechanisms: self.mechanisms,
            order: self.queue_order,
            reorder_window_ms: self.queue_reorder_window.as_secs() * 1_000,
            itl_target_ms: self.planner_itl_ms,
            thresholds: AdmissionThresholds {
                prefill_steps: self.queue_prefill_steps,
                kv_percent: self.queue_kv_percent,
                ..defaults.thresholds
            },
        }
    }

    pub(crate) fn partition_config(&self) -> PartitionConfig {
        PartitionConfig {
            max_rate: self.max_shard_decisions_per_sec.into(),
            ..PartitionConfig::default()
        }
    }

    pub(super) fn engine_options(&self) -> Result<EngineOptions, super::ConfigError> {
        Ok(EngineOptions {
            kv_events_disabled: !self.kv_events,
            prefix_cache_disabled: false,
            fault: self.fault.clone(),
            timing: super::engine::simulated_timing::load_timing(&self.timing)?,
            allow_fault_injection: self.enable_debug_commands,
            adapters: self.adapters.clone(),
            aliases: (self.served_model_name.as_ref())
                .map(|names| names.aliases.clone())
                .unwrap_or_default(),
            engine_url: None,
            stall: StallConfig {
                timeout: self.engine_stall_timeout,
                min_prefill_rate: self.engine_min_prefill_rate,
            },
            is_managed: false,
            no_connector_reason: Default::default(),
            continues_across_weights: continues_across_weights(&self.labels),
            shared_devices: self.shared_devices.clone(),
            ..EngineOptions::default()
        })
    }

    /// Returns the KV cache size per worker in bytes.
    pub(crate) fn kv_cache_bytes(&self) -> usize {
        self.kv_cache_memory_mib << 20
    }
}

/// Parses a routing policy: a preset's name, or an inline TOML table with the weights of `dynamo`.
pub(super) fn parse_policy(
    text: &str,
    source: &SettingSource,
) -> Result<PolicyConfig, ConfigError> {
    let invalid = |error| ConfigError::Policy(error, source.clone());
    if !text.starts_with('{') {
        return text.parse().map(PolicyConfig::named).map_err(invalid);
    }

    let list = list_dynamo_weights(text).ok_or_else(|| ConfigError::PolicyTable(source.clone()))?;
    let weights: DynamoWeights = list.parse().map_err(invalid)?;
    Ok(PolicyConfig::named(PolicyName::Dynamo).with_dynamo_weights(weights))
}

/// Converts `{ scorers = [{ name = "dynamo", prefill = 8 }] }` to `prefill=8`. Returns `None` for a
/// table of any other form.
fn list_dynamo_weights(table: &str) -> Option<String> {
    let document: toml::Table = format!("policy = {table}").parse().ok()?;
    let policy = document.get("policy")?.as_table()?;
    let [scorer] = policy.get("scorers")?.as_array()?.as_slice() else {
        return None;
    };
    if policy.len() > 1 || scorer.get("name")?.as_str() != Some("dynamo") {
        return None;
    }

    let weights = scorer.as_table()?.iter();
    let entries: Vec<String> = weights
        .filter(|(name, _)| name.as_str() != "name")
        .map(|(name, weight)| format!("{name}={weight}"))
        .collect();
    Some(entries.join(","))
}
