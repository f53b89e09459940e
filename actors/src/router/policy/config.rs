//! The policy presets, and the scorers that an application adds to one.

use std::fmt::Debug;
use std::str::FromStr;
use std::sync::Arc;

use strum::IntoStaticStr;
use thiserror::Error;

use super::affinity::{Affinity, AffinityScorer};
use super::dynamo::{DynamoScorer, DynamoWeights};
use super::load::LoadScorer;
use super::pickers::Picker;
use super::{LatencyScorer, Policy, Scorer};

/// A built-in policy preset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum PolicyName {
    /// Lowest predicted latency cost in milliseconds.
    #[default]
    Starling,
    /// NVIDIA Dynamo's published cost in blocks.
    Dynamo,
    /// The least recently selected worker.
    RoundRobin,
    /// A uniformly random worker.
    Random,
    /// Power of two choices: the less loaded of two random workers.
    P2c,
    /// The worker with the fewest in-flight sequences.
    LeastLoaded,
    /// Sticky by session while the worker is not overloaded.
    Session,
    /// Sticky by prompt prefix while the worker is not overloaded.
    PrefixHash,
}

impl PolicyName {
    /// All presets.
    pub const ALL: [Self; 8] = [
        Self::Starling,
        Self::Dynamo,
        Self::RoundRobin,
        Self::Random,
        Self::P2c,
        Self::LeastLoaded,
        Self::Session,
        Self::PrefixHash,
    ];

    /// Returns the name used in configuration.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl FromStr for PolicyName {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        let found = Self::ALL.into_iter().find(|name| name.as_str() == text);
        found.ok_or_else(|| PolicyError::UnknownPolicy(text.to_owned()))
    }
}

/// An invalid policy setting.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PolicyError {
    /// No preset has this name.
    #[error("unknown policy {0:?}; expected one of: {names}", names = preset_names())]
    UnknownPolicy(String),
    /// This entry of a list of [`DynamoWeights`] is invalid.
    #[error(
        "invalid weight {0:?} of the dynamo policy; set overlap, overlap-decay, host, disk, prefill or request to a number from 0 to 1000000"
    )]
    InvalidWeight(String),
}

fn preset_names() -> String {
    PolicyName::ALL.map(PolicyName::as_str).join(", ")
}

/// A scorer of which each model version gets its own copy.
trait ScorerPrototype: Debug + Send + Sync {
    fn instantiate(&self) -> Box<dyn Scorer>;
}

impl<S: Scorer + Clone + Sync + 'static> ScorerPrototype for S {
    fn instantiate(&self) -> Box<dyn Scorer> {
        Box::new(self.clone())
    }
}

/// A preset, and the scorers that an application adds to it.
#[derive(Debug, Clone, Default)]
pub struct PolicyConfig {
    name: PolicyName,
    dynamo_weights: DynamoWeights,
    custom_scorers: Vec<Arc<dyn ScorerPrototype>>,
}

impl PolicyConfig {
    /// Returns the configuration of a preset.
    pub fn named(name: PolicyName) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    /// Sets the weights of [`PolicyName::Dynamo`]. The other presets ignore them.
    #[must_use]
    pub fn with_dynamo_weights(mut self, weights: DynamoWeights) -> Self {
        self.dynamo_weights = weights;
        self
    }

    /// Adds a scorer's cost to the preset's. `round-robin` and `random` ignore all costs.
    #[must_use]
    pub fn with_scorer(mut self, scorer: impl Scorer + Clone + Sync + 'static) -> Self {
        self.custom_scorers.push(Arc::new(scorer));
        self
    }

    /// Returns the preset's name, or `custom` if scorers were added to it.
    pub fn label(&self) -> &'static str {
        if self.custom_scorers.is_empty() {
            self.name.as_str()
        } else {
            "custom"
        }
    }

    /// Instantiates the policy.
    pub fn build(&self) -> Policy {
        let mut scorers = Vec::from_iter(self.preset_scorer());
        for prototype in &self.custom_scorers {
            scorers.push(prototype.instantiate());
        }

        let picker = match self.name {
            PolicyName::Starling => Picker::Balanced,
            PolicyName::RoundRobin => Picker::RoundRobin,
            PolicyName::Random => Picker::Random,
            PolicyName::P2c => Picker::PowerOfTwoChoices,
            PolicyName::Dynamo
            | PolicyName::LeastLoaded
            | PolicyName::Session
            | PolicyName::PrefixHash => Picker::LowestCost,
        };
        Policy {
            name: self.label(),
            uses_latency_cost: self.name == PolicyName::Starling,
            scorers,
            picker,
        }
    }

    fn preset_scorer(&self) -> Option<Box<dyn Scorer>> {
        let scorer: Box<dyn Scorer> = match self.name {
            PolicyName::Starling => Box::new(LatencyScorer::default()),
            PolicyName::Dynamo => Box::new(DynamoScorer::new(self.dynamo_weights)),
            PolicyName::P2c | PolicyName::LeastLoaded => Box::new(LoadScorer),
            PolicyName::Session => Box::new(AffinityScorer::new(Affinity::Session)),
            PolicyName::PrefixHash => Box::new(AffinityScorer::new(Affinity::Prefix)),
            PolicyName::RoundRobin | PolicyName::Random => return None,
        };
        Some(scorer)
    }
}
