//! What a long run must reach, so that it cannot pass by doing nothing.

use std::collections::BTreeMap;

use strum::VariantArray;

use crate::scenario::{Change, Fault};
use crate::workload::chat::ChatKind;

/// Fewer seeds may miss an event by chance.
pub(crate) const MIN_SEEDS: u64 = 500;
const MAX_FAILED_PERCENT: u64 = 5;

const RECOVERY_PATHS: &[&str] = &[
    "chat cancelled",
    "chat connection failed",
    "chat missed a short deadline",
    "chat shed",
    "disk refused a write",
    "disk tore a write",
    "gateway replaced without its disk",
    "hostile tenant",
    "starling_actor_restarts",
    "starling_gateway_failovers resumed",
    "starling_gateway_migrations migrated",
    "starling_gateway_response_takeovers",
    "starling_gateway_retries",
    "starling_index_repairs",
    "starling_index_resyncs",
    "starling_router_decisions queued",
    "starling_router_ejections",
    "starling_router_fallbacks",
    "starling_router_preemptions",
    "starling_sdk_deactivations moved",
    "starling_sdk_deactivations stale",
    "starling_transfer_leases_closed aborted",
    "starling_transfer_leases_closed corrupt",
    "starling_transfer_leases_closed expired",
    "starling_transfer_leases_closed peer_lost",
    "starling_worker_rejected",
    "starling_worker_remote_kv_requests complete",
];

/// Clients count the right answers, and engines the sequences on the token path.
const REQUEST_PATHS: &[&str] = &[
    "answered after a pass-through restart",
    "answered on a new connection",
    "answered with an adapter",
    "answered with several choices",
    "batch line answered",
    "cache probed",
    "cache reused",
    "response hidden from a tenant",
    "sequence with adapter resumed",
    "sequence with ended sibling resumed",
    "sequence with grammar resumed",
    "sequence with image prefilled remotely",
    "sequence with image resumed from blocks",
    "sequence with image resumed from tokens",
    "sequence with penalty resumed",
];

const SERVER_EVENTS: &[&str] = &[
    "server AbortRequests",
    "server CutStreams",
    "server DropEvents",
    "server EndStreams",
    "server GarbleStreams",
    "server Hang",
    "server Sglang, connector=false",
    "server Sglang, connector=true",
    "server SglangCumulative, connector=true",
    "server Slow",
    "server Status",
    "server Vllm, connector=false",
    "server Vllm, connector=true",
    "server reloaded under load",
];

const DESIRED_STATE_EVENTS: &[&str] = &[
    "adapter refused",
    "adapter registered",
    "adapter removed",
    "adapter replaced",
    "answered with a minimum version during its update",
    "answered with an on-demand adapter",
    "answered with updated weights",
    "unregistered adapter requested",
    "update AbortedCheckpoint rolled back",
    "update BrokenCheckpoint rolled back",
    "update Checkpoint completed",
    "update began, all_at_once=false",
    "update began, all_at_once=true",
    "writer: abort acknowledged",
    "writer: all nodes restarted",
    "writer: clock skewed",
    "writer: lost with its disk",
    "writer: returned after a promotion",
    "writer: save failed",
    "writer: stale node answered",
];

/// Compared as a whole, because the name of one transport starts with that of another.
const TRANSFER_EVENTS: &[&str] = &[
    "FlipBytes hit KV blocks",
    "Reset hit KV blocks",
    "Stall hit KV blocks",
    "mid-transfer panic of device-transfer",
    "mid-transfer panic of transfer-agent",
    "starling_transfer_bytes mem",
    "starling_transfer_bytes tcp",
    "starling_transfer_bytes tcp-plaintext",
];

pub(crate) fn check(counts: &BTreeMap<String, u64>) {
    let required = itertools::chain!(
        Change::VARIANTS
            .iter()
            .map(|change| format!("change {change:?}")),
        Fault::VARIANTS
            .iter()
            .map(|fault| format!("fault {fault:?}")),
        ChatKind::VARIANTS
            .iter()
            .map(|kind| format!("answered {kind:?}")),
        SERVER_EVENTS.iter().map(|event| (*event).to_owned()),
        REQUEST_PATHS.iter().map(|path| (*path).to_owned()),
        DESIRED_STATE_EVENTS.iter().map(|event| (*event).to_owned()),
        RECOVERY_PATHS.iter().map(|path| (*path).to_owned()),
    );
    let transfer_events = TRANSFER_EVENTS.iter().map(|event| (*event).to_owned());
    let missing: Vec<_> = required
        .filter(|event| !counts.keys().any(|counted| counted.starts_with(event)))
        .chain(transfer_events.filter(|event| !counts.contains_key(event)))
        .collect();
    assert!(missing.is_empty(), "no seed reached {missing:?}");

    // The invariants alone would accept a cluster that fails every request during several faults.
    let failed = counts.get("chat failed").copied().unwrap_or(0);
    let chats = counts
        .iter()
        .filter(|(event, _)| event.starts_with("chat "));
    let sent: u64 = chats.map(|(_, count)| count).sum();
    assert!(
        failed * 100 < sent * MAX_FAILED_PERCENT,
        "{failed} of {sent} chats failed"
    );
}
