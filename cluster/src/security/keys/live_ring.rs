//! The shared, updatable key ring (the set of accepted cluster keys) of a running node.
//!
//! Updates are serialized and never revert to an older ring. They write the key file, so they must
//! run on a thread that may block.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::security::{ClusterKey, KeyFileError, KeyId, KeyRing, KeyRingError};

/// Handle to a node's current key ring. Clones share the ring.
#[derive(Clone, derive_more::Debug)]
#[debug("LiveKeyRing({})", self.ring())]
pub struct LiveKeyRing(Arc<Inner>);

struct Inner {
    ring: watch::Sender<Arc<KeyRing>>,
    update_lock: Mutex<()>,
    unknown_key_senders: watch::Sender<Option<SocketAddr>>,
}

impl From<KeyRing> for LiveKeyRing {
    fn from(ring: KeyRing) -> Self {
        let ring = watch::Sender::new(Arc::new(ring));
        Self(Arc::new(Inner {
            ring,
            update_lock: Mutex::new(()),
            unknown_key_senders: watch::Sender::new(None),
        }))
    }
}

impl From<&KeyRing> for LiveKeyRing {
    fn from(ring: &KeyRing) -> Self {
        ring.clone().into()
    }
}

impl From<&ClusterKey> for LiveKeyRing {
    fn from(key: &ClusterKey) -> Self {
        KeyRing::from(key).into()
    }
}

impl From<&LiveKeyRing> for LiveKeyRing {
    fn from(keys: &LiveKeyRing) -> Self {
        keys.clone()
    }
}

impl LiveKeyRing {
    /// Returns the current ring.
    pub fn ring(&self) -> Arc<KeyRing> {
        self.0.ring.borrow().clone()
    }

    /// Subscribes to ring updates.
    pub fn watch(&self) -> watch::Receiver<Arc<KeyRing>> {
        self.0.ring.subscribe()
    }

    /// Resolves once `key` is no longer in the ring.
    pub async fn wait_for_removal(&self, key: KeyId) {
        // `wait_for` cannot fail, because `self` keeps the watch sender alive.
        self.watch().wait_for(|ring| !ring.contains(key)).await.ok();
    }

    /// Activates and persists a peer's ring if it supersedes the current one. Returns whether the
    /// ring was adopted.
    ///
    /// # Errors
    ///
    /// Fails if the key file cannot be written. The new ring is still active.
    pub fn adopt(&self, incoming: KeyRing) -> Result<bool, KeyFileError> {
        let _guard = self.0.update_lock.lock();
        let current = self.ring();
        if !incoming.supersedes(&current) {
            return Ok(false);
        }
        self.install(&current, incoming).map(|()| true)
    }

    /// Applies a local update, then activates and persists the result.
    pub fn update(
        &self,
        modify: impl FnOnce(&KeyRing) -> Result<KeyRing, KeyRingError>,
    ) -> Result<KeyRingUpdate, KeyRingError> {
        let _guard = self.0.update_lock.lock();
        let current = self.ring();
        let persisted = self.install(&current, modify(&current)?);
        Ok(KeyRingUpdate {
            before: current,
            after: self.ring(),
            persisted,
        })
    }

    fn install(&self, current: &KeyRing, next: KeyRing) -> Result<(), KeyFileError> {
        let next = Arc::new(next.with_file(current.file.clone()));
        self.0.ring.send_replace(next.clone());
        tracing::info!(before = %current, after = %next, "key ring updated");
        next.persist().inspect_err(
            |error| tracing::error!(%error, "key ring is active but could not be persisted"),
        )
    }

    /// Records that `from` sent gossip encrypted with a key that is not in the ring.
    pub(crate) fn report_unknown_key(&self, from: SocketAddr) {
        self.0.unknown_key_senders.send_replace(Some(from));
    }

    /// Watches the most recent address that gossiped with an unknown key.
    pub(crate) fn unknown_key_senders(&self) -> watch::Receiver<Option<SocketAddr>> {
        self.0.unknown_key_senders.subscribe()
    }
}

/// Result of [`LiveKeyRing::update`].
#[derive(Debug)]
pub struct KeyRingUpdate {
    /// The previous ring.
    pub before: Arc<KeyRing>,
    /// The active ring.
    pub after: Arc<KeyRing>,
    /// Result of writing the key file.
    pub persisted: Result<(), KeyFileError>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn adopts_and_persists_only_newer_ring() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.key");
        let keys = LiveKeyRing::from(KeyRing::load_or_create(&path).unwrap());
        let first = keys.ring();
        let old = keys.ring().primary().id();

        let new = ClusterKey::generate();
        let changed = keys.update(|ring| ring.add(new.clone())).unwrap();
        assert!(
            changed.persisted.is_ok()
                && changed.before.version() == 0
                && changed.after.version() == 1
        );
        assert_eq!(KeyRing::load(&path).unwrap().version(), 1);

        assert!(!keys.adopt(KeyRing::clone(&first)).unwrap());

        let last = changed
            .after
            .promote(new.id())
            .and_then(|ring| ring.remove(old))
            .unwrap();
        let removed = keys.wait_for_removal(old);
        assert!(keys.adopt(last).unwrap());
        removed.await;
        assert_eq!(KeyRing::load(&path).unwrap().ids(), [new.id()]);

        assert!(keys.update(|ring| ring.remove(new.id())).is_err());
    }

    #[tokio::test]
    async fn ring_stays_active_when_persisting_fails() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("deleted");
        std::fs::create_dir(&inner).unwrap();
        let keys = LiveKeyRing::from(KeyRing::load_or_create(&inner.join("cluster.key")).unwrap());
        std::fs::remove_dir_all(&inner).unwrap();
        let changed = keys
            .update(|ring| ring.add(ClusterKey::generate()))
            .unwrap();
        assert!(changed.persisted.is_err());
        assert_eq!(keys.ring().version(), 1);
    }
}
