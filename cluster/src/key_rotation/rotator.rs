//! Coordinates a key rotation step: applies it locally, then pushes the ring to every member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use starling_ids::NodeId;
use starling_platform::thread::spawn_blocking;
use tokio::sync::{Mutex, watch};

use super::preconditions::{RotationError, RotationStep, node_status};
use super::protocol::{ExchangeOutcome, exchange_with_member};
use super::status::{KeyRingSummary, NodeKeyStatus};
use crate::control::ControlPlane;
use crate::error::RpcError;
use crate::record::Snapshot;
use crate::security::{ClusterKey, KeyId, KeyRing, KeyRingUpdate, LiveKeyRing};

const MAX_CONCURRENT_EXCHANGES: usize = 32;
const MAX_ATTEMPTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Rotates cluster keys. Cheap to clone; steps are serialized across clones.
#[derive(Clone, derive_more::Debug)]
#[debug("KeyRotator({}, {})", self.0.node, self.0.keys.ring())]
pub struct KeyRotator(Arc<Inner>);

struct Inner {
    node: NodeId,
    keys: LiveKeyRing,
    control: ControlPlane,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    step_lock: Mutex<()>,
}

/// Per-member result of a rotation step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RotationReport {
    /// The key that was added, promoted or removed.
    pub key: KeyId,
    /// All members including this node, sorted by name.
    pub nodes: Vec<NodeKeyStatus>,
}

impl RotationReport {
    /// Returns the members that failed to adopt or persist the ring.
    pub fn failed(&self) -> Vec<&NodeKeyStatus> {
        self.nodes
            .iter()
            .filter(|node| node.error.is_some())
            .collect()
    }
}

impl KeyRotator {
    pub(crate) fn new(
        node: NodeId,
        keys: LiveKeyRing,
        control: ControlPlane,
        snapshots: watch::Receiver<Arc<Snapshot>>,
    ) -> Self {
        Self(Arc::new(Inner {
            node,
            keys,
            control,
            snapshots,
            step_lock: Mutex::new(()),
        }))
    }

    /// Returns the local ring's version and key IDs.
    pub fn ring(&self) -> KeyRingSummary {
        KeyRingSummary::from(&*self.0.keys.ring())
    }

    /// Adopts `ring` as if a peer had pushed it. Returns whether it was newer.
    #[cfg(test)]
    pub(super) fn adopt(&self, ring: KeyRing) -> Result<bool, crate::security::KeyFileError> {
        self.0.keys.adopt(ring)
    }

    /// Lists every member's ring, sorted by name. Unresponsive members are listed with an error.
    pub async fn list(&self) -> Vec<NodeKeyStatus> {
        let peers = self.exchange_with_peers(false).await;
        let local = self.ring();
        self.with_local_status(peers, local.clone(), local, None)
    }

    /// Adds a key on all members. `None` generates a new key.
    pub async fn add(&self, key: Option<ClusterKey>) -> Result<RotationReport, RotationError> {
        self.step(RotationStep::Add(key.unwrap_or_else(ClusterKey::generate)))
            .await
    }

    /// Makes `key` the primary on all members. Every member must already have it.
    pub async fn promote(&self, key: KeyId) -> Result<RotationReport, RotationError> {
        self.step(RotationStep::Promote(key)).await
    }

    /// Removes `key`, which must not be any member's primary. Connections authenticated with it are
    /// replaced.
    pub async fn remove(&self, key: KeyId) -> Result<RotationReport, RotationError> {
        self.step(RotationStep::Remove(key)).await
    }

    async fn step(&self, step: RotationStep) -> Result<RotationReport, RotationError> {
        let _guard = self.0.step_lock.lock().await;

        // The exchange also updates the local ring if it is stale.
        let peers = self.exchange_with_peers(false).await;
        let next = step.apply(&self.0.keys.ring(), &peers)?;
        step.check(&peers)?;

        let key = step.key();
        let before = self.ring();
        let previous_rings: BTreeMap<NodeId, KeyRingSummary> = peers
            .iter()
            .filter_map(|peer| Some((peer.node.clone(), peer.after.clone()?)))
            .collect();

        let mut persist_error = None;
        if next.is_some() {
            let update = self.apply_locally(step, peers).await?;
            persist_error = update.persisted.err().map(|error| error.to_string());
        }

        let target = self.ring();
        let peers = self.exchange_with_peers(true).await;
        let peers = peers.into_iter().map(|peer| {
            // Prefer the ring that the peer reported before the push. If the push was retried, its
            // `before` may already include this step.
            let before = previous_rings.get(&peer.node).cloned().or(peer.before);
            match (before, peer.after) {
                (Some(before), Some(after)) => {
                    node_status(peer.node, &target, before, after, peer.error)
                }
                (before, after) => NodeKeyStatus {
                    node: peer.node,
                    before,
                    after,
                    error: peer.error,
                },
            }
        });

        Ok(RotationReport {
            key,
            nodes: self.with_local_status(peers.collect(), before, target, persist_error),
        })
    }

    async fn apply_locally(
        &self,
        step: RotationStep,
        peers: Vec<NodeKeyStatus>,
    ) -> Result<KeyRingUpdate, RotationError> {
        let keys = self.0.keys.clone();
        // Recompute the step under the key ring's lock, because the ring may have changed since the
        // preconditions were checked.
        let modify =
            move |ring: &KeyRing| Ok(step.apply(ring, &peers)?.unwrap_or_else(|| ring.clone()));
        let updated = spawn_blocking(move || keys.update(modify)).await;
        Ok(updated.map_err(|error| RotationError::Failed(error.to_string()))??)
    }

    fn with_local_status(
        &self,
        mut nodes: Vec<NodeKeyStatus>,
        before: KeyRingSummary,
        after: KeyRingSummary,
        persist_error: Option<String>,
    ) -> Vec<NodeKeyStatus> {
        let node = self.0.node.clone();
        let local = node_status(node, &after, before, after.clone(), persist_error);
        nodes.push(local);
        nodes.sort_by(|a, b| a.node.cmp(&b.node));
        nodes
    }

    /// Exchanges key rings with every peer. A returned status with both a ring and an error means
    /// that the peer failed to persist the ring.
    async fn exchange_with_peers(&self, push: bool) -> Vec<NodeKeyStatus> {
        let snapshot = self.0.snapshots.borrow().clone();
        let peers = snapshot
            .nodes
            .iter()
            .map(|view| view.record.node.clone())
            .filter(|node| *node != self.0.node);
        let exchanges = peers.map(|node| async move {
            match self.exchange_with_retries(&node, push).await {
                Ok(outcome) => NodeKeyStatus {
                    node,
                    before: Some(outcome.before),
                    after: Some(outcome.after),
                    error: outcome.persist_error,
                },
                Err(error) => NodeKeyStatus::unresponsive(node, error.to_string()),
            }
        });
        let exchanges: Vec<_> = exchanges.collect();
        futures::stream::iter(exchanges)
            .buffer_unordered(MAX_CONCURRENT_EXCHANGES)
            .collect()
            .await
    }

    async fn exchange_with_retries(
        &self,
        node: &NodeId,
        push: bool,
    ) -> Result<ExchangeOutcome, RpcError> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            match exchange_with_member(&self.0.keys, &self.0.control, node, push).await {
                Err(error) if attempts < MAX_ATTEMPTS => {
                    tracing::debug!(%node, %error, "key exchange failed; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                outcome => return outcome,
            }
        }
    }
}
