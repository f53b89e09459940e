//! The properties of a request that decide which capabilities it gets.

use serde::{Deserialize, Serialize};

/// The default describes a stream of plain text. Field names are part of the public JSON output.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestKind {
    /// Whether the engine tokenizes the prompt and parses the output.
    pub is_pass_through: bool,
    /// Whether the model is a Python generator.
    pub is_python: bool,
    /// Whether a remote engine may be unable to restore the state of the sampler or grammar.
    pub has_sampler_state: bool,
    /// See [`crate::generate::BatchPart::is_buffered`].
    pub is_buffered: bool,
}

impl RequestKind {
    /// Returns whether any worker can continue the output unchanged.
    pub fn is_resumable(self) -> bool {
        !self.is_pass_through && !self.is_python && !self.has_sampler_state
    }
}
