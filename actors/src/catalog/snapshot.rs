//! A snapshot of the routable models and their workers, derived from service discovery.
//!
//! Model listing, indexing and routing share this view. A worker is included once it is routable
//! and its model card has been fetched. Workers are grouped by model version.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use starling_ids::{Incarnation, ModelId, NodeId, WorkerId};
use starling_protocol::adapters::{RegisteredAdapter, split_versioned, versioned_name};
use starling_protocol::codec::CodecReport;
use starling_protocol::constraints::{RoutingConstraints, WorkerAttributes};
use starling_protocol::desired_state::DesiredState;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::model::{
    EngineLimits, ModelCard, ModelVersion, ServedModel, VersionedModel,
};
use starling_protocol::status::WorkerStatus;
use starling_protocol::weights::WeightUpdate;

/// The maximum number of partitions per model.
pub const MAX_PARTITIONS: u32 = 64;

/// How long a request waits for temporarily unreachable workers. Long enough to reconnect to their
/// node or for gossip to declare it dead.
pub(crate) const MODEL_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The SHA-256 digest that addresses a blob in the cluster's blob store.
pub type Sha256Digest = [u8; 32];

/// A routable worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogWorker {
    /// The worker's node and index.
    pub id: WorkerId,
    /// Distinguishes restarts of the worker.
    pub incarnation: Incarnation,
    /// The engine's batch and KV cache limits.
    pub limits: EngineLimits,
    /// Prefill, decode or aggregated.
    pub role: WorkerRole,
    /// Whether the node failed a SWIM probe or the engine has stalled. Suspect workers are selected
    /// only as a last resort.
    pub suspect: bool,
    /// The labels of the worker's node, and the worker's status.
    pub attributes: Arc<WorkerAttributes>,
}

impl CatalogWorker {
    /// Returns what the worker has published.
    pub fn status(&self) -> &WorkerStatus {
        &self.attributes.status
    }

    fn can_replace(&self, worker: &Self) -> bool {
        let adapters: BTreeSet<_> = self.status().advertised_adapters().collect();
        !self.suspect
            && self.role == worker.role
            && (self.status().num_adapter_slots > 0 || worker.status().num_adapter_slots == 0)
            && RoutingConstraints::default().allows(&self.id, &self.attributes)
            && worker
                .status()
                .advertised_adapters()
                .all(|adapter| adapters.contains(&adapter))
    }
}

/// What a node reports about a worker's engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CatalogEngine {
    /// See [`WorkerStatus::epoch`]; 0 if unknown.
    pub epoch: u64,
    /// Whether the engine has failed, has stalled or is starting.
    pub is_down: bool,
    /// See [`WorkerStatus::is_in_process`].
    pub is_in_process: bool,
}

/// A model version and its workers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogModel {
    /// The card shared by all workers of this version.
    pub card: ModelCard,
    /// The tokenizer bundle advertised by the first worker. Workers with the same card have the
    /// same tokenizer.
    pub bundle: Option<Sha256Digest>,
    /// The workers, sorted by ID; never empty.
    pub workers: Vec<CatalogWorker>,
}

impl CatalogModel {
    /// Summarizes the workers that satisfy `is_eligible`.
    pub fn summarize(
        &self,
        version: ModelVersion,
        is_eligible: impl Fn(&CatalogWorker) -> bool,
    ) -> ServedModel {
        let mut summary = ServedModel {
            card: self.card.clone(),
            version,
            workers: 0,
            capacity: 0,
            codec: self.codec(),
        };
        for worker in self.workers.iter().filter(|worker| is_eligible(worker)) {
            summary.workers += 1;
            if !worker.suspect && worker.role.can_decode() {
                summary.capacity = summary.capacity.saturating_add(worker.limits.max_num_seqs);
            }
        }
        summary
    }

    /// Returns what holds for the codecs of all workers that decode.
    pub fn codec(&self) -> CodecReport {
        let reports = self.decoders().map(|worker| worker.status().codec);
        reports.reduce(CodecReport::merge).unwrap_or_default()
    }

