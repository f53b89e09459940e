//! Checks that a key rotation step will not lock out any member.

use starling_ids::NodeId;
use thiserror::Error;

use super::status::{KeyRingSummary, NodeKeyStatus};
use crate::security::{ClusterKey, KeyId, KeyRing, KeyRingError};

#[derive(Debug, Clone)]
pub(super) enum RotationStep {
    /// Start accepting a key.
    Add(ClusterKey),
    /// Make a key the primary, which secures outgoing traffic.
    Promote(KeyId),
    /// Stop accepting a key.
    Remove(KeyId),
}

/// A failed rotation step. The step was not applied on any node.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RotationError {
    /// The step is invalid for the current key ring (the list of accepted keys).
    #[error(transparent)]
    Ring(#[from] KeyRingError),
    /// A member lacks the key and would be locked out.
    #[error("{node} does not have key {key} yet; check `starling keys list`")]
    KeyMissing {
        /// Member that lacks the key.
        node: NodeId,
        /// Key to promote.
        key: KeyId,
    },
    /// The key is still a member's primary.
    #[error(
        "{node} still uses key {key} as primary; promote another key with `starling keys use` first"
    )]
    StillPrimary {
        /// Member that uses the key.
        node: NodeId,
        /// Key to remove.
        key: KeyId,
    },
    /// A member did not report its ring.
    #[error("{node} did not report its keys ({reason}) and could be locked out")]
    Unresponsive {
        /// Member that did not respond.
        node: NodeId,
        /// The RPC error.
        reason: String,
    },
    /// The update task panicked or was canceled.
    #[error("failed to update key ring: {0}")]
    Failed(String),
}

impl RotationStep {
    pub(super) fn key(&self) -> KeyId {
        match self {
            Self::Add(key) => key.id(),
            Self::Promote(key) | Self::Remove(key) => *key,
        }
    }

