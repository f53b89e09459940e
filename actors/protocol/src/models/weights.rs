//! Weight updates, and the tags that name a set of weights.

use std::path::PathBuf;

use derive_more::Display;
use serde::{Deserialize, Serialize};
use starling_ids::TokenId;

/// Names a set of weights. The engine stores the tag as its `weight_version`, so the tag outlives
/// the node and is lost with the weights. The default stands for the weights at start-up.
#[derive(
    Debug,
    Display,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
)]
#[display("starling-{version}-{id:x}")]
pub struct WeightsTag {
    /// The number that clients see.
    pub version: u64,
    /// A random number, which tells apart the updates that used the same version.
    pub id: u64,
}

impl WeightsTag {
    /// Marks an engine from before its weights change until they are complete.
    pub const UNKNOWN: Self = Self { version: 0, id: 1 };

    /// Parses the displayed form.
    pub fn parse(text: &str) -> Option<Self> {
        let (version, id) = text.strip_prefix("starling-")?.split_once('-')?;
        Some(Self {
            version: version.parse().ok()?,
            id: u64::from_str_radix(id, 16).ok()?,
        })
    }
}

/// Returns whether two start-up weights are equal, or one is unknown.
pub fn is_same_base(left: Option<&str>, right: Option<&str>) -> bool {
    left.zip(right).is_none_or(|(left, right)| left == right)
}

/// Where a worker gets a set of weights.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WeightsSource {
    /// The model with which its engine was started.
    #[default]
    Startup,
    /// A directory that every worker can read.
    Checkpoint {
        /// Absolute path.
        path: PathBuf,
        /// Content digest when the update began. A worker refuses other contents.
        digest: String,
    },
}

impl WeightsSource {
    /// Returns the directory of a checkpoint.
    pub fn path(&self) -> Option<PathBuf> {
        match self {
            Self::Checkpoint { path, .. } => Some(path.clone()),
            Self::Startup => None,
        }
    }
}

/// A set of weights.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Weights {
    /// What engines with these weights report.
    pub tag: WeightsTag,
    /// How to load them.
    pub source: WeightsSource,
}

/// How far an update is. One that has ended never changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum UpdateStage {
    /// The workers switch to the target.
    Loading,
    /// The workers return to the previous weights.
    Failed,
    /// Only workers with the target may serve.
    Complete,
}

/// An engine's greedy output for the test prompt: token IDs, with logprobs in thousandths.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProbeOutput(pub Vec<(TokenId, i32)>);

impl ProbeOutput {
    /// Leaves room for other kernels and parallel sizes, so only a gross difference counts.
    const TOLERANCE: u32 = 500;

    /// Returns whether both outputs may come from the same weights. An empty one agrees with any.
    pub fn agrees_with(&self, other: &Self) -> bool {
        for ((token, logprob), (other_token, other_logprob)) in self.0.iter().zip(&other.0) {
            if logprob.abs_diff(*other_logprob) > Self::TOLERANCE {
                return false;
            }
            // Rounding may have broken a tie the other way.
            if token != other_token {
                break;
            }
        }
        true
    }
}

/// The latest weight update of a model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WeightUpdate {
    /// Counts the model's updates, from 1.
    pub id: u64,
    /// How far the update is.
    pub stage: UpdateStage,
    /// Why the update failed.
    pub error: Option<String>,
    /// The [start-up weights](crate::status::WorkerStatus::startup_weights) of the engines that take
    /// part. `None` if they were unknown.
    pub base: Option<String>,
    /// The target of the last complete update.
    pub previous: Weights,
    /// The new weights.
    pub target: Weights,
    /// Whether the engines switch one after another, in the order of their nodes' names.
    pub is_rolling: bool,
    /// Limits each worker's drain, and then its load.
    pub timeout_secs: u32,
}

impl WeightUpdate {
    /// Returns whether the update has neither completed nor failed.
    pub fn is_running(&self) -> bool {
        self.stage == UpdateStage::Loading
    }

    /// Returns whether the update is meant for an engine that started with `startup_weights`.
    pub fn applies_to(&self, startup_weights: Option<&str>) -> bool {
        is_same_base(self.base.as_deref(), startup_weights)
    }

    /// Returns the weights that the workers should have at this stage.
    pub fn desired(&self) -> &Weights {
        match self.stage {
            UpdateStage::Loading | UpdateStage::Complete => &self.target,
            UpdateStage::Failed => &self.previous,
        }
    }

    /// Returns whether a worker with the weights `tag` may serve.
    pub fn accepts(&self, tag: WeightsTag) -> bool {
        tag == self.target.tag || (tag == self.previous.tag && self.stage != UpdateStage::Complete)
    }

    /// Returns the update at `stage`.
    #[must_use]
    pub fn at_stage(&self, stage: UpdateStage) -> Self {
        Self {
            stage,
            ..self.clone()
        }
    }

    /// Returns the update after it has failed.
    #[must_use]
    pub fn failed(&self, error: String) -> Self {
        Self {
            error: Some(error),
            ..self.at_stage(UpdateStage::Failed)
        }
    }
}
