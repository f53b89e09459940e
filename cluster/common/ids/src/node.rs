//! Node, incarnation and worker identifiers.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use derive_more::{Debug, Display};
use serde::{Deserialize, Serialize};

use crate::name::{MAX_LABEL_LEN, NameError, is_label, label_rule};

/// Stable node name: 1 to [`NodeId::MAX_LEN`] bytes of `a-z 0-9 . _ -`, starting with a letter or
/// digit.
///
/// The name survives restarts. [`Incarnation`] distinguishes successive processes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug, Display)]
#[debug("{_0}")]
#[serde(try_from = "String", into = "String")]
pub struct NodeId(Arc<str>);

impl NodeId {
    /// Maximum length in bytes. Every gossiped member record includes the name.
    pub const MAX_LEN: usize = MAX_LABEL_LEN;

    /// Describes the valid names, worded to follow "must be".
    pub fn rule() -> String {
        label_rule()
    }

    /// Validates a node name.
    pub fn new(name: &str) -> Result<Self, NameError> {
        if is_label(name) {
            return Ok(Self(name.into()));
        }
        Err(NameError::new("node name", name, Self::rule()))
    }

    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for NodeId {
    type Err = NameError;
    fn from_str(s: &str) -> Result<Self, NameError> {
        Self::new(s)
    }
}

impl TryFrom<String> for NodeId {
    type Error = NameError;
    fn try_from(s: String) -> Result<Self, NameError> {
        Self::new(&s)
    }
}

impl From<NodeId> for String {
    fn from(id: NodeId) -> Self {
        id.0.as_ref().into()
    }
}

/// The boot counter of a node: persisted, bumped at every process start, never a wall clock.
///
/// A higher incarnation of the same [`NodeId`] means that all in-memory state of the lower one is
/// lost.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Incarnation(pub u64);

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Identifies a worker by node and index. Displayed as `node/0`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display, Debug)]
#[debug("{self}")]
#[display("{}/{}", self.node, self.index)]
pub struct WorkerId {
    /// Node that hosts the worker.
    pub node: NodeId,
    /// The worker's index on its node, from 0.
    pub index: u16,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_node_names_are_rejected() {
        assert!(NodeId::new("gpu-07.rack_2").is_ok());
        for bad in ["", "-a", "A", "a b", "a/b", &"x".repeat(49)] {
            let error = NodeId::new(bad).expect_err(bad);
            assert!(error.to_string().contains("node name"), "{error}");
        }
        assert!(serde_json::from_str::<NodeId>("\"No\"").is_err());
    }
}