    /// Checks that every peer is ready for this step.
    pub(super) fn check(&self, peers: &[NodeKeyStatus]) -> Result<(), RotationError> {
        // Adding a key cannot lock out a member.
        if matches!(self, Self::Add(_)) {
            return Ok(());
        }
        for peer in peers {
            let node = peer.node.clone();
            let Some(ring) = &peer.after else {
                let reason = peer.error.as_deref().unwrap_or("no response").to_owned();
                return Err(RotationError::Unresponsive { node, reason });
            };
            match *self {
                Self::Promote(key) if !ring.contains(key) => {
                    return Err(RotationError::KeyMissing { node, key });
                }
                Self::Remove(key) if ring.primary() == Some(key) => {
                    return Err(RotationError::StillPrimary { node, key });
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the updated ring, or `None` if `ring` already reflects the step and only needs to be
    /// sent to the peers again.
    pub(super) fn apply(
        &self,
        ring: &KeyRing,
        peers: &[NodeKeyStatus],
    ) -> Result<Option<KeyRing>, KeyRingError> {
        let result = match self {
            Self::Add(key) => ring.add(key.clone()),
            Self::Promote(key) => ring.promote(*key),
            Self::Remove(key) => ring.remove(*key),
        };
        let any_peer_has = |key: KeyId| {
            let has_key =
                |peer: &NodeKeyStatus| peer.after.as_ref().is_some_and(|ring| ring.contains(key));
            peers.iter().any(has_key)
        };
        match (result, self) {
            (Ok(next), _) => Ok(Some(next)),
            (Err(KeyRingError::Duplicate(_) | KeyRingError::AlreadyPrimary(_)), _) => Ok(None),
            (Err(KeyRingError::Unknown(key)), Self::Remove(_)) if any_peer_has(key) => Ok(None),
            (Err(error), _) => Err(error),
        }
    }
}

/// Builds a member's status after it was sent the `target` ring. Reports an error unless the member
/// adopted and persisted that ring.
pub(super) fn node_status(
    node: NodeId,
    target: &KeyRingSummary,
    before: KeyRingSummary,
    after: KeyRingSummary,
    persist_error: Option<String>,
) -> NodeKeyStatus {
    let mismatch = (after != *target).then(|| {
        let cause = if after.supersedes(target) {
            "concurrent key ring update"
        } else {
            "key ring was not adopted"
        };
        format!("{cause}: run the command again")
    });
    let persist_error =
        persist_error.map(|reason| format!("key ring is active but was not persisted: {reason}"));
    NodeKeyStatus {
        node,
        before: Some(before),
        after: Some(after),
        error: mismatch.or(persist_error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: u8) -> ClusterKey {
        ClusterKey::from_bytes([n; 32])
    }

    fn status(name: &str, ring: &KeyRing) -> NodeKeyStatus {
        let view = KeyRingSummary::from(ring);
        NodeKeyStatus {
            node: NodeId::new(name).unwrap(),
            before: Some(view.clone()),
            after: Some(view),
            error: None,
        }
    }

    #[test]
    fn promote_and_remove_require_all_members_ready() {
        let first = KeyRing::from(key(1));
        let added = first.add(key(2)).unwrap();
        let promoted = added.promote(key(2).id()).unwrap();
        let unresponsive = NodeKeyStatus::unresponsive(NodeId::new("c").unwrap(), "frozen".into());
        let old_id = key(1).id();
        let new_id = key(2).id();

        assert!(
            RotationStep::Add(key(2))
                .check(&[status("b", &first), unresponsive.clone()])
                .is_ok()
        );

        let key_missing = RotationError::KeyMissing {
            node: NodeId::new("b").unwrap(),
            key: new_id,
        };
        assert_eq!(
            RotationStep::Promote(new_id).check(&[status("a", &added), status("b", &first)]),
            Err(key_missing)
        );
        assert_eq!(
            RotationStep::Promote(new_id).check(&[status("a", &added), status("b", &promoted)]),
            Ok(())
        );

        let still_primary = RotationError::StillPrimary {
            node: NodeId::new("b").unwrap(),
            key: old_id,
        };
        assert_eq!(
            RotationStep::Remove(old_id).check(&[status("a", &promoted), status("b", &added)]),
            Err(still_primary)
        );
        assert_eq!(
            RotationStep::Remove(old_id).check(&[status("a", &promoted), status("b", &promoted)]),
            Ok(())
        );

        for step in [RotationStep::Promote(new_id), RotationStep::Remove(old_id)] {
            let error = step
                .check(&[status("a", &promoted), unresponsive.clone()])
                .unwrap_err();
            assert!(
                matches!(error, RotationError::Unresponsive { .. })
                    && error.to_string().contains("frozen"),
                "{error}"
            );
        }
    }

    #[test]
    fn repeated_step_is_noop_and_invalid_step_fails() {
        let first = KeyRing::from(key(1));
        let promoted = first.add(key(2)).unwrap().promote(key(2).id()).unwrap();
        let removed = promoted.remove(key(1).id()).unwrap();
        let is_noop = |step: RotationStep, ring: &KeyRing, peers: &[NodeKeyStatus]| {
            step.apply(ring, peers).map(|ring| ring.is_none())
        };

        assert_eq!(is_noop(RotationStep::Add(key(2)), &promoted, &[]), Ok(true));
        assert_eq!(
            is_noop(RotationStep::Promote(key(2).id()), &promoted, &[]),
            Ok(true)
        );

        let lagging = [status("b", &promoted)];
        assert_eq!(
            is_noop(RotationStep::Remove(key(1).id()), &removed, &lagging),
            Ok(true)
        );

        assert_eq!(
            is_noop(RotationStep::Remove(key(1).id()), &removed, &[]),
            Err(KeyRingError::Unknown(key(1).id()))
        );
        assert_eq!(
            is_noop(RotationStep::Promote(key(9).id()), &promoted, &lagging),
            Err(KeyRingError::Unknown(key(9).id()))
        );
        assert_eq!(
            is_noop(RotationStep::Remove(key(2).id()), &promoted, &[]),
            Err(KeyRingError::CannotRemovePrimary(key(2).id()))
        );

        assert_eq!(
            is_noop(RotationStep::Remove(key(1).id()), &promoted, &[]),
            Ok(false)
        );
    }

    #[test]
    fn node_status_reports_errors() {
        let first = KeyRing::from(key(1));
        let target = KeyRingSummary::from(&first.add(key(2)).unwrap());
        let node = || NodeId::new("b").unwrap();
        let status_error = |after: &KeyRingSummary, persist_error: Option<&str>| {
            node_status(
                node(),
                &target,
                KeyRingSummary::from(&first),
                after.clone(),
                persist_error.map(str::to_owned),
            )
            .error
        };

        assert_eq!(status_error(&target, None), None);
        assert!(
            status_error(&target, Some("disk full"))
                .is_some_and(|error| error.contains("disk full"))
        );
        assert!(
            status_error(&KeyRingSummary::from(&first), None)
                .is_some_and(|error| error.contains("again"))
        );

        let later = KeyRingSummary {
            version: 9,
            ..target.clone()
        };
        assert!(status_error(&later, None).is_some_and(|error| error.contains("concurrent")));
    }
}
