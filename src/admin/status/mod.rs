//! Summarizes the health of a cluster from service discovery and the routers' reports.

pub(super) mod capabilities;
mod listed_servers;
pub(super) mod loss_tracker;
mod problems;
#[cfg(test)]
mod tests;
mod versions;

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use starling_actors::catalog::snapshot::Catalog;
use starling_cluster::discovery::{InstanceKind, Snapshot};
use starling_ids::{ModelId, NodeId};
use starling_protocol::health::{ConfinedTenant, QuarantinedRequest};
use starling_protocol::status::NodeStatus;
use starling_protocol::weights::UpdateStage;

use self::capabilities::{Capability, FAILOVER, Pool};
use self::loss_tracker::{Duty, Loss};
use super::responses::{AdapterRow, NodeFailure, WorkerRow, node_rows};

/// Why a gateway without API keys does not serve in a cluster that has keys.
pub(crate) const MISSING_KEY_FILE: &str =
    "the cluster uses API keys, but this gateway has none; restart it with --api-keys-file";
/// Why a gateway without API keys does not serve in a cluster whose engines have keys.
pub(crate) const UNGUARDED_ENGINE: &str = "an engine of the cluster has an API key, which does not protect the gateway; restart the gateway with --api-keys-file, or with --allow-unauthenticated";

const ACTOR_ENDPOINT_PREFIX: &str = "starling/actors/";
/// Marks the actor kinds that nodes host for their own use.
const BUILT_IN_KIND_PREFIX: &str = "starling.";

/// Whether the user has given any member's engine an API key.
pub(crate) fn has_keyed_engine(snapshot: &Snapshot) -> bool {
    let mut nodes = snapshot.nodes.iter();
    nodes.any(|node| NodeStatus::decode(&node.record.status).is_ok_and(|it| it.has_keyed_engine))
}

/// The health of a cluster, from best to worst.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum ClusterHealth {
    /// Every node and worker serves.
    Healthy,
    /// Every model accepts requests, but there are problems.
    Degraded,
    /// The requests for at least one model fail, or the cluster serves nothing.
    Unavailable,
}

/// A summary of the cluster. Field names are part of the public JSON output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The worst impact of any problem.
    pub health: ClusterHealth,
    /// The queried node, whose view this is.
    pub observer: String,
    /// Number of members.
    pub nodes: usize,
    /// Number of members with each role.
    pub roles: BTreeMap<String, usize>,
    /// Requests in the queues of the routers that responded; `None` if none did.
    pub router_queue: Option<u64>,
    /// Models, sorted by name.
    pub models: Vec<ModelStatus>,
    /// Number of nodes that host each kind of keyed actor.
    pub actor_kinds: BTreeMap<String, usize>,
    /// Problems, most urgent first.
    pub problems: Vec<StatusProblem>,
    /// Requests that wait at the gateways that responded; `None` if none did.
    #[serde(default)]
    pub gateway_queue: Option<u64>,
}

/// Whether a model takes requests, from worst to best.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum ModelState {
    /// Requests fail.
    Unavailable,
    /// Requests wait for an engine to resume.
    Paused,
    /// Requests are served.
    Serving,
    /// Requests wait for an engine to wake.
    Asleep,
    /// Requests wait for the planner to start a worker.
    ScaledToZero,
}

/// The workers and load of one model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelStatus {
    /// Served model name.
    pub name: String,
    /// Whether the model takes requests.
    pub state: ModelState,
    /// Number of workers in any phase.
    pub workers: usize,
    /// Number of workers that are routable and not ejected.
    pub serving: usize,
    /// Number of routable model versions.
    pub versions: usize,
    /// Sequences in the workers' batches. Like the next fields, `None` if no router reports it.
    pub running: Option<u32>,
    /// Sequences in the queues of the workers and their engines.
    pub waiting: Option<u32>,
    /// Requests sent to workers in the last minute.
    pub requests: Option<u32>,
    /// Requests that failed on a worker in the last minute.
    pub errors: Option<u32>,
    /// Number of registered LoRA adapters.
    pub adapters: usize,
    /// Number of those that a worker has loaded.
    pub loaded_adapters: usize,
    /// The version of the weights that the workers should have.
    pub weights_version: u64,
    /// The stage of the latest weight update.
    pub update_stage: Option<UpdateStage>,
    /// What chats get on every version. Empty unless a remote engine generates them.
    pub capabilities: Vec<Capability>,
}

