//! Per-request routing constraints: a pinned worker, label selectors, taint tolerations, revision
//! and LoRA adapter.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_ids::WorkerId;
pub use starling_ids::{LabelSelector, SelectorError};

use crate::adapters::is_on_demand;
use crate::status::WorkerStatus;
use crate::weights::is_same_base;

/// The labels that an operator has given a node.
pub type Labels = BTreeMap<String, String>;

/// Label holding the revision of a worker's model weights.
pub const REVISION_LABEL: &str = "revision";
/// Label by which an operator declares that remote engines have started with equal weights.
pub const WEIGHTS_ID_LABEL: &str = "weights-id";
/// The label that [`continues_across_weights`] reads.
pub const WEIGHT_CHANGES_LABEL: &str = "weight-changes";
/// A label `taint.NAME` excludes requests that do not tolerate `NAME`.
pub const TAINT_LABEL_PREFIX: &str = "taint.";

/// Returns whether a node's responses may continue on new weights, as RL rollouts do.
pub fn continues_across_weights(labels: &Labels) -> bool {
    labels
        .get(WEIGHT_CHANGES_LABEL)
        .is_some_and(|value| value == "continue")
}

/// What constraints and policies know of a worker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct WorkerAttributes {
    /// The labels of the worker's node. Selectors match only these.
    pub labels: Labels,
    /// What the worker has published.
    pub status: WorkerStatus,
}

impl From<WorkerStatus> for WorkerAttributes {
    fn from(status: WorkerStatus) -> Self {
        Self {
            labels: Labels::new(),
            status,
        }
    }
}

/// Restricts which workers may serve a request. The default allows any untainted worker.
///
/// Stored responses contain it, so a field that earlier ones lack needs a serde default.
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
    /// Excludes the workers with [`WorkerStatus::lacks_token_media`].
    #[serde(default)]
    pub token_media: bool,
    /// Excludes the model versions with older weights. A router sees only the selected version.
    #[serde(default)]
    pub min_weights_version: u64,
    /// Whether the cluster has other tenants, whom routers protect from this one's crashes.
    #[serde(default)]
    pub has_other_tenants: bool,
    /// The [parsers](crate::codec::CodecReport::parsers) that a worker needs in order to decode.
    #[serde(default)]
    pub parsers: Option<u32>,
    /// The [base](crate::adapters::RegisteredAdapter::base) of a registered `adapter`.
    #[serde(default)]
    pub adapter_base: Option<String>,
    /// Excludes the workers with a [`REVISION_LABEL`], because the response began on one without.
    #[serde(default)]
    pub lacks_revision: bool,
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
        if let Some(base) = &self.adapter_base {
            clauses.push(format!(
                "started with weights {base}, for which it was registered"
            ));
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
    pub fn allows(&self, worker: &WorkerId, attributes: &WorkerAttributes) -> bool {
        self.matcher()(worker, attributes)
    }

    /// Returns [`Self::allows`] for many workers, with the selector parsed once. An invalid selector
    /// matches no worker.
    pub fn matcher(&self) -> impl Fn(&WorkerId, &WorkerAttributes) -> bool {
        let selector = match self.selector.as_str() {
            "" => Some(LabelSelector::default()),
            text => LabelSelector::parse(text).ok(),
        };
        move |worker: &WorkerId, attributes: &WorkerAttributes| {
            let WorkerAttributes { labels, status } = attributes;
            self.worker.as_ref().is_none_or(|pinned| pinned == worker)
                && self.tolerates(labels)
                && self.matches_revision(labels)
                && self.matches_adapter(status)
                && self.matches_media(status)
                && self.matches_parsers(status)
                && selector.as_ref().is_some_and(|it| it.matches(labels))
        }
    }

    /// Returns whether `labels` match the required revision, if any.
    pub fn matches_revision(&self, labels: &Labels) -> bool {
        let is_pinned = self.revision.is_some() || self.lacks_revision;
        !is_pinned || labels.get(REVISION_LABEL) == self.revision.as_ref()
    }

    /// Allows only the workers that have the same revision as `labels`, or like them have none.
    pub fn pin_revision(&mut self, labels: &Labels) {
        self.revision = labels.get(REVISION_LABEL).cloned();
        self.lacks_revision = self.revision.is_none();
    }

    /// Returns whether a worker with `status` has or can load the required adapter, if any.
    pub fn matches_adapter(&self, status: &WorkerStatus) -> bool {
        let Some(adapter) = &self.adapter else {
            return true;
        };
        if is_on_demand(adapter) {
            let startup_weights = status.startup_weights.as_deref();
            return status.num_adapter_slots > 0
                && is_same_base(self.adapter_base.as_deref(), startup_weights);
        }

        let required_digest = self.adapter_digest.as_deref();
        status.advertised_adapters().any(|(name, digest)| {
            name == adapter && required_digest.is_none_or(|required| required == digest)
        })
    }

    /// Returns whether a worker with `status` takes the request's media, if any.
    pub fn matches_media(&self, status: &WorkerStatus) -> bool {
        !self.token_media || !status.lacks_token_media
    }

    /// Returns whether a worker with `status` has the required parsers, or parses no output.
    pub fn matches_parsers(&self, status: &WorkerStatus) -> bool {
        !status.role.can_decode() || self.parsers.is_none_or(|it| it == status.codec.parsers)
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

    fn labeled(pairs: &[(&str, &str)]) -> WorkerAttributes {
        let labels = pairs.iter().map(|&(key, value)| (key.into(), value.into()));
        WorkerAttributes {
            labels: labels.collect(),
            ..WorkerAttributes::default()
        }
    }

    #[test]
    fn constraints_filter_workers() {
        let worker = |index| WorkerId {
            node: NodeId::new("n").expect("valid name"),
            index,
        };
        let tainted = labeled(&[("taint.batch", "yes"), ("zone", "north")]);

        let unconstrained = RoutingConstraints::default();
        assert!(
            unconstrained.allows(&worker(0), &labeled(&[]))
                && !unconstrained.allows(&worker(0), &tainted)
        );
        assert_eq!(unconstrained.describe(), None);

        let tolerant = RoutingConstraints {
            tolerations: vec!["batch".to_owned()],
            selector: "zone=north".to_owned(),
            ..unconstrained.clone()
        };
        assert!(
            tolerant.allows(&worker(0), &tainted) && !tolerant.allows(&worker(0), &labeled(&[]))
        );
        assert!(
            RoutingConstraints {
                tolerations: vec!["*".to_owned()],
                ..unconstrained.clone()
            }
            .allows(&worker(0), &tainted)
        );

        let adapter = WorkerAttributes {
            status: WorkerStatus {
                adapters: [("law".to_owned(), "yes".to_owned())].into(),
                ..WorkerStatus::default()
            },
            ..labeled(&[("adapter.less", "yes")])
        };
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
                && !with_adapter("law").allows(&worker(0), &labeled(&[]))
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
            pinned.allows(&worker(1), &labeled(&[])) && !pinned.allows(&worker(0), &labeled(&[]))
        );
        assert!(
            pinned
                .describe()
                .expect("constraints are set")
                .contains("n/1")
        );
    }
}
