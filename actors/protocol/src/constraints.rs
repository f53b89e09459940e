//! Per-request routing constraints: a pinned worker, label selectors, taint tolerations, revision
//! and LoRA adapter.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_ids::WorkerId;
use thiserror::Error;

/// A worker's node labels merged with its instance labels.
pub type Labels = BTreeMap<String, String>;

/// Maximum number of terms in a label selector.
pub const MAX_SELECTOR_TERMS: usize = 16;
/// Maximum length of a label selector.
pub const MAX_SELECTOR_BYTES: usize = 512;
/// Label holding the revision of a worker's model weights.
pub const REVISION_LABEL: &str = "revision";
/// A label `adapter.NAME=DIGEST` advertises the LoRA adapter `NAME`.
pub const ADAPTER_LABEL_PREFIX: &str = "adapter.";
/// A label `taint.NAME` excludes requests that do not tolerate `NAME`.
pub const TAINT_LABEL_PREFIX: &str = "taint.";

/// Iterates over the names and digests of the LoRA adapters that `labels` advertise.
pub fn advertised_adapters(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    labels.iter().filter_map(|(key, digest)| {
        Some((key.strip_prefix(ADAPTER_LABEL_PREFIX)?, digest.as_str()))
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
    /// Whether the engine may fetch media from a server that the client controls.
    #[serde(default)]
    pub fetches_media: bool,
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
            && (self.selector.is_empty()
                || LabelSelector::parse(&self.selector)
                    .is_ok_and(|selector| selector.matches(labels)))
    }

    /// Returns whether `labels` match the required revision, if any.
    pub fn matches_revision(&self, labels: &Labels) -> bool {
        self.revision.is_none() || labels.get(REVISION_LABEL) == self.revision.as_ref()
    }

    /// Returns whether `labels` advertise the required adapter, if any.
    pub fn matches_adapter(&self, labels: &Labels) -> bool {
        let Some(adapter) = &self.adapter else {
            return true;
        };
        let required_digest = self.adapter_digest.as_deref();
        advertised_adapters(labels).any(|(name, digest)| {
            name == adapter && required_digest.is_none_or(|required| required == digest)
        })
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

/// An invalid label selector. The message follows the name of the header or key.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SelectorError {
    /// The selector exceeds [`MAX_SELECTOR_BYTES`].
    #[error("has {0} bytes; the limit is {MAX_SELECTOR_BYTES}")]
    TooLong(usize),
    /// The selector exceeds [`MAX_SELECTOR_TERMS`].
    #[error("has {0} terms; the limit is {MAX_SELECTOR_TERMS}")]
    TooManyTerms(usize),
    /// A term is malformed.
    #[error(
        "{0:?} is not a valid term; use KEY, !KEY, KEY=VALUE, KEY!=VALUE or KEY=A|B, separated by commas"
    )]
    InvalidTerm(String),
}

/// A conjunction of label requirements, such as `zone=north|south, gpu, !spot, tier!=dev`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LabelSelector {
    terms: Vec<SelectorTerm>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct SelectorTerm {
    key: String,
    /// Accepted values; `None` only tests that the key exists.
    values: Option<Vec<String>>,
    negated: bool,
}

impl LabelSelector {
    /// Parses a comma-separated list of terms.
    pub fn parse(text: &str) -> Result<Self, SelectorError> {
        if text.len() > MAX_SELECTOR_BYTES {
            return Err(SelectorError::TooLong(text.len()));
        }

        let parse = |term: &str| {
            SelectorTerm::parse(term).ok_or_else(|| SelectorError::InvalidTerm(term.into()))
        };
        let terms = text.split(',').map(str::trim).map(parse);
        let terms: Vec<SelectorTerm> = terms.collect::<Result<_, _>>()?;
        if terms.len() > MAX_SELECTOR_TERMS {
            return Err(SelectorError::TooManyTerms(terms.len()));
        }

        Ok(Self { terms })
    }

    /// Returns whether `labels` satisfy every term.
    pub fn matches(&self, labels: &Labels) -> bool {
        self.terms.iter().all(|term| {
            let value = labels.get(&term.key);
            let is_match = match &term.values {
                None => value.is_some(),
                Some(values) => value.is_some_and(|value| values.contains(value)),
            };
            is_match != term.negated
        })
    }
}

impl SelectorTerm {
    fn parse(text: &str) -> Option<Self> {
        let (key, values, negated) = match text.split_once('=') {
            None => match text.strip_prefix('!') {
                Some(key) => (key, None, true),
                None => (text, None, false),
            },
            Some((key, values)) => match key.strip_suffix('!') {
                Some(key) => (key, Some(values), true),
                None => (key, Some(values), false),
            },
        };
        let key = key.trim();
        let is_valid =
            !key.is_empty() && !key.contains(['!', '|', '=']) && !key.contains(char::is_whitespace);
        let values = values.map(|list| list.split('|').map(str::trim).map(String::from).collect());
        is_valid.then(|| Self {
            key: key.to_owned(),
            values,
            negated,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use starling_ids::NodeId;

    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn selector_supports_positive_and_negated_terms() {
        let north = labels(&[("zone", "north"), ("gpu", "h200")]);
        let matches = |text: &str| LabelSelector::parse(text).expect(text).matches(&north);
        for matching in [
            "zone=north",
            "zone=south|north",
            "gpu",
            "!spot",
            "zone!=south",
            "gpu, zone=north,!spot",
            "x!=y",
        ] {
            assert!(matches(matching), "{matching}");
        }

        for non_matching in [
            "zone=south",
            "!gpu",
            "spot",
            "zone!=north",
            "gpu,zone=south",
            "zone=",
        ] {
            assert!(!matches(non_matching), "{non_matching}");
        }

        for invalid in ["", ",", "=north", "a b", "!!x", "!a=b", "a=b,,c"] {
            assert!(LabelSelector::parse(invalid).is_err(), "{invalid:?}");
        }
        assert!(
            LabelSelector::parse(&"a,".repeat(20)).is_err()
                && LabelSelector::parse(&"a".repeat(600)).is_err()
        );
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

    proptest! {
        #[test]
        fn selector_parsing_never_panics(text in ".{0,40}") {
            if let Ok(selector) = LabelSelector::parse(&text) {
                prop_assert!(selector.matches(&Labels::new()) || !selector.terms.is_empty());
            }
        }
    }
}
