//! Decides from the way that weights were loaded what can identify them.
//!
//! Comparing outputs could not do this: a training step can be smaller than rounding noise, and a
//! probe reaches only some of a model's experts.

use starling_kv_connector::{LoadedFiles, ModelReport, WeightSource};
use starling_protocol::model::hash_fields;
use starling_protocol::weights::WeightsTag;

/// What a server's HTTP API shows of its weights.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct WeightInfo {
    pub(crate) path: Option<String>,
    /// The declared `weight_version`, unless it is the default.
    pub(crate) version: Option<String>,
    /// The latest update from each source.
    pub(crate) loads: Vec<WeightLoad>,
}

/// A server's record of a weight update, which may have failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WeightLoad {
    /// Differs for each update.
    pub(crate) record: String,
    pub(crate) is_from_disk: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Provenance {
    /// No update has been seen, so the weights are those of the model at this path.
    Startup(Option<String>),
    /// The weights are those of a checkpoint. `update` differs for each load, and is 0 for the first.
    Checkpoint { source: WeightSource, update: u64 },
    /// Only the trainer's `weight_version` identifies the weights.
    Declared {
        version: String,
        path: Option<String>,
    },
    /// A weight update has named the weights. The number differs for each change.
    Tagged(WeightsTag, u64),
    /// Nothing identifies the weights. No other worker or update has this number.
    Unknown(u64),
}

impl Provenance {
    /// Returns whether these are the weights with which the server started.
    pub(crate) fn is_startup(&self) -> bool {
        matches!(self, Self::Startup(_) | Self::Checkpoint { update: 0, .. })
    }

    /// `has_revision` tells whether the operator has named the training run. Every run has a
    /// "step-1", and the disk tier outlives them.
    pub(crate) fn from_report(
        model: &ModelReport,
        path: Option<String>,
        has_revision: bool,
    ) -> Self {
        let update = model.epoch;
        if let Some(tag) = model.version.as_deref().and_then(WeightsTag::parse) {
            return Self::Tagged(tag, update);
        }

        match (model.source.clone(), model.version.clone()) {
            (Some(source), _) => Self::Checkpoint { source, update },
            (None, _) if update == 0 => Self::Startup(path),
            (None, Some(version)) if has_revision => Self::Declared { version, path },
            (None, _) => Self::Unknown(update),
        }
    }

    /// Interprets the change from `previous` to `info` on a server without a connector, which has
    /// no tiers that outlive a training run.
    pub(crate) fn from_api(info: &WeightInfo, previous: Option<&WeightInfo>) -> Self {
        let path = info.path.clone();
        let records = info.loads.iter().map(|load| &load.record);
        let update = hash_fields(records.chain(&info.path)) as u64;
        let Some(previous) = previous else {
            return match info.version.clone() {
                // The version or the files may be older or newer than the last load.
                _ if !info.loads.is_empty() => Self::Unknown(update),
                Some(version) => Self::Declared { version, path },
                None => Self::Startup(path),
            };
        };

        // Only a load that succeeded changes the path.
        let is_superseded = |load| info.path != previous.path && previous.loads.contains(load);
        match info.version.clone() {
            Some(version) if info.version != previous.version => Self::Declared { version, path },
            _ if info
                .loads
                .iter()
                .all(|load| load.is_from_disk || is_superseded(load)) =>
            {
                let source = WeightSource::Files(LoadedFiles {
                    path: path.unwrap_or_default().into(),
                    ..LoadedFiles::default()
                });
                Self::Checkpoint { source, update }
            }
            _ => Self::Unknown(update),
        }
    }
}
