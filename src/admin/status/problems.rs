//! Finds the parts of a cluster that do not serve normally, and explains each.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use itertools::Itertools;
use starling_actors::catalog::snapshot::Catalog;
use starling_actors::reconciler::{writer, writer_wait};
use starling_cluster::discovery::{InstanceKind, Lifecycle, NodeRecord, Snapshot};
use starling_protocol::constraints::TAINT_LABEL_PREFIX;
use starling_protocol::health::{ConfinedTenant, QuarantinedRequest};
use starling_protocol::status::NodeStatus;
use starling_protocol::weights::is_same_base;

use super::loss_tracker::{Cause, Duty, Loss, RETENTION};
use super::{
    ClusterHealth, MISSING_KEY_FILE, ModelState, ModelStatus, StatusInputs, StatusProblem,
    UNGUARDED_ENGINE, has_keyed_engine, versions,
};
use crate::admin::responses::{
    NodeFailure, NodeRow, WorkerRow, instance_rows, is_waiting_for_engine,
};
use starling_managed_engine::group;

/// States that are part of normal operations. They are listed after faults.
const PLANNED_STATES: &[&str] = &["joining", "starting", "draining", "paused", "updating"];

fn degraded(kind: &str, name: &str, state: &str, reason: &str) -> StatusProblem {
    StatusProblem {
        impact: ClusterHealth::Degraded,
        kind: kind.to_owned(),
        name: name.to_owned(),
        state: state.to_owned(),
        reason: reason.to_owned(),
    }
}

fn outage(kind: &str, name: &str, reason: &str) -> StatusProblem {
    StatusProblem {
        impact: ClusterHealth::Unavailable,
        ..degraded(kind, name, "unavailable", reason)
    }
}

pub(super) fn sort_by_urgency(problems: &mut [StatusProblem]) {
    problems.sort_by_key(|problem| {
        let is_planned = PLANNED_STATES.contains(&problem.state.as_str());
        (Reverse(problem.impact), is_planned)
    });
}

pub(super) fn check_roles(inputs: &StatusInputs<'_>, models: &[ModelStatus]) -> Vec<StatusProblem> {
    let lacks = |kind| inputs.snapshot.routable(kind).next().is_none();

    let mut problems = Vec::new();
    if models.is_empty() {
        let reason = if inputs.has_just_restarted || inputs.catalog.is_syncing {
            "this node has just started and knows no worker yet; running ones appear within seconds"
        } else {
            "no node serves a model; add one with `starling join`"
        };
        problems.push(outage("role", "worker", reason));
    }
    if lacks(InstanceKind::Gateway) {
        problems.push(outage("role", "gateway", "no node serves the HTTP API"));
    }
    if lacks(InstanceKind::Router) {
        let reason = "gateways route without regard to the KV cache";
        problems.push(degraded("role", "router", "unavailable", reason));
    }
    problems
}

pub(super) fn check_model(model: &ModelStatus) -> Option<StatusProblem> {
    let reason = match model.serving {
        0 => "none of its workers is serving",
        _ => "no version has workers for both prefill and decode",
    };
    (model.state == ModelState::Unavailable).then(|| outage("model", &model.name, reason))
}

pub(super) fn check_prefill_pools(inputs: &StatusInputs<'_>) -> Vec<StatusProblem> {
    let problems = inputs.catalog.announced.iter().filter_map(|model| {
        let pools = inputs.pools(model);
        // Without any decode worker, the prefill workers serve whole requests.
        pools
            .iter()
            .flat_map(|pool| &pool.workers)
            .find(|worker| worker.role.can_decode())?;

        let reason = pools.iter().find_map(|pool| pool.check_prefill_workers())?;
        Some(degraded("model", model.as_str(), "idle-prefill", &reason))
    });
    problems.collect()
}

/// Reports each worker whose streams no other worker of its model can continue.
pub(super) fn check_versions(catalog: &Catalog) -> impl Iterator<Item = StatusProblem> {
    let models = catalog.announced.iter();
    let lone_workers = models.flat_map(|model| versions::find_lone_workers(catalog, model));
    lone_workers.map(|lone| {
        let name = lone.worker.id.to_string();
        let mut problem = degraded("worker", &name, "no-peer", &lone.reason);

        // A canary is meant to differ, and gets only test requests.
        let mut labels = lone.worker.attributes.labels.keys();
        if labels.any(|label| label.starts_with(TAINT_LABEL_PREFIX)) {
            problem.impact = ClusterHealth::Healthy;
        }
        problem
    })
}

pub(super) fn lost_instance(loss: &Loss) -> StatusProblem {
    let (kind, replacement) = match &loss.duty {
        Duty::Worker(model) => ("worker", format!("worker of {model}")),
        Duty::Gateway => ("gateway", "gateway".to_owned()),
        Duty::Router => ("router", "router".to_owned()),
    };
    let event = match &loss.cause {
        Cause::Error => "node exited with an error".to_owned(),
        Cause::Silence => "node died or lost its network".to_owned(),
        Cause::Server(url) => format!("server {url} went down and left the list"),
    };
    let when = match loss.age.as_secs() / 60 {
        0 => "in the last minute".to_owned(),
        minutes => format!("{minutes} min ago"),
    };

    let reason = format!(
        "its {event} {when}; see its log, and restart it or add another {replacement}. Listed for up to {} min",
        RETENTION.as_secs() / 60
    );
    degraded(kind, &loss.name, "lost", &reason)
}

