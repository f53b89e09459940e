//! Connects the node to a server that takes its ZeroMQ publisher in `--kv-events-config`.

use serde_json::{Value, json};

use super::command::EngineCommand;
use super::error::PlanError;
use super::plan::LaunchPlan;
use super::settings::LaunchSetting::{KvEvents, KvEventsEndpoint, KvEventsReplayEndpoint};
use crate::shared::protocol::json_fields::merge;

const FLAG: &str = "kv-events-config";
const DEFAULT_ENDPOINT: &str = "tcp://*:5557";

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
        (false, None) => {
            let mut config = json!({"publisher": "zmq"});
            merge(&mut config, use_private_sockets(plan, runtime_dir));
            merge(&mut config, format.extra_fields);
            plan.add_flag(FLAG, config);
        }
        (false, Some(_)) => return Err(PlanError::DerivedSetting(KvEventsEndpoint, FLAG)),
        (true, None) => {
            let config = command.flags.object(FLAG);
            let is_enabled = (format.is_enabled)(&config);
            let has_local_publishers =
                !has_remote_publishers && (plan.group.is_some() || !format.places_ranks);
            if is_enabled && has_local_publishers && binds_tcp(&config) {
                replace_endpoints(plan, command, runtime_dir, config);
            } else {
                subscribe(plan, &config, is_enabled);
            }
        }
        (true, Some(_)) => {}
    }
    Ok(())
}

/// Subscribes to sockets in the runtime directory, and returns the fields that name them.
fn use_private_sockets(plan: &mut LaunchPlan, runtime_dir: &str) -> Value {
    // vLLM derives a socket per data-parallel rank from a path that contains `inproc`, and
    // fails to start those ranks with any other path.
    let events = format!("ipc://{runtime_dir}/inproc-events");
    let replay = format!("ipc://{runtime_dir}/inproc-replay");

    plan.set_default(KvEventsEndpoint, &events);
    plan.set_default(KvEventsReplayEndpoint, &replay);
    json!({"endpoint": events, "replay_endpoint": replay})
}

/// Whether the engine binds `endpoint`. It connects to any other.
fn is_bound(endpoint: &str) -> bool {
    let parts = ["*", "::", "ipc://"];
    parts.iter().any(|part| endpoint.contains(part))
}

/// Whether the publisher would listen on TCP, where anyone can read the tokens of prompts.
fn binds_tcp(config: &Value) -> bool {
    let events = config["endpoint"].as_str().unwrap_or(DEFAULT_ENDPOINT);
    let replay = config["replay_endpoint"].as_str().unwrap_or_default();
    let has_tcp = events.starts_with("tcp://") || replay.starts_with("tcp://");
    // SGLang also binds this address.
    has_tcp && (is_bound(events) || events.starts_with("tcp://0.0.0.0:"))
}

/// Moves the user's publisher to private sockets.
fn replace_endpoints(
    plan: &mut LaunchPlan,
    command: &EngineCommand,
    runtime_dir: &str,
    mut config: Value,
) {
    let sockets = use_private_sockets(plan, runtime_dir);
    if command.flags.has_fields(FLAG) {
        for (field, endpoint) in sockets.as_object().into_iter().flatten() {
            plan.add_flag(
                &format!("{FLAG}.{field}"),
                endpoint.as_str().unwrap_or_default(),
            );
        }
    } else {
        merge(&mut config, sockets);
        plan.add_flag(FLAG, config);
    }
    plan.warnings.push("KV events contain the tokens of prompts, so the engine publishes them on private sockets instead of the TCP ports in its --kv-events-config; remove that flag, or pass --kv-events-endpoint to keep the ports");
}

/// Subscribes to the publisher that the user has configured.
fn subscribe(plan: &mut LaunchPlan, config: &Value, is_enabled: bool) {
    let events = config["endpoint"].as_str().unwrap_or(DEFAULT_ENDPOINT);
    if !is_enabled || !is_bound(events) || events.ends_with(":0") {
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
