//! Derives the node's part in disaggregation from vLLM's `--kv-transfer-config`.

use serde_json::{Value, json};

use super::disagg::MOONCAKE_GROUP;
use crate::shared::http::addresses::NODE_HOST;
use crate::shared::launch::error::PlanError;
use crate::shared::launch::flags::EngineFlags;
use crate::shared::launch::plan::LaunchPlan;
use crate::shared::launch::settings::LaunchSetting::{
    NativeBootstrapAddress, NativeDisaggregation, NativeLeaseSecs, WorkerRole,
};
use crate::shared::launch::settings::MAX_NATIVE_LEASE_SECS;
use crate::shared::protocol::json_fields::array_items;

pub(super) const FLAG: &str = "kv-transfer-config";
/// Holds the value of `VLLM_MOONCAKE_BOOTSTRAP_PORT`.
pub(super) const BOOTSTRAP_PORT_FLAG: &str = "mooncake-bootstrap-port";
const DEFAULT_BOOTSTRAP_PORT: &str = "8998";
/// Default `kv_lease_duration` of both connectors.
const DEFAULT_LEASE_SECS: u64 = 30;

/// Returns whether the engine transfers blocks with a connector of its own.
pub(super) fn configure(plan: &mut LaunchPlan, flags: &EngineFlags) -> Result<bool, PlanError> {
    if plan.get(NativeDisaggregation) == Some("off") {
        return Ok(false);
    }

    let config = match add_nixl(plan, flags)? {
        Some(config) => config,
        None => flags.object(FLAG),
    };
    let Some((group, connector)) = find_connector(&config) else {
        limit_lease(plan, shortest_lease_secs(&config))?;
        return Ok(plan.get(NativeDisaggregation).is_some());
    };

    plan.set_default(NativeDisaggregation, group);
    match connector["kv_role"].as_str() {
        Some("kv_producer") => plan.set_default(WorkerRole, "prefill"),
        Some("kv_consumer") => plan.set_default(WorkerRole, "decode"),
        _ => {}
    }

    if group == MOONCAKE_GROUP {
        configure_mooncake(plan, flags, connector)?;
    } else {
        // The default is localhost, which no other machine reaches.
        plan.address_variables.push("VLLM_NIXL_SIDE_CHANNEL_HOST");
    }
    limit_lease(
        plan,
        shortest_lease_secs(connector).or(Some(DEFAULT_LEASE_SECS)),
    )?;
    Ok(true)
}

/// Returns the default `--native-disaggregation` and the configuration of the connector for prefill
/// and decode, which a `MultiConnector` may hold.
fn find_connector(config: &Value) -> Option<(&'static str, &Value)> {
    match config["kv_connector"].as_str()? {
        "NixlConnector" | "NixlPullConnector" => Some(("nixl", config)),
        "MooncakeConnector" => Some((MOONCAKE_GROUP, config)),
        _ => {
            let nested = array_items(&config["kv_connector_extra_config"]["connectors"]);
            nested.iter().find_map(find_connector)
        }
    }
}

/// Gives NIXL to an engine group that runs one phase and names no connector.
fn add_nixl(plan: &mut LaunchPlan, flags: &EngineFlags) -> Result<Option<Value>, PlanError> {
    let is_disaggregated = plan.get(NativeDisaggregation).is_some()
        || plan.get(WorkerRole).is_some_and(|role| role != "both");
    if plan.group.is_none() || !is_disaggregated {
        return Ok(None);
    }
    if flags.contains("kv-offloading-size") {
        return Err(PlanError::Flags("--kv-offloading-size would replace the NixlConnector that a prefill or decode group needs; remove it, or combine both in a MultiConnector with --kv-transfer-config".to_owned()));
    }
    if flags.contains(FLAG) {
        return Ok(None);
    }

    let lease = plan.get(NativeLeaseSecs).and_then(|secs| secs.parse().ok());
    let config = json!({
        "kv_connector": "NixlConnector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {"kv_lease_duration": lease.unwrap_or(DEFAULT_LEASE_SECS)},
    });
    plan.add_flag(FLAG, &config);
    plan.warnings.push("Starling's KV connector cannot serve ranks on several machines, so this group uses native disaggregation through vLLM's NixlConnector; its peers need the same --native-disaggregation (nixl by default)");
    Ok(Some(config))
}

fn configure_mooncake(
    plan: &mut LaunchPlan,
    flags: &EngineFlags,
    connector: &Value,
) -> Result<(), PlanError> {
    if !plan.settings[&NativeDisaggregation].starts_with(MOONCAKE_GROUP) {
        return Err(PlanError::Flags(format!(
            "with MooncakeConnector, --{NativeDisaggregation} must start with `{MOONCAKE_GROUP}`"
        )));
    }

    if plan.get(WorkerRole) == Some("prefill") {
        let port = flags
            .value(&[BOOTSTRAP_PORT_FLAG])
            .unwrap_or(DEFAULT_BOOTSTRAP_PORT);
        let shared = connector["kv_connector_extra_config"]["bootstrap_server_address"].as_str();
        plan.set_default(
            NativeBootstrapAddress,
            shared.unwrap_or(&format!("{NODE_HOST}:{port}")),
        );
    }
    Ok(())
}

/// Keeps the node's lease within vLLM's, after which a read returns another prompt's blocks.
fn limit_lease(plan: &mut LaunchPlan, limit: Option<u64>) -> Result<(), PlanError> {
    let Some(limit) = limit else {
        return Ok(());
    };

    if let Some(Ok(lease)) = plan.get(NativeLeaseSecs).map(str::parse::<u64>)
        && lease > limit
    {
        return Err(PlanError::Flags(format!(
            "--{NativeLeaseSecs} {lease} exceeds the engine's kv_lease_duration of {limit}; remove --{NativeLeaseSecs}, or raise kv_lease_duration in --kv-transfer-config"
        )));
    }
    plan.set_default(NativeLeaseSecs, limit.min(MAX_NATIVE_LEASE_SECS));
    Ok(())
}

/// Finds `kv_lease_duration` at any depth, which covers dotted flags and `MultiConnector`.
fn shortest_lease_secs(config: &Value) -> Option<u64> {
    let field_lease = |(name, value): (&String, &Value)| match value.as_f64() {
        Some(secs) if name.ends_with("kv_lease_duration") => Some(secs as u64),
        _ => shortest_lease_secs(value),
    };
    match config {
        Value::Object(fields) => fields.iter().filter_map(field_lease).min(),
        Value::Array(items) => items.iter().filter_map(shortest_lease_secs).min(),
        _ => None,
    }
}
