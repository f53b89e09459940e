//! Starts an engine without the KV connector that the node has added, if it does not start with it.
//!
//! Some models and flags make vLLM refuse a connector before any of the connector's code runs. Nearly
//! all of them also rule out vLLM's own host tier, so the next start skips that level.

use std::sync::{Arc, OnceLock};

use super::process::ProcessSpec;

const REASON: &str = "the engine failed to start with the connector, and started without it; see the node's log for the error, and restart the node if it was transient";

pub(super) struct ConnectorFallback {
    /// The engine's arguments without the connector. `None` unless the node chose to add one.
    pub(super) args: Option<Vec<String>>,
    /// Why the engine runs without the connector. The workers report it.
    pub(super) reason: Arc<OnceLock<String>>,
}

impl ConnectorFallback {
    /// Leaves the connector out of later starts. Returns false if that changes nothing.
    pub(super) fn step_down(&self, cause: &dyn std::fmt::Display) -> bool {
        let is_new = self.args.is_some() && self.reason.set(REASON.to_owned()).is_ok();
        if is_new {
            tracing::warn!("starting the engine again without the KV connector, because {cause}");
        }
        is_new
    }

    pub(super) fn has_stepped_down(&self) -> bool {
        self.args.is_some() && self.reason.get().is_some()
    }

    pub(super) fn select(&self, spec: &ProcessSpec, omits_connector: bool) -> ProcessSpec {
        let mut spec = spec.clone();
        if let Some(args) = self.args.as_ref().filter(|_| omits_connector) {
            spec.args.clone_from(args);
        }
        spec
    }
}