pub(super) fn check_updates(catalog: &Catalog) -> impl Iterator<Item = StatusProblem> {
    catalog.announced.iter().filter_map(move |model| {
        let error = catalog.weight_update(model)?.error.as_ref()?;
        Some(degraded("update", model.as_str(), "failed", error))
    })
}

/// Finds the adapters whose model has workers, but none that started from the adapter's base.
pub(super) fn check_adapters(catalog: &Catalog) -> impl Iterator<Item = StatusProblem> {
    let adapters = catalog.desired.adapters.iter();
    adapters.filter_map(move |(name, adapter)| {
        let workers = catalog.live_workers(&adapter.model);
        let startup_weights = workers.map(|worker| worker.status().startup_weights.as_deref());
        let fits = startup_weights.map(|weights| is_same_base(adapter.base.as_deref(), weights));

        let reason = "its model's engines started with other weights; add it again, or remove it";
        (!fits.max()?).then(|| degraded("adapter", name, "outdated", reason))
    })
}

/// A registered alias persists, and takes precedence over a worker's alias of the same name.
pub(super) fn check_aliases(catalog: &Catalog) -> impl Iterator<Item = StatusProblem> {
    let is_served = |name: &str| {
        let mut models = catalog.announced.iter().chain(&catalog.on_demand);
        models.any(|model| model.as_str() == name)
    };
    let aliases = catalog.desired.aliases.iter();
    let unserved =
        aliases.filter(move |(name, model)| !is_served(name) && !is_served(model.as_str()));
    unserved.map(|(name, model)| {
        let reason = format!("no worker serves {model}; start one, or change or remove the alias with `starling aliases`");
        degraded("alias", name, "unserved", &reason)
    })
}

pub(super) fn check_writer(catalog: &Catalog, snapshot: &Snapshot) -> Option<StatusProblem> {
    let node = catalog.desired.writer.as_ref()?;
    let reason = writer::find_problem(&catalog.desired, snapshot)?;
    Some(degraded("writer", node.as_str(), "down", &reason))
}

pub(super) fn check_stores(snapshot: &Snapshot) -> impl Iterator<Item = StatusProblem> {
    snapshot.nodes.iter().flat_map(|view| {
        view.record.write_errors.iter().map(|(store, error)| {
            let name = format!("{}/{store}", view.record.node);
            degraded("store", &name, "cannot-write", error)
        })
    })
}

/// A busy gateway's stores are often full, and keep what is latest, so the cluster stays healthy.
pub(super) fn check_evictions(snapshot: &Snapshot) -> impl Iterator<Item = StatusProblem> {
    snapshot.nodes.iter().flat_map(|view| {
        let status = NodeStatus::decode(&view.record.status).unwrap_or_default();
        let stores = [
            (
                status.is_evicting_responses,
                "response-store",
                "responses are evicted before they expire; raise --response-store-size",
            ),
            (
                status.is_evicting_records,
                "request-records",
                "request records are removed before they expire; raise --request-records-size",
            ),
        ];

        let evicting = stores.into_iter().filter(|(is_evicting, ..)| *is_evicting);
        evicting.map(|(_, store, reason)| StatusProblem {
            impact: ClusterHealth::Healthy,
            ..degraded(
                "store",
                &format!("{}/{store}", view.record.node),
                "evicting",
                reason,
            )
        })
    })
}

/// `rows` describes the nodes of `snapshot`, in the same order.
pub(super) fn check_nodes(snapshot: &Snapshot, rows: &[NodeRow]) -> Vec<StatusProblem> {
    let nodes = snapshot.nodes.iter().zip(rows);
    nodes
        .filter_map(|(view, row)| check_node(snapshot, &view.record, &row.state))
        .collect()
}

