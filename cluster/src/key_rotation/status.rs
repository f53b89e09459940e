//! Key ring status without secret material.

use std::fmt;

use serde::{Deserialize, Serialize};
use starling_ids::NodeId;

use crate::security::{KeyId, KeyRing};

/// Version and key IDs of a ring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRingSummary {
    /// Incremented on every change.
    pub version: u64,
    /// Key IDs, primary first.
    pub keys: Vec<KeyId>,
}

impl From<&KeyRing> for KeyRingSummary {
    fn from(ring: &KeyRing) -> Self {
        Self {
            version: ring.version(),
            keys: ring.ids(),
        }
    }
}

/// Formats as `v3 1a2b3c4d* 9f8e7d6c`: the version, then the key IDs, with `*` after the primary
/// key.
impl fmt::Display for KeyRingSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}", self.version)?;
        for (index, key) in self.keys.iter().enumerate() {
            write!(f, " {key}{}", if index == 0 { "*" } else { "" })?;
        }
        Ok(())
    }
}

impl KeyRingSummary {
    /// Returns the ID of the key used for outgoing traffic.
    pub fn primary(&self) -> Option<KeyId> {
        self.keys.first().copied()
    }

    /// Returns whether the ring accepts `key`.
    pub fn contains(&self, key: KeyId) -> bool {
        self.keys.contains(&key)
    }

    /// Returns whether this ring should replace `other`, in the same order as
    /// [`KeyRing::supersedes`].
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.version, &self.keys) > (other.version, &other.keys)
    }
}

/// One member's key ring before and after a rotation step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeKeyStatus {
    /// The member's ID.
    pub node: NodeId,
    /// Ring before the step, if reported.
    pub before: Option<KeyRingSummary>,
    /// Ring after the step, if reported.
    pub after: Option<KeyRingSummary>,
    /// Why the member failed to report, adopt or persist the ring.
    pub error: Option<String>,
}

impl NodeKeyStatus {
    pub(super) fn unresponsive(node: NodeId, reason: String) -> Self {
        Self {
            node,
            before: None,
            after: None,
            error: Some(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::ClusterKey;

    #[test]
    fn summary_formats_and_orders_like_ring() {
        let one = ClusterKey::from_bytes([1; 32]);
        let two = ClusterKey::from_bytes([2; 32]);
        let ring = KeyRing::from(&one);
        let added = ring.add(two).unwrap();
        let old = KeyRingSummary::from(&ring);
        let new = KeyRingSummary::from(&added);
        assert_eq!(new.to_string(), added.to_string());
        assert!(new.supersedes(&old) && !old.supersedes(&new) && !new.supersedes(&new));
        assert_eq!(new.primary(), Some(one.id()));
    }
}
