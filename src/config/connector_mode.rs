//! The `kv-connector` setting.

use super::parse::SettingsParser;
use super::{ConfigError, MergedSettings};

/// Whether a vLLM server that the node starts loads Starling's KV connector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectorMode {
    /// Load the connector if the engine's interpreter can find it.
    Auto,
    On,
    Off,
}

impl ConnectorMode {
    pub(crate) fn from_layers(merged: &MergedSettings) -> Result<Self, ConfigError> {
        let parser = SettingsParser(merged);
        match parser.text("kv-connector") {
            "auto" => Ok(Self::Auto),
            "on" => Ok(Self::On),
            "off" => Ok(Self::Off),
            _ => Err(parser.invalid("kv-connector")),
        }
    }
}
