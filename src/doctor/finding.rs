//! The result of one check.

use std::fmt::Display;

use serde::Serialize;

/// How a finding affects the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, derive_more::Display)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    #[display("ok")]
    Ok,
    /// The node would serve, but with a reduced capacity or without a feature.
    #[display("warning")]
    Warning,
    /// The node would not start, join or work as configured.
    #[display("error")]
    Error,
}

/// What a check found. The message of a warning or an error says what to change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    /// Name of the check. Scripts match on it, so it must stay stable.
    pub(crate) check: &'static str,
    pub(crate) status: Status,
    pub(crate) message: String,
}

impl Finding {
    pub(super) fn new(status: Status, check: &'static str, message: impl Display) -> Self {
        Self {
            check,
            status,
            message: message.to_string(),
        }
    }

    pub(super) fn ok(check: &'static str, message: impl Display) -> Self {
        Self::new(Status::Ok, check, message)
    }

    pub(super) fn warning(check: &'static str, message: impl Display) -> Self {
        Self::new(Status::Warning, check, message)
    }

    pub(super) fn error(check: &'static str, message: impl Display) -> Self {
        Self::new(Status::Error, check, message)
    }
}

/// Formats a size in MiB, or in GiB from 10 GiB.
pub(super) fn format_size(bytes: u64) -> String {
    if bytes < 10 << 30 {
        format!("{} MiB", bytes >> 20)
    } else {
        format!("{} GiB", bytes >> 30)
    }
}
