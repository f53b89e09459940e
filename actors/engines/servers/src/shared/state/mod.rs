//! What can change in a running server, and which requests a change ends. I/O-free.
//!
//! There are two sources. Health checks observe a [`ServerState`] every second. The KV connector
//! sends a [`StateReport`] before the engine computes anything with new weights, and waits until the
//! affected requests have ended. No request may start on those weights until a health check has
//! identified them.

pub(crate) mod configuration;
pub(crate) mod metrics;
pub(crate) mod provenance;
pub(crate) mod relayed_metrics;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use serde_json::Value;
use starling_engine::identity::Checkpoint;
use starling_engine::{EngineIdentity, SequenceError, UnavailableError};
use starling_kv_connector::StateReport;
use starling_protocol::adapters::is_on_demand;
use starling_protocol::codec::CodecReport;
use starling_protocol::model::hash_fields;
use starling_protocol::pass_through::EngineApi;
use starling_protocol::weights::WeightsTag;

use crate::shared::state::metrics::StatedLimits;

const LOAD_FAILED: &str = "the engine's last load of weights failed; load them again and declare their version, or restart the engine";

/// What a healthy server is doing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum ServerPhase {
    #[default]
    Serving,
    Paused,
    Asleep,
    Updating,
}

/// A LoRA adapter that the server has loaded.
#[derive(Debug, Clone, Default)]
pub(crate) struct Adapter {
    /// Part of the adapter's block hashes.
    pub(crate) digest: String,
    /// Separates this load from earlier ones in the server's own prefix cache. `None` if the server
    /// may switch weights unseen, so that no two requests may share blocks.
    pub(crate) cache_epoch: Option<u64>,
    /// The adapter's files as last seen, if this process can read them.
    pub(crate) files: Option<Arc<Checkpoint>>,
}

/// What only a restart of the server changes.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServerTraits {
    /// The settings that the server's API or command line shows; see [`configuration`].
    pub(crate) settings: Arc<Value>,
    /// Whether the route for media with token IDs is missing or disabled.
    pub(crate) lacks_token_media: bool,
    /// Whether a request with a sampling seed can crash the server.
    pub(crate) has_seed_bug: bool,
    /// The endpoints that may silently ignore `cache_salt`.
    pub(crate) unsalted_apis: &'static [EngineApi],
    pub(crate) limits: StatedLimits,
}

/// The result of one health check.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServerState {
    pub(crate) phase: ServerPhase,
    /// Identifies the weights. Workers with equal values share blocks and streams.
    pub(crate) weights: String,
    /// The value of `weights` before any update, if this node has seen it.
    pub(crate) startup_weights: Option<String>,
    pub(crate) tag: WeightsTag,
    /// The server's `weight_version`, unless it is the default or belongs to earlier weights.
    pub(crate) declared_version: Option<String>,
    /// Renewed with each change of weights that polling finds; see [`StateTracker::cache_epoch`].
    pub(crate) cache_epoch: u64,
    /// See [`configuration::digest`].
    pub(crate) configuration: String,
    pub(crate) adapters: BTreeMap<String, Adapter>,
    /// 0 unless this node can load adapters.
    pub(crate) max_adapters: u32,
    pub(crate) traits: ServerTraits,
    pub(crate) codec: CodecReport,
    /// The connector's report from which the weights and adapters were identified.
    pub(crate) report: Option<Arc<StateReport>>,
    /// Whether new weights show in the server's API, but only after the fact.
    pub(crate) are_weights_polled: bool,
    /// Whether the API shows that the last load of weights failed. A report takes precedence.
    pub(crate) has_failed_load: bool,
    /// The start of the last health check that found these weights loaded.
    pub(crate) confirmed_at: Option<Instant>,
}

impl ServerState {
    pub(crate) fn identity(&self) -> EngineIdentity {
        let adapters = self.adapters.iter();
        let foreign = self.adapters.keys().filter(|name| !is_on_demand(name));
        let abbreviate = |weights: &String| format!("{:012x}", hash_fields([weights]) >> 80);

        let is_changed =
            !self.weights.is_empty() && self.startup_weights.as_ref() != Some(&self.weights);
        let trainer_version = (self.declared_version.clone())
            .or_else(|| is_changed.then(|| abbreviate(&self.weights)))
            .filter(|_| self.tag == WeightsTag::default());

        EngineIdentity {
            trainer_version,
            weights_epoch: abbreviate(&self.weights),
            startup_weights: self.startup_weights.as_ref().map(abbreviate),
            configuration: self.configuration.clone(),
            lacks_token_media: self.traits.lacks_token_media,
            codec: self.codec,
            num_adapter_slots: self.max_adapters.saturating_sub(foreign.count() as u32),
            adapters: adapters
                .map(|(name, adapter)| (name.clone(), adapter.digest.clone()))
                .collect(),
            ..EngineIdentity::default()
        }
    }
}

