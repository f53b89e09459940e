//! Per-request routing constraints: a pinned worker, label selectors, taint tolerations, revision
//! and LoRA adapter.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_ids::WorkerId;
pub use starling_ids::{LabelSelector, SelectorError};

use crate::adapters::{ADAPTER_SLOTS_LABEL, is_on_demand};

/// A worker's node labels merged with its instance labels.
pub type Labels = BTreeMap<String, String>;

/// Label holding the revision of a worker's model weights.
pub const REVISION_LABEL: &str = "revision";
/// A label `adapter.NAME=DIGEST` advertises the LoRA adapter `NAME`.
pub const ADAPTER_LABEL_PREFIX: &str = "adapter.";
/// A label `taint.NAME` excludes requests that do not tolerate `NAME`.
pub const TAINT_LABEL_PREFIX: &str = "taint.";
/// Marks a worker whose engine lacks the endpoint that takes media with token IDs.
pub const NO_TOKEN_MEDIA_LABEL: &str = "no-token-media";

/// Iterates over the names and digests of the LoRA adapters that `labels` advertise, except for
/// those loaded on demand.
pub fn advertised_adapters(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    labels.iter().filter_map(|(key, digest)| {
        let name = key.strip_prefix(ADAPTER_LABEL_PREFIX)?;
        (!is_on_demand(name)).then_some((name, digest.as_str()))
    })
}

/// Restricts which workers may serve a request. The default allows any untainted worker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingConstraints {
    /// Pins the request to this worker.
    pub worker: Option<WorkerId>,
    /// A [`LabelSelector`] expression. Empty matches every worker.
    pub selector: String,
    /// Tolerated taints; `*` tolerates all.
    pub tolerations: Vec<String>,
    /// Whether to include the decision record in the route reply.
    pub explain: bool,
    /// Required value of the worker's [`REVISION_LABEL`].
    pub revision: Option<String>,
    /// LoRA adapter that the worker must advertise.
    pub adapter: Option<String>,
    /// Required digest of `adapter`; `None` accepts any.
    pub adapter_digest: Option<String>,
    /// Maximum percentage of the model's concurrent sequences that the tenant may hold. The request
    /// queues while the tenant is at this cap.
    pub tenant_slots_percent: Option<u8>,
    /// Whether the engine tokenizes the prompt. The request's block hashes then match no KV event,
    /// and its blocks cannot be transferred.
    pub pass_through: bool,
    /// Identifies a conversation whose turns may differ in `pass_through`, within its tenant.
    #[serde(default)]
    pub conversation: Option<u64>,
    /// Excludes the workers with [`NO_TOKEN_MEDIA_LABEL`].
    #[serde(default)]
    pub token_media: bool,
    /// Excludes the model versions with older weights. A router sees only the selected version.
    #[serde(default)]
    pub min_weights_version: u64,
    /// Whether the cluster has other tenants, whom routers protect from this one's crashes.
    #[serde(default)]
    pub has_other_tenants: bool,
}

impl RoutingConstraints {
    /// Describes the constraints for a "no worker that ..." error. Returns `None` if unrestricted.
    pub fn describe(&self) -> Option<String> {
        let mut clauses = Vec::new();
        if let Some(worker) = &self.worker {
            clauses.push(format!("is {worker}"));
        }
        if !self.selector.is_empty() {
            clauses.push(format!("has the labels {:?}", self.selector));
        }
        if let Some(revision) = &self.revision {
            clauses.push(format!("has revision {revision:?}"));
        }
        if let Some(adapter) = &self.adapter {
            clauses.push(format!("has adapter {adapter:?}"));
        }
        (!clauses.is_empty()).then(|| clauses.join(" and "))
    }

    /// Returns whether a worker, selector, revision or adapter is required.
    pub fn is_restricted(&self) -> bool {
        self.worker.is_some()
            || !self.selector.is_empty()
            || self.revision.is_some()
            || self.adapter.is_some()
    }

