//! The error for invalid access settings.

use thiserror::Error;

/// An invalid API key, origin or host name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("gateway.{field}: {rule}")]
pub struct ConfigError {
    /// Name of the setting.
    pub field: &'static str,
    /// The violated constraint.
    pub rule: String,
}