    /// Like [`Self::summarize`], for one request. If the engines have different parsers, as during
    /// a rollout, the codec is that of one kind, chosen by conversation in proportion to its workers.
    fn summarize_for(
        &self,
        version: ModelVersion,
        constraints: &RoutingConstraints,
    ) -> ServedModel {
        let allows = constraints.matcher();
        let is_eligible = |worker: &CatalogWorker| allows(&worker.id, &worker.attributes);
        let mut summary = self.summarize(version, is_eligible);

        let parsers = |worker: &CatalogWorker| worker.status().codec.parsers;
        let is_uniform = self
            .decoders()
            .all(|it| parsers(it) == summary.codec.parsers);
        if is_uniform || !summary.codec.has_token_routes {
            return summary;
        }

        // In this order, a conversation changes its parsers only once in a rollout.
        let mut decoders = Vec::from_iter(self.decoders().filter(|it| is_eligible(it)));
        decoders.sort_by_key(|it| parsers(it));
        let fraction = constraints.conversation.unwrap_or(0) >> 32;
        if let Some(chosen) = decoders.get(((fraction * decoders.len() as u64) >> 32) as usize) {
            let similar = decoders.iter().filter(|it| parsers(it) == parsers(chosen));
            let reports = similar.map(|worker| worker.status().codec);
            summary.codec = reports.fold(chosen.status().codec, CodecReport::merge);
        }
        summary
    }

    fn decoders(&self) -> impl Iterator<Item = &CatalogWorker> {
        let workers = self.workers.iter();
        workers.filter(|worker| worker.role.can_decode())
    }

    /// Returns whether the workers can run both phases of a request. A single-phase decode worker
    /// needs a prefill worker in its native disaggregation group.
    pub fn can_serve(&self) -> bool {
        self.workers.iter().any(|worker| self.can_finish_on(worker))
    }

    /// Returns whether `worker` can decode a request, alone or with a prefill worker.
    pub fn can_finish_on(&self, worker: &CatalogWorker) -> bool {
        !worker.status().is_single_phase
            || (worker.role.can_decode() && self.prefill_partners(worker).next().is_some())
    }

    /// Iterates over the prefill workers in the native disaggregation group of `decode`.
    pub fn prefill_partners(&self, decode: &CatalogWorker) -> impl Iterator<Item = &CatalogWorker> {
        self.workers.iter().filter(|other| {
            other.id != decode.id
                && other.role.can_prefill()
                && other.status().native_group == decode.status().native_group
        })
    }

    /// Returns whether a worker satisfies `constraints`.
    pub fn has_eligible_worker(&self, constraints: &RoutingConstraints) -> bool {
        let allows = constraints.matcher();
        let mut workers = self.workers.iter();
        workers.any(|worker| allows(&worker.id, &worker.attributes))
    }

    /// Returns the LoRA adapters that at least one worker has loaded.
    pub fn adapters(&self) -> BTreeSet<&str> {
        self.workers
            .iter()
            .flat_map(|worker| worker.status().advertised_adapters())
            .map(|(name, _)| name)
            .collect()
    }

    /// Returns the digest of the adapter that `constraints` require. If eligible workers have
    /// different weights under that name, `key` selects a digest in proportion to its workers.
    pub fn select_adapter_digest<'a>(
        &'a self,
        constraints: &'a RoutingConstraints,
        key: u64,
    ) -> Option<&'a str> {
        let adapter = constraints.adapter.as_deref()?;
        if let Some((_, digest)) = split_versioned(adapter) {
            return Some(digest);
        }

        let allows = constraints.matcher();
        let mut workers: Vec<_> = self
            .workers
            .iter()
            .filter(|worker| allows(&worker.id, &worker.attributes))
            .collect();
        let is_preferred = |worker: &&CatalogWorker| !worker.suspect && worker.role.can_decode();
        if workers.iter().any(is_preferred) {
            workers.retain(is_preferred);
        }
        let worker = workers[key.checked_rem(workers.len() as u64)? as usize];
        worker
            .status()
            .advertised_adapters()
            .find_map(|(name, digest)| (name == adapter).then_some(digest))
    }
}

