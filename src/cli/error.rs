//! Subcommand errors and their exit codes.

/// A subcommand error.
#[derive(Debug, thiserror::Error)]
pub(super) enum CliError {
    /// The operation failed (exit code 1).
    #[error("{0}")]
    Failed(String),
    /// The arguments or configuration are invalid (exit code 2).
    #[error("{0}")]
    Usage(String),
    /// No node is reachable (exit code 3).
    #[error("{0}")]
    Unreachable(String),
    /// The cluster serves, but has problems (exit code 4).
    #[error("the cluster is degraded")]
    Degraded,
}

impl CliError {
    pub(super) fn failed(error: impl std::fmt::Display) -> Self {
        Self::Failed(error.to_string())
    }

    pub(super) fn usage(error: impl std::fmt::Display) -> Self {
        Self::Usage(error.to_string())
    }

    pub(super) fn exit_code(&self) -> u8 {
        match self {
            Self::Failed(_) => 1,
            Self::Usage(_) => 2,
            Self::Unreachable(_) => 3,
            Self::Degraded => 4,
        }
    }
}

impl From<crate::config::ConfigError> for CliError {
    fn from(error: crate::config::ConfigError) -> Self {
        Self::usage(error)
    }
}