/// A part of the cluster that does not serve normally.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusProblem {
    /// The health of a cluster with only this problem.
    pub impact: ClusterHealth,
    /// `role`, `model`, `update`, `adapter`, `writer`, `store`, `node`, `gateway`, `router`,
    /// `worker`, `request` or `tenant`.
    pub kind: String,
    /// The name of the role, model, node or worker, or the request's ID.
    pub name: String,
    /// One word, such as `starting`, `draining`, `down` or `ejected`.
    pub state: String,
    /// An explanation for operators.
    pub reason: String,
}

/// What the queried node knows about the cluster.
pub(super) struct StatusInputs<'a> {
    pub(super) observer: &'a NodeId,
    /// Whether running peers may have yet to find the observer.
    pub(super) has_just_restarted: bool,
    pub(super) snapshot: &'a Snapshot,
    pub(super) catalog: &'a Catalog,
    pub(super) workers: &'a [WorkerRow],
    pub(super) losses: &'a [Loss],
    pub(super) missing_routers: &'a [NodeFailure],
    pub(super) missing_gateways: &'a [NodeFailure],
    pub(super) quarantine: &'a [QuarantinedRequest],
    pub(super) confined: &'a [ConfinedTenant],
    pub(super) gateway_queue: Option<u64>,
    pub(super) router_queue: Option<u64>,
    /// The waiting sequences of the workers that no router lists, by name.
    pub(super) unrouted_queues: &'a BTreeMap<String, u32>,
}

