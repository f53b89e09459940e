//! Connects the node to a server that takes its ZeroMQ publisher in `--kv-events-config`.

use serde_json::{Value, json};

use super::command::EngineCommand;
use super::error::PlanError;
use super::plan::LaunchPlan;
use super::settings::LaunchSetting::{KvEvents, KvEventsEndpoint, KvEventsReplayEndpoint};
use crate::protocol::json_fields::merge;

const FLAG: &str = "kv-events-config";

/// What differs between the servers' `--kv-events-config`.
pub(crate) struct PublisherFormat {
    /// The fields to set besides the publisher and its endpoints.
    pub(crate) extra_fields: Value,
    /// Returns whether a user's configuration turns the publisher on.
    pub(crate) is_enabled: fn(&Value) -> bool,
    /// Whether the server itself places data-parallel ranks, possibly on other machines.
    pub(crate) places_ranks: bool,
}

pub(crate) fn configure_events(
    plan: &mut LaunchPlan,
    command: &EngineCommand,
    runtime_dir: &str,
    format: PublisherFormat,
) -> Result<(), PlanError> {
    let has_publisher = command.flags.contains(FLAG);
    let has_remote_publishers = match &plan.group {
        Some(group) => group.is_data_parallel && !group.has_local_ranks,
        // Ranks on other machines could not bind sockets in this node's runtime directory.
        None => format.places_ranks && !has_publisher,
    };
    if has_remote_publishers && plan.get(KvEvents).is_none() {
        plan.set_default(KvEvents, "off");
        plan.warnings.push("data-parallel ranks on other machines cannot publish KV events to this node, so routers will approximate the engine's cache; pass --kv-events off to accept this");
    }
    if plan.get(KvEvents) == Some("off") {
        return Ok(());
    }

    match (has_publisher, plan.get(KvEventsEndpoint)) {
        (false, None) => add_publisher(plan, runtime_dir, format.extra_fields),
        (false, Some(_)) => return Err(PlanError::DerivedSetting(KvEventsEndpoint, FLAG)),
        (true, None) => subscribe(plan, &command.flags.object(FLAG), format.is_enabled),
        (true, Some(_)) => {}
    }
    Ok(())
}

fn add_publisher(plan: &mut LaunchPlan, runtime_dir: &str, extra_fields: Value) {
    // vLLM derives a socket per data-parallel rank from a path that contains `inproc`, and
    // fails to start those ranks with any other path.
    let events = format!("ipc://{runtime_dir}/inproc-events");
    let replay = format!("ipc://{runtime_dir}/inproc-replay");
    let mut config = json!({"publisher": "zmq", "endpoint": events, "replay_endpoint": replay});
    merge(&mut config, extra_fields);

    plan.add_flag(FLAG, config);
    plan.set_default(KvEventsEndpoint, events);
    plan.set_default(KvEventsReplayEndpoint, replay);
}

/// Subscribes to the publisher that the user has configured.
fn subscribe(plan: &mut LaunchPlan, config: &Value, is_enabled: fn(&Value) -> bool) {
    let events = config["endpoint"].as_str().unwrap_or("tcp://*:5557");
    // The engines bind these endpoints, and connect to any other.
    let is_bound = ["*", "::", "ipc://"]
        .iter()
        .any(|part| events.contains(part));
    if !is_enabled(config) || !is_bound || events.ends_with(":0") {
        plan.warnings.push("found no endpoint to subscribe to in the engine's --kv-events-config, so routers will approximate its cache; remove that flag or pass --kv-events-endpoint");
        return;
    }

    if events.starts_with("tcp://") {
        plan.warnings.push("any program that reaches the TCP port in --kv-events-config can read the tokens of prompts; remove that flag to use private sockets");
    }

    plan.set_default(KvEventsEndpoint, events.replace('*', "127.0.0.1"));
    if let Some(replay) = config["replay_endpoint"].as_str() {
        plan.set_default(KvEventsReplayEndpoint, replay.replace('*', "127.0.0.1"));
    }
}