/// A change of the server that some requests cannot outlive.
#[derive(Debug, Default)]
pub(crate) struct Change {
    has_new_weights: bool,
    replaced_adapters: BTreeSet<String>,
    unloaded_adapters: BTreeSet<String>,
    is_paused: bool,
    /// Tokens that arrived later may come from the new weights. `None` if any token may.
    valid_until: Option<Instant>,
}

impl Change {
    /// Returns the error that ends a request, or `None` if the request is unaffected.
    pub(crate) fn error_for(
        &self,
        adapter: Option<&str>,
        last_token_at: Option<Instant>,
    ) -> Option<SequenceError> {
        let is_among = |names: &BTreeSet<String>| adapter.is_some_and(|name| names.contains(name));

        if self.has_new_weights || is_among(&self.replaced_adapters) {
            let reason = "the engine's weights or LoRA adapter changed during the request";
            // Another worker may continue only output that is known to be from the old weights.
            return Some(if last_token_at <= self.valid_until {
                SequenceError::Interrupted(reason.to_owned())
            } else {
                SequenceError::Failed(format!("{reason}; retry"))
            });
        }

        let reason = if is_among(&self.unloaded_adapters) {
            "the LoRA adapter was unloaded"
        } else if self.is_paused && last_token_at.is_none() {
            "the engine was paused before the request's first token"
        } else {
            return None;
        };
        Some(SequenceError::Interrupted(reason.to_owned()))
    }
}

/// Combines the last health check with the connector's last report.
#[derive(Debug, Default)]
pub(crate) struct StateTracker {
    observed: ServerState,
    report: Option<Arc<StateReport>>,
}

impl StateTracker {
    pub(crate) fn observed(&self) -> &ServerState {
        &self.observed
    }

    pub(crate) fn report(&self) -> Option<&StateReport> {
        self.report.as_deref()
    }

    /// Records a report. `valid_until` is the present if the engine is still waiting for the node.
    pub(crate) fn apply_report(
        &mut self,
        report: Option<Arc<StateReport>>,
        valid_until: Option<Instant>,
    ) -> Change {
        let previous = std::mem::replace(&mut self.report, report);
        let (Some(old), Some(new)) = (previous, &self.report) else {
            return Change::default();
        };

        let is_replaced = |name: &&String| old.adapters.get(*name) != new.adapters.get(*name);
        Change {
            has_new_weights: old.model != new.model,
            replaced_adapters: new.adapters.keys().filter(is_replaced).cloned().collect(),
            valid_until,
            ..Change::default()
        }
    }

    pub(crate) fn apply_state(&mut self, state: ServerState, now: Instant) -> Change {
        let old = std::mem::replace(&mut self.observed, state);
        let new = &self.observed;

        let mut change = Change {
            has_new_weights: new.phase == ServerPhase::Updating || old.weights != new.weights,
            is_paused: new.phase != ServerPhase::Serving,
            // A connector would have reported a load before its first token.
            valid_until: old.report.map(|_| now).or(old.confirmed_at),
            ..Change::default()
        };
        for (name, adapter) in old.adapters {
            match new.adapters.get(&name) {
                Some(current) if current.digest == adapter.digest => continue,
                Some(_) => change.replaced_adapters.insert(name),
                None => change.unloaded_adapters.insert(name),
            };
        }
        change
    }

    /// Fails while the server must get no new requests.
    pub(crate) fn check_serving(&self) -> Result<(), UnavailableError> {
        let [latest, identified] = self.reports().map(|report| Some(&report?.model));
        let has_failed = latest.map_or(self.observed.has_failed_load, |model| model.has_failed);
        match self.observed.phase {
            _ if latest != identified => Err(UnavailableError::Updating),
            ServerPhase::Serving if has_failed => {
                Err(UnavailableError::Unhealthy(LOAD_FAILED.to_owned()))
            }
            ServerPhase::Serving => Ok(()),
            ServerPhase::Paused => Err(UnavailableError::Paused),
            ServerPhase::Asleep => Err(UnavailableError::Asleep),
            ServerPhase::Updating => Err(UnavailableError::Updating),
        }
    }

    /// Returns whether the adapter was loaded again, and its digest is still the old one.
    pub(crate) fn is_adapter_stale(&self, name: &str) -> bool {
        let [latest, identified] = self.reports().map(|report| report?.adapters.get(name));
        latest != identified
    }

    /// Returns the epoch for a request's cache salt, or `None` if it must share no blocks.
    ///
    /// The hash seed is not enough. Requests that straddle a change leave blocks of the new weights
    /// in the server under the old seed, which a return to the old weights would bring back.
    pub(crate) fn cache_epoch(&self, adapter: Option<&str>) -> Option<u64> {
        let epoch = self
            .report()
            .map_or(self.observed.cache_epoch, |report| report.model.epoch);
        match adapter.and_then(|name| self.observed.adapters.get(name)) {
            Some(adapter) => Some(epoch ^ adapter.cache_epoch?),
            None => Some(epoch),
        }
    }

    fn reports(&self) -> [Option<&StateReport>; 2] {
        [self.report(), self.observed.report.as_deref()]
    }
}