impl StatusInputs<'_> {
    pub(super) fn summarize(&self) -> ClusterStatus {
        let nodes = node_rows(self.snapshot, self.observer, None);
        let roles = nodes.iter().flat_map(|node| node.roles.clone());
        let models = self.summarize_models();
        let actor_kinds = self.count_actor_hosts();

        let mut problems = Vec::new();
        // A cluster that only hosts actors needs no worker, gateway or router.
        if !models.is_empty() || actor_kinds.is_empty() {
            problems.extend(problems::check_roles(self, &models));
        }
        problems.extend(models.iter().filter_map(problems::check_model));
        problems.extend(self.losses.iter().map(problems::lost_instance));
        problems.extend(problems::check_prefill_pools(self));
        problems.extend(problems::check_versions(self.catalog));
        problems.extend(problems::check_updates(self.catalog));
        problems.extend(problems::check_adapters(self.catalog));
        problems.extend(problems::check_aliases(self.catalog));
        problems.extend(problems::check_writer(self.catalog, self.snapshot));
        problems.extend(problems::check_stores(self.snapshot));
        problems.extend(problems::check_evictions(self.snapshot));
        problems.extend(problems::check_nodes(self.snapshot, &nodes));
        problems.extend(problems::check_unresponsive(self));
        problems.extend(problems::check_workers(self));
        problems.extend(listed_servers::check(self.snapshot));
        problems.extend(self.quarantine.iter().map(problems::quarantined_request));
        problems.extend(self.confined.iter().map(problems::confined_tenant));
        problems::sort_by_urgency(&mut problems);

        let worst = problems.iter().map(|problem| problem.impact).max();
        ClusterStatus {
            health: worst.unwrap_or(ClusterHealth::Healthy),
            observer: self.observer.to_string(),
            nodes: nodes.len(),
            roles: roles.counts().into_iter().collect(),
            router_queue: self.router_queue,
            models,
            actor_kinds,
            problems,
            gateway_queue: self.gateway_queue,
        }
    }

    fn summarize_models(&self) -> Vec<ModelStatus> {
        let routable = self.catalog.workers();
        let routable: BTreeSet<_> = routable.map(|(_, worker)| worker.id.to_string()).collect();

        let announced = self.workers.iter().map(|row| &row.stats.model);
        let lost = self.losses.iter().filter_map(|loss| match &loss.duty {
            Duty::Worker(model) => Some(model),
            Duty::Gateway | Duty::Router => None,
        });
        let names = announced.chain(lost).chain(&self.catalog.on_demand);
        let names: BTreeSet<_> = names.collect();
        let summarize = |name| self.summarize_model(name, &routable);
        names.into_iter().map(summarize).collect()
    }

    fn summarize_model(&self, name: &ModelId, routable: &BTreeSet<String>) -> ModelStatus {
        let workers = || self.workers.iter().filter(|row| row.stats.model == *name);
        let is_asleep = workers().any(|row| row.phase.as_deref() == Some("asleep"));
        let state = if self.catalog.serves(name) {
            ModelState::Serving
        } else if is_asleep && self.catalog.is_paused(name) {
            ModelState::Asleep
        } else if self.catalog.is_paused(name) {
            ModelState::Paused
        } else if self.catalog.needs_cold_start(name) {
            ModelState::ScaledToZero
        } else {
            ModelState::Unavailable
        };

        let serving = workers()
            .filter(|row| routable.contains(&row.stats.worker))
            .filter(|row| row.stats.ejection.is_none());
        let reports = || workers().filter(|row| row.is_routed).map(|row| &row.stats);
        let queues = workers().filter_map(|row| match row.is_routed {
            true => Some(row.stats.waiting),
            false => self.unrouted_queues.get(&row.stats.worker).copied(),
        });

        let update = self.catalog.weight_update(name);
        let adapters = (self.catalog.desired.adapters.iter())
            .filter(|(_, adapter)| adapter.model == *name)
            .map(|(name, adapter)| AdapterRow::new(name, adapter, self.catalog))
            .collect_vec();
        let loaded = adapters.iter().filter(|row| !row.workers.is_empty());

        ModelStatus {
            name: name.to_string(),
            state,
            workers: workers().count(),
            serving: serving.count(),
            versions: self.catalog.versions(name).count(),
            running: reports().map(|stats| stats.running).sum1(),
            waiting: queues.sum1(),
            requests: reports().map(|stats| stats.requests).sum1(),
            errors: reports().map(|stats| stats.errors).sum1(),
            adapters: adapters.len(),
            loaded_adapters: loaded.count(),
            weights_version: update.map_or(0, |update| update.desired().tag.version),
            update_stage: update.map(|update| update.stage),
            capabilities: self.list_capabilities(name),
        }
    }

    fn pools(&self, name: &ModelId) -> Vec<Pool<'_>> {
        let versions = self
            .catalog
            .models
            .iter()
            .filter(|(id, _)| id.name == *name);
        let pools = versions.map(|(_, model)| Pool {
            processing: model.card.processing,
            codec: model.codec(),
            workers: model.workers.iter().map(|worker| worker.status()).collect(),
        });
        pools.collect()
    }

    fn list_capabilities(&self, name: &ModelId) -> Vec<Capability> {
        let mut merged: Vec<Capability> = Vec::new();
        for capability in self.pools(name).iter().flat_map(Pool::list_capabilities) {
            match merged.iter_mut().find(|it| it.name == capability.name) {
                Some(known) if known.is_on => *known = capability,
                Some(_) => {}
                None => merged.push(capability),
            }
        }

        let failover = merged.iter_mut().find(|it| it.name == FAILOVER && it.is_on);
        if let Some(failover) = failover
            && let Some(lone) = versions::find_lone_workers(self.catalog, name).first()
        {
            failover.is_on = false;
            failover.reason = Some(format!("{}: {}", lone.worker.id, lone.reason));
        }
        merged
    }

    fn count_actor_hosts(&self) -> BTreeMap<String, usize> {
        let services = self.snapshot.routable(InstanceKind::Service);
        let kinds = services.filter_map(|(_, instance, _)| {
            let endpoint = instance.endpoint.as_str();
            endpoint.strip_prefix(ACTOR_ENDPOINT_PREFIX)
        });
        let kinds = kinds.filter(|kind| !kind.starts_with(BUILT_IN_KIND_PREFIX));
        kinds.map(str::to_owned).counts().into_iter().collect()
    }
}
