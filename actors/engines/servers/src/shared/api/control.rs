//! The routes that change the adapters, weights and phase of a running server.

use serde_json::Value;

use crate::shared::protocol::types::HttpRequest;

/// A server's POST routes. Those for adapters take `lora_name` and `lora_path`.
pub(crate) struct ControlApi {
    pub(crate) load_adapter: &'static str,
    pub(crate) unload_adapter: &'static str,
    pub(crate) pause: &'static str,
    pub(crate) resume: &'static str,
    pub(crate) sleep: &'static str,
    /// Part of the error with which the server refuses to sleep while it has requests.
    pub(crate) sleep_busy_message: Option<&'static str>,
    pub(crate) wake: &'static str,
    /// Takes `new_version`.
    pub(crate) declare_version: &'static str,
    /// Builds the request that loads the checkpoint at a path.
    pub(crate) load_weights: fn(Option<&str>) -> HttpRequest,
    /// What weight updates need.
    pub(crate) update_precondition: Option<Precondition>,
    pub(crate) sleep_precondition: Precondition,
    /// What to do if the server refuses the node's API key on these routes.
    pub(crate) key_remedy: &'static str,
}

/// A flag that the server must have been started with.
pub(crate) struct Precondition {
    /// The GET route that shows the flag.
    pub(crate) route: &'static str,
    pub(crate) is_met: fn(&Value) -> bool,
    pub(crate) remedy: &'static str,
}