fn check_node(snapshot: &Snapshot, record: &NodeRecord, state: &str) -> Option<StatusProblem> {
    let report = |state, reason: &str| Some(degraded("node", record.node.as_str(), state, reason));

    match state {
        "alive" => {}
        "suspect" => return report(state, "the node failed a gossip probe"),
        "incompatible" => return report(state, &format!("the node runs {}", record.software)),
        _ => return report(state, "the connection to the node failed"),
    }
    if record.version == 0 {
        return report("joining", "the node's discovery record has not arrived");
    }
    let Ok(status) = NodeStatus::decode(&record.status) else {
        let reason = "the node's status is unreadable; run the same Starling release on every node";
        return report("incompatible", reason);
    };

    // A worker's drain is reported for the worker, because its node may keep running.
    let is_stopping = record.instances.iter().any(|instance| {
        matches!(instance.kind, InstanceKind::Gateway | InstanceKind::Router)
            && instance.lifecycle >= Lifecycle::Draining
    });
    if is_stopping {
        return report("draining", "the node is shutting down");
    }

    // Every node repeats in its own record that the cluster uses API keys.
    if status.has_keyless_gateway && record.uses_api_keys {
        return report("unready", MISSING_KEY_FILE);
    }
    if status.has_keyless_gateway && !status.allows_unauthenticated && has_keyed_engine(snapshot) {
        return report("unready", UNGUARDED_ENGINE);
    }
    if let Some(error) = &status.api_keys_error {
        return report("invalid-keys", &format!("the API keys file: {error}"));
    }
    if status.awaits_writer {
        return report("awaiting-writer", writer_wait::REASON);
    }
    if is_waiting_for_engine(record) {
        return report(
            "starting",
            "waiting for the engine or the model; see the node's log",
        );
    }

    let unready = group::unready_reason(record).filter(|_| !group::is_standby(snapshot, record));
    if let Some(reason) = unready {
        return report("unready", &reason);
    }

    let percent = status.index_error_percent?;
    let reason = format!(
        "the KV index is at its memory budget, and misses up to {percent}% of a cached prefix; give the node more memory"
    );
    report("coarse-index", &reason)
}

pub(super) fn check_workers(inputs: &StatusInputs<'_>) -> Vec<StatusProblem> {
    let exclusions: BTreeMap<_, _> = instance_rows(inputs.snapshot, inputs.catalog)
        .into_iter()
        .filter_map(|row| row.worker.zip(row.excluded))
        .collect();

    let check = |row: &WorkerRow| check_worker(row, exclusions.get(&row.stats.worker));
    inputs.workers.iter().filter_map(check).collect()
}

fn check_worker(row: &WorkerRow, exclusion: Option<&String>) -> Option<StatusProblem> {
    let report = |state, reason: &str| Some(degraded("worker", &row.stats.worker, state, reason));

    if let Some(error) = &row.reconcile_error {
        return report("reconcile-error", error);
    }
    if row.phase.as_deref() == Some("asleep") {
        return None;
    }
    if let Some(phase) = row.phase.as_deref().filter(|phase| *phase != "serving") {
        return report(phase, row.phase_reason.as_deref().unwrap_or_default());
    }
    // A serving worker has a reason only in a stall.
    if let Some(reason) = &row.phase_reason {
        return report("stalled", reason);
    }
    if let Some(reason) = exclusion {
        return report("excluded", reason);
    }

    match row.stats.ejection {
        Some(ejection) if ejection.is_recovering => report("recovering", &ejection.to_string()),
        Some(ejection) => report("ejected", &format!("{ejection}; see the engine's log")),
        None if row.stats.is_slow => report("slow", "less than half as fast as its peers"),
        None => check_kv_paths(row).or_else(|| check_fallback(row)),
    }
}

fn check_kv_paths(row: &WorkerRow) -> Option<StatusProblem> {
    let sources = &row.stats.unreachable_sources;
    let first = sources.iter().min()?;
    let others = match sources.len() - 1 {
        0 => String::new(),
        count => format!(" and {count} more"),
    };

    let reason = format!(
        "cannot pull KV blocks from {first}{others}; check --kv-transport, --kv-port and the node's log"
    );
    Some(degraded("worker", &row.stats.worker, "no-kv-path", &reason))
}

/// The worker serves normally, and there may be no remedy, so the cluster stays healthy.
fn check_fallback(row: &WorkerRow) -> Option<StatusProblem> {
    // Only a connector that has stepped down gives a reason after its level.
    let reason = row.kv_connector.as_ref().filter(|it| it.contains(": "))?;
    Some(StatusProblem {
        impact: ClusterHealth::Healthy,
        ..degraded("worker", &row.stats.worker, "kv-fallback", reason)
    })
}

/// Reports a node with both roles once, as a router.
pub(super) fn check_unresponsive(inputs: &StatusInputs<'_>) -> Vec<StatusProblem> {
    let routers = inputs.missing_routers.iter().map(|it| ("router", it));
    let gateways = inputs.missing_gateways.iter().map(|it| ("gateway", it));

    let report = |(kind, failure): (&str, &NodeFailure)| {
        let reason = format!("its load is not counted ({})", failure.reason);
        degraded(kind, &failure.node, "unresponsive", &reason)
    };
    let failures = routers.chain(gateways).unique_by(|(_, it)| &it.node);
    failures.map(report).collect()
}

pub(super) fn quarantined_request(entry: &QuarantinedRequest) -> StatusProblem {
    let reason = "crashes engines; see `starling quarantine`";
    degraded("request", &entry.request.to_string(), "quarantined", reason)
}

pub(super) fn confined_tenant(entry: &ConfinedTenant) -> StatusProblem {
    let reason = format!(
        "had requests on {} crashed engines of {}; see `starling quarantine`",
        entry.crashed.len(),
        entry.model
    );
    degraded("tenant", &entry.tenant, "confined", &reason)
}
