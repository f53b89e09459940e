//! Subcommand errors and their exit codes.


/// Why a verb failed, by exit code.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// 1: the work itself failed.
    #[error("{0}")]
    Failed(String),
    /// 2: the caller must change the command line or the configuration.
    #[error("{0}")]
    Usage(String),
    /// 3: nobody answered.
    #[error("{0}")]
    NoNode(String),
}

impl Failure {
    pub(super) fn failed(error: impl std::fmt::Display) -> Self {
        Self::Failed(error.to_string())
    }

    pub(super) fn code(&self) -> u8 {
        match self {
            Self::Failed(_) => 1,
            Self::Usage(_) => 2,
            Self::NoNode(_) => 3,
        }
    }
}

impl From<crate::config::ConfigError> for Failure {
    fn from(error: crate::config::ConfigError) -> Self {
        Self::Usage(error.to_string())
    }
}
