//! Finds the workers that are alone in their model version, and names what sets each apart.

use itertools::Itertools;
use starling_actors::catalog::snapshot::{Catalog, CatalogWorker};
use starling_ids::ModelId;
use starling_protocol::constraints::{REVISION_LABEL, WEIGHTS_ID_LABEL};
use starling_protocol::model::ModelCard;

use super::capabilities::is_remote;

/// A worker whose streams cannot fail over, although its model has other workers.
pub(super) struct LoneWorker<'a> {
    pub(super) worker: &'a CatalogWorker,
    /// What differs, and then the remedy.
    pub(super) reason: String,
}

#[derive(Clone, Copy)]
struct Member<'a> {
    card: &'a ModelCard,
    worker: &'a CatalogWorker,
}

impl<'a> Member<'a> {
    /// Returns the parts of the model version, by the names that operators know.
    fn properties(self) -> [(&'static str, String); 9] {
        let card = self.card;
        let revision = self.worker.attributes.labels.get(REVISION_LABEL);
        let tokenizer = card.bundle_digest.chars().take(12).collect();
        [
            ("engine", card.architecture.clone()),
            ("weights", self.weights().to_owned()),
            ("weight update", card.weights.to_string()),
            ("dtype, quantization or overrides", self.config().to_owned()),
            ("tokenizer, chat template or defaults", tokenizer),
            ("context length", card.context_length.to_string()),
            ("block size", card.block_size.to_string()),
            ("--processing", <&str>::from(card.processing).to_owned()),
            ("revision label", revision.cloned().unwrap_or_default()),
        ]
    }

    fn config(self) -> &'a str {
        let config = self.worker.status().model_config.as_deref();
        config.unwrap_or_default()
    }

    /// A remote engine's checkpoint ends with the digest of its model configuration.
    fn weights(self) -> &'a str {
        let checkpoint = self.card.checkpoint.as_str();
        let weights = checkpoint.strip_suffix(self.config());
        weights.unwrap_or(checkpoint).trim_end()
    }

    fn list_differences(self, other: Self) -> Vec<String> {
        let or_none = |value: String| match value.is_empty() {
            true => "none".to_owned(),
            false => value,
        };
        let pairs = self.properties().into_iter().zip(other.properties());
        pairs
            .filter(|(own, others)| own != others)
            .map(|((name, own), (_, others))| {
                format!("{name} ({} vs {})", or_none(own), or_none(others))
            })
            .collect()
    }

    fn explain(self, other: Self) -> String {
        let mut differences = self.list_differences(other).join(", ");
        if differences.is_empty() {
            differences = "the engine's numerical settings".to_owned();
        }

        let mut reason = format!(
            "no failover, because it differs from {} in {differences}; make them equal, or add a worker like it",
            other.worker.id
        );
        if self.weights() != other.weights() && is_remote(self.worker.status()) {
            reason +=
                &format!(". For equal weights, give both nodes --label {WEIGHTS_ID_LABEL}=NAME");
        }
        reason
    }
}

/// Lists nothing during a weight update, which moves the workers to the next version one by one.
pub(super) fn find_lone_workers<'a>(catalog: &'a Catalog, model: &ModelId) -> Vec<LoneWorker<'a>> {
    let update = catalog.weight_update(model);
    if update.is_some_and(|update| update.is_running()) {
        return Vec::new();
    }

    // A paused worker counts as a peer, because a stream waits for it.
    let members = catalog.live_versions(model).flat_map(|(version, served)| {
        let card = &served.card;
        let decoders = served.workers.iter().filter(|it| it.role.can_decode());
        decoders.map(move |worker| (version, Member { card, worker }))
    });
    let mut versions = Vec::from_iter(members.into_group_map().into_values());
    versions.sort_by_key(|members| &members[0].worker.id);

    let explain = |member: Member<'a>| {
        let others = versions.iter().map(|members| members[0]);
        let closest = others
            .filter(|other| other.worker.id != member.worker.id)
            .min_by_key(|other| member.list_differences(*other).len())?;
        Some(LoneWorker {
            worker: member.worker,
            reason: member.explain(closest),
        })
    };
    let lone_versions = versions.iter().filter(|members| members.len() == 1);
    lone_versions.filter_map(|it| explain(it[0])).collect()
}