/// The models, workers and router shards visible from this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Catalog {
    /// Model versions with at least one routable worker.
    pub models: BTreeMap<VersionedModel, CatalogModel>,
    /// Workers that are not routable because they are paused, asleep or updating, by version.
    /// Requests wait for them.
    pub paused: BTreeMap<VersionedModel, CatalogModel>,
    /// Workers that are draining, by version. They take only what remains of responses that began
    /// on their version.
    pub draining: BTreeMap<VersionedModel, CatalogModel>,
    /// The nodes that are not unreachable. An overloaded node may be suspect, but still reports.
    pub nodes: BTreeSet<(NodeId, Incarnation)>,
    /// The engines of all workers, routable or not, on [`Self::nodes`].
    pub engines: BTreeMap<(WorkerId, Incarnation), CatalogEngine>,
    /// Workers excluded from the catalog, with the reason.
    pub rejected: Vec<(WorkerId, String)>,
    /// Nodes with a live router shard.
    pub routers: Vec<NodeId>,
    /// Router nodes that failed a SWIM probe.
    pub suspect_routers: Vec<NodeId>,
    /// The partition count of each model that is routed by several shards.
    pub partitions: BTreeMap<ModelId, u32>,
    /// Models advertised by any worker, routable or not.
    pub announced: BTreeSet<ModelId>,
    /// Models that a planner scales to and from zero, with or without workers now.
    pub on_demand: BTreeSet<ModelId>,
    /// LoRA adapters advertised by any worker, routable or not, with their base models. A model that
    /// has recently lost all its workers keeps its adapters.
    pub adapter_parents: BTreeMap<String, BTreeSet<ModelId>>,
    /// The models that any worker, routable or not, serves under each alias or pattern.
    pub aliases: BTreeMap<String, BTreeSet<ModelId>>,
    /// The registered adapters and the weight updates.
    pub desired: Arc<DesiredState>,
    /// Models with a serving worker that should become routable within seconds, once this node has
    /// a connection to it, its discovery record and its model card. Also those with a new worker for a
    /// listed server.
    pub pending_models: BTreeSet<ModelId>,
    /// Models with a listed server that another node would take over.
    pub standby_models: BTreeSet<ModelId>,
    /// Serving workers that are unroutable only because the connection to their node is down. Their
    /// state is retained until service discovery reports a change.
    pub disconnected: BTreeSet<(WorkerId, Incarnation)>,
    /// Whether this node is still fetching its peers' discovery records and knows no model yet.
    pub is_syncing: bool,
    /// Model cards that have not been fetched. Their workers are excluded meanwhile.
    pub missing_cards: BTreeSet<Sha256Digest>,
}

impl Catalog {
    /// Iterates over all workers with their model cards.
    pub fn workers(&self) -> impl Iterator<Item = (&ModelCard, &CatalogWorker)> {
        self.models
            .values()
            .flat_map(|model| std::iter::repeat(&model.card).zip(&model.workers))
    }

