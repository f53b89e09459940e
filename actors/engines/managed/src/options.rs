//! The node's settings that concern a managed engine.

use std::time::Duration;

use starling_actors::worker::shared_devices::SharedDevices;
use starling_backend_remote::{GroupOptions, LaunchSettings};

/// What is needed to plan an engine's launch.
#[derive(Debug)]
pub struct LaunchOptions {
    /// The settings that the user has given.
    pub settings: LaunchSettings,
    /// The value of `--kv-connector`.
    pub connector: ConnectorMode,
    /// The value of `--kv-host-size`.
    pub host_bytes: u64,
    /// Set if the engine spans machines.
    pub group: Option<GroupOptions>,
}

/// Whether a server that the node starts loads Starling's KV connector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectorMode {
    /// Load the connector if the engine's interpreter can find it.
    Auto,
    /// Load the connector without looking for it first.
    On,
    /// Do not load the connector.
    Off,
}

/// What is needed to supervise an engine.
#[derive(Debug)]
pub struct RunOptions {
    /// How long the engine may take to start.
    pub start_timeout: Duration,
    /// How long a worker waits for the engine's progress.
    pub stall_timeout: Duration,
    /// The devices that the engine must lock before it starts.
    pub shared_devices: Option<SharedDevices>,
}

/// Reads an environment variable that the engine inherits. A non-UTF-8 value counts as unset.
pub(super) fn env_var(name: &str) -> Option<String> {
    std::env::var_os(name)?.into_string().ok()
}