    /// Returns whether the worker satisfies every constraint.
    pub fn allows(&self, worker: &WorkerId, labels: &Labels) -> bool {
        self.worker.as_ref().is_none_or(|pinned| pinned == worker)
            && self.tolerates(labels)
            && self.matches_revision(labels)
            && self.matches_adapter(labels)
            && self.matches_media(labels)
            && (self.selector.is_empty()
                || LabelSelector::parse(&self.selector)
                    .is_ok_and(|selector| selector.matches(labels)))
    }

    /// Returns whether `labels` match the required revision, if any.
    pub fn matches_revision(&self, labels: &Labels) -> bool {
        self.revision.is_none() || labels.get(REVISION_LABEL) == self.revision.as_ref()
    }

    /// Returns whether a worker with `labels` has or can load the required adapter, if any.
    pub fn matches_adapter(&self, labels: &Labels) -> bool {
        let Some(adapter) = &self.adapter else {
            return true;
        };
        if is_on_demand(adapter) {
            return labels.contains_key(ADAPTER_SLOTS_LABEL);
        }

        let required_digest = self.adapter_digest.as_deref();
        advertised_adapters(labels).any(|(name, digest)| {
            name == adapter && required_digest.is_none_or(|required| required == digest)
        })
    }

    /// Returns whether a worker with `labels` takes the request's media, if any.
    pub fn matches_media(&self, labels: &Labels) -> bool {
        !self.token_media || !labels.contains_key(NO_TOKEN_MEDIA_LABEL)
    }

    /// Returns whether every taint in `labels` is tolerated.
    pub fn tolerates(&self, labels: &Labels) -> bool {
        let is_tolerated = |taint: &str| {
            self.tolerations
                .iter()
                .any(|toleration| toleration == taint || toleration == "*")
        };
        labels
            .keys()
            .filter_map(|key| key.strip_prefix(TAINT_LABEL_PREFIX))
            .all(is_tolerated)
    }
}

#[cfg(test)]
mod tests {
    use starling_ids::NodeId;

    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn constraints_filter_workers() {
        let worker = |index| WorkerId {
            node: NodeId::new("n").expect("valid name"),
            index,
        };
        let tainted = labels(&[("taint.batch", "yes"), ("zone", "north")]);

        let unconstrained = RoutingConstraints::default();
        assert!(
            unconstrained.allows(&worker(0), &Labels::new())
                && !unconstrained.allows(&worker(0), &tainted)
        );
        assert_eq!(unconstrained.describe(), None);

        let tolerant = RoutingConstraints {
            tolerations: vec!["batch".to_owned()],
            selector: "zone=north".to_owned(),
            ..unconstrained.clone()
        };
        assert!(
            tolerant.allows(&worker(0), &tainted) && !tolerant.allows(&worker(0), &Labels::new())
        );
        assert!(
            RoutingConstraints {
                tolerations: vec!["*".to_owned()],
                ..unconstrained.clone()
            }
            .allows(&worker(0), &tainted)
        );

        let adapter = labels(&[("adapter.law", "yes"), ("adapterless", "yes")]);
        for (digest, is_allowed) in [("yes", true), ("other", false)] {
            let pinned = RoutingConstraints {
                adapter: Some("law".to_owned()),
                adapter_digest: Some(digest.to_owned()),
                ..RoutingConstraints::default()
            };
            assert_eq!(pinned.allows(&worker(0), &adapter), is_allowed);
        }

        let with_adapter = |name: &str| RoutingConstraints {
            adapter: Some(name.to_owned()),
            ..unconstrained.clone()
        };
        assert!(
            unconstrained.allows(&worker(0), &adapter)
                && with_adapter("law").allows(&worker(0), &adapter)
        );
        assert!(
            !with_adapter("less").allows(&worker(0), &adapter)
                && !with_adapter("law").allows(&worker(0), &Labels::new())
        );
        assert!(
            with_adapter("law").is_restricted()
                && with_adapter("law")
                    .describe()
                    .expect("constraints are set")
                    .contains("law")
        );

        let pinned = RoutingConstraints {
            worker: Some(worker(1)),
            ..unconstrained
        };
        assert!(
            pinned.allows(&worker(1), &Labels::new()) && !pinned.allows(&worker(0), &Labels::new())
        );
        assert!(
            pinned
                .describe()
                .expect("constraints are set")
                .contains("n/1")
        );
    }
}