    /// Iterates over the routable versions of a model.
    pub fn versions(
        &self,
        name: &ModelId,
    ) -> impl Iterator<Item = (ModelVersion, &CatalogModel)> + use<'_> {
        versions_in(&self.models, name)
    }

    /// Iterates over the versions of a model that have [paused](Self::paused) workers.
    pub fn paused_versions(
        &self,
        name: &ModelId,
    ) -> impl Iterator<Item = (ModelVersion, &CatalogModel)> + use<'_> {
        versions_in(&self.paused, name)
    }

    /// Iterates over the routable and then the paused versions of a model. A version may be both.
    pub fn live_versions(
        &self,
        name: &ModelId,
    ) -> impl Iterator<Item = (ModelVersion, &CatalogModel)> + use<'_> {
        self.versions(name).chain(self.paused_versions(name))
    }

    /// Iterates over the routable and then the paused workers of a model.
    pub fn live_workers(&self, name: &ModelId) -> impl Iterator<Item = &CatalogWorker> + use<'_> {
        self.live_versions(name)
            .flat_map(|(_, model)| &model.workers)
    }

    /// Returns the LoRA adapters of a model that are registered for `tenant`, or that a live worker
    /// has.
    pub fn adapters(&self, model: &ModelId, tenant: &str) -> BTreeSet<&str> {
        let registered = (self.desired.adapters.iter())
            .filter(|(_, adapter)| adapter.model == *model && adapter.is_visible_to(tenant))
            .map(|(name, _)| name.as_str());
        let loaded = self
            .live_versions(model)
            .flat_map(|(_, version)| version.adapters());
        registered.chain(loaded).collect()
    }

    /// Returns the adapter that is registered for `model` as `name`.
    pub fn registered_adapter(&self, model: &ModelId, name: &str) -> Option<&RegisteredAdapter> {
        let adapter = self.desired.adapters.get(name)?;
        (adapter.model == *model).then_some(adapter)
    }

    /// Returns the latest weight update of a model, unless all its workers started from another
    /// checkpoint.
    pub fn weight_update(&self, model: &ModelId) -> Option<&WeightUpdate> {
        let update = self.desired.weights.get(model)?;
        let mut workers = self.live_workers(model).peekable();
        let applies = workers.peek().is_none()
            || workers.any(|worker| update.applies_to(worker.status().startup_weights.as_deref()));
        applies.then_some(update)
    }

    /// Iterates over the [paused](Self::paused) workers.
    pub fn paused_workers(&self) -> impl Iterator<Item = &CatalogWorker> {
        self.paused.values().flat_map(|model| &model.workers)
    }

    /// Iterates over the workers of a model that are asleep and wake on request.
    pub fn sleepers(&self, name: &ModelId) -> impl Iterator<Item = (ModelVersion, &CatalogWorker)> {
        self.paused_versions(name)
            .flat_map(|(version, model)| std::iter::repeat(version).zip(&model.workers))
            .filter(|(_, worker)| worker.status().wakes_on_request)
    }

    /// Returns whether a model cannot serve until a [paused](Self::paused) worker resumes.
    pub fn is_paused(&self, name: &ModelId) -> bool {
        self.paused_versions(name).next().is_some() && !self.serves(name)
    }

    /// Returns the versions of a model that have a routable worker satisfying `constraints`, or else
    /// a paused one. If none has, returns all versions with recent enough weights, so that the
    /// router can report which constraint failed.
    pub fn eligible_versions(
        &self,
        name: &ModelId,
        constraints: &RoutingConstraints,
    ) -> Vec<ServedModel> {
        let mut constraints = Cow::Borrowed(constraints);
        if let Some(adapter) = &constraints.adapter
            && let Some(registered) = self.registered_adapter(name, adapter)
        {
            constraints.to_mut().adapter = Some(versioned_name(adapter, &registered.digest));
            constraints
                .to_mut()
                .adapter_base
                .clone_from(&registered.base);
        }

        let min_version = constraints.min_weights_version;
        let mut versions: Vec<_> = self
            .versions(name)
            .filter(|(_, model)| model.card.weights.version >= min_version)
            .map(|(version, model)| model.summarize_for(version, &constraints))
            .collect();
        if versions.iter().any(|served| served.workers > 0) {
            versions.retain(|served| served.workers > 0);
            return versions;
        }

        let paused: Vec<_> = self
            .paused_versions(name)
            .map(|(version, model)| model.summarize_for(version, &constraints))
            .filter(|served| served.workers > 0 && served.card.weights.version >= min_version)
            .collect();
        if paused.is_empty() { versions } else { paused }
    }

    /// Returns whether any version of a model has a routable worker.
    pub fn has_workers(&self, name: &ModelId) -> bool {
        self.versions(name).next().is_some()
    }

    /// Returns whether any version of a model has routable workers for both prefill and decode.
    pub fn serves(&self, name: &ModelId) -> bool {
        self.versions(name).any(|(_, model)| model.can_serve())
    }

    /// Returns whether a model cannot serve, but a planner starts its workers on request.
    pub fn needs_cold_start(&self, name: &ModelId) -> bool {
        self.on_demand.contains(name) && !self.serves(name)
    }

    /// Returns the nodes that may lead a planner or own a quota: healthy routers or, if there are
    /// none, those suspected to have failed.
    pub fn live_routers(&self) -> &[NodeId] {
        if self.routers.is_empty() {
            &self.suspect_routers
        } else {
            &self.routers
        }
    }

    /// Returns whether this version has no routable worker while another version of the model does.
    pub fn is_superseded(&self, model: &VersionedModel) -> bool {
        !self.models.contains_key(model) && self.has_workers(&model.name)
    }

    /// Returns the number of partitions of a model's requests.
    pub fn num_partitions(&self, model: &ModelId) -> u32 {
        self.partitions.get(model).copied().unwrap_or(1)
    }

    /// Returns whether another node has a healthy, untainted worker with the model version, role and
    /// LoRA adapters of `id`.
    pub fn has_replacement(&self, id: &WorkerId) -> bool {
        self.models.values().any(|model| {
            let Some(worker) = model.workers.iter().find(|worker| worker.id == *id) else {
                return false;
            };
            let mut others = model.workers.iter();
            others.any(|other| other.id.node != id.node && other.can_replace(worker))
        })
    }

    /// Returns whether an unroutable model may become routable shortly, so requests should wait for
    /// it.
    pub fn is_pending(&self, model: &ModelId) -> bool {
        let is_expected =
            self.pending_models.contains(model) || self.standby_models.contains(model);
        !self.serves(model) && (self.is_syncing || is_expected)
    }
}

fn versions_in<'a>(
    models: &'a BTreeMap<VersionedModel, CatalogModel>,
    name: &ModelId,
) -> impl Iterator<Item = (ModelVersion, &'a CatalogModel)> + use<'a> {
    let bound = |version| VersionedModel {
        name: name.clone(),
        version: ModelVersion(version),
    };
    models
        .range(bound(0)..=bound(u64::MAX))
        .map(|(key, model)| (key.version, model))
}
