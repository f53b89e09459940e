//! Which models can be asked for now, and which workers serve them: a pure reading of the directory.
//!
//! Called by the client, the indexer and the router shard, so that what is listed, what is indexed and what is
//! routed are one and the same. A worker counts when it is routable by the directory's one rule
//! and its card is here. Workers are grouped by model version. Never: loads, which are not in the directory.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;

use starling_ids::Incarnation;
use starling_ids::ModelId;
use starling_ids::NodeId;
use starling_ids::WorkerId;
use starling_protocol::model::EngineLimits;
use starling_protocol::model::ModelCard;
use starling_protocol::model::ModelVersion;

use starling_protocol::constraints::ADAPTER;
use starling_protocol::constraints::Labels;
use starling_protocol::constraints::Wishes;
use starling_protocol::disagg::Role;
use starling_protocol::model::ServedModel;
use starling_protocol::model::VersionedModel;

/// A worker's label, of the value `off`, that says that it tells nothing of its blocks.
pub const SILENT: &str = "kv-events";

/// The worker label that holds its [`ModelVersion`].
pub const MODEL_VERSION: &str = "model-version";

/// A router's label of this beginning, and a model's name after it, tells over how many slots that one's decisions should be
/// spread.
pub const PARTS: &str = "parts.";

/// The SHA-256 digest that addresses a blob in the cluster's blob store.
pub type Sha256Digest = [u8; 32];

/// A worker that can be asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogWorker {
    /// Who.
    pub id: WorkerId,
    /// In which life.
    pub incarnation: Incarnation,
    /// Bounds of its engine.
    pub limits: EngineLimits,
    /// What it is for.
    pub role: Role,
    /// Its node failed a probe and may refute: taken only when no other worker is left.
    pub suspect: bool,
    /// Labels of its node and its own.
    pub labels: Arc<Labels>,
}

impl CatalogWorker {
    /// Whether it tells nothing of its blocks, so that what it holds must be guessed.
    #[must_use]
    pub fn silent(&self) -> bool {
        self.labels.get(SILENT).is_some_and(|value| value == "off")
    }
}

/// A model version and its workers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogModel {
    /// The card shared by all workers of this version.
    pub card: ModelCard,
    /// The blob with its tokenizer, as the first worker names it; all hold the same text under the card's digest.
    pub bundle: Option<Sha256Digest>,
    /// Sorted by id, at least one.
    pub workers: Vec<CatalogWorker>,
}

impl CatalogModel {
    /// Summarizes the workers that satisfy `is_eligible`.
    pub fn summarize(&self, version: ModelVersion, is_eligible: impl Fn(&CatalogWorker) -> bool) -> ServedModel {
        let mut served = ServedModel { card: self.card.clone(), version, workers: 0, capacity: 0 };
        for worker in self.workers.iter().filter(|worker| is_eligible(worker)) {
            served.workers += 1;
            if !worker.suspect && worker.role.decodes() {
                served.capacity = served.capacity.saturating_add(worker.limits.sequences_max);
            }
        }
        served
    }

    /// LoRA adapters that some worker of it has.
    #[must_use]
    pub fn adapters(&self) -> BTreeSet<&str> {
        let labels = self.workers.iter().flat_map(|worker| worker.labels.keys());
        labels.filter_map(|key| key.strip_prefix(ADAPTER)).collect()
    }
}

/// All that can be asked for now.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Catalog {
    /// Model versions with at least one routable worker.
    pub models: BTreeMap<VersionedModel, CatalogModel>,
    /// Serving workers left out, each with a sentence why.
    pub refused: Vec<(WorkerId, String)>,
    /// Nodes with a live router shard.
    pub routers: Vec<NodeId>,
    /// Nodes with a router shard that failed a probe and may refute.
    pub routers_suspect: Vec<NodeId>,
    /// Models whose decisions are spread over several shards, and over how many.
    pub parts: BTreeMap<ModelId, u32>,
    /// Models that some worker names, whether it can be asked now or not.
    pub announced: BTreeSet<ModelId>,
    /// Models of workers that serve and cannot be asked from here yet: no link leads to them now, or the rest of their record
    /// or their card is on its way. It is known what they wait for, and that it takes seconds at most.
    pub awaited: BTreeSet<ModelId>,
    /// Serving workers that cannot be asked from here only because no link leads to them now: what is known of them stays so
    /// until the directory says more.
    pub cut_off: BTreeSet<(WorkerId, Incarnation)>,
    /// Records of members have not come yet, and no model is known so far.
    pub blank: bool,
    /// Cards of serving workers that are not here yet; their workers are left out until they are.
    pub missing: BTreeSet<Sha256Digest>,
}

impl Catalog {
    /// Every worker with its model's card.
    pub fn workers(&self) -> impl Iterator<Item = (&ModelCard, &CatalogWorker)> {
        self.models.values().flat_map(|model| model.workers.iter().map(move |worker| (&model.card, worker)))
    }

    /// Iterates over the routable versions of a model.
    pub fn versions(&self, name: &ModelId) -> impl Iterator<Item = (ModelVersion, &CatalogModel)> + use<'_> {
        let bound = |version| VersionedModel { name: name.clone(), version: ModelVersion(version) };
        self.models.range(bound(0)..=bound(u64::MAX)).map(|(key, model)| (key.version, model))
    }

    /// Returns the versions of a model that have a worker satisfying `constraints`. If none has, returns all versions,
    /// so that the router can report which constraint failed.
    #[must_use]
    pub fn eligible_versions(&self, name: &ModelId, constraints: &Wishes) -> Vec<ServedModel> {
        let is_eligible = |worker: &CatalogWorker| constraints.allow(&worker.id, &worker.labels);
        let mut versions: Vec<_> =
            self.versions(name).map(|(version, model)| model.summarize(version, is_eligible)).collect();
        if versions.iter().any(|served| served.workers > 0) {
            versions.retain(|served| served.workers > 0);
        }
        versions
    }

    /// Returns whether any version of a model is routable.
    #[must_use]
    pub fn serves(&self, name: &ModelId) -> bool {
        self.versions(name).next().is_some()
    }

    /// Returns whether this version has no routable worker while another version of the model does.
    #[must_use]
    pub fn is_superseded(&self, model: &VersionedModel) -> bool {
        !self.models.contains_key(model) && self.serves(&model.name)
    }

    /// Over how many slots a model's decisions are spread.
    #[must_use]
    pub fn parts_of(&self, model: &ModelId) -> u32 {
        self.parts.get(model).copied().unwrap_or(1)
    }

    /// Whether a model cannot be asked for now, but in a moment: a request for it should wait for that moment.
    #[must_use]
    pub fn may_come(&self, model: &ModelId) -> bool {
        !self.serves(model) && (self.blank || self.awaited.contains(model))
    }
}
