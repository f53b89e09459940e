//! The transfer agent's sessions, one per remote worker.
//!
//! Connecting is single-flight: all leases that need a worker's pool share one attempt and its
//! result. A shared-memory session keeps the peer's whole pool allocated, so a session is dropped
//! as soon as its peer is known to be gone.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_kv_transport::{HostId, RegionDescriptor, RegionId, Session, TransferError};
use tokio::sync::watch;

use crate::transfer::lease::TransferPeer;

/// Beyond this, the least recently used session is dropped.
const MAX_SESSIONS: usize = 1_024;

/// How long an unused session stays cached.
pub(in crate::transfer) const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The result of a connection attempt; `None` while it is in flight.
pub(crate) type ConnectResult = Option<Result<Arc<Session>, TransferError>>;

struct Entry {
    /// Changes when the worker or its node's transfer agent restarts.
    pool: (HostId, RegionId),
    /// The worker's epoch in service discovery when the attempt began, if it was listed.
    epoch: Option<u64>,
    attempt: watch::Receiver<ConnectResult>,
    last_used: Instant,
}

impl Entry {
    fn has_failed(&self) -> bool {
        let is_abandoned = self.attempt.has_changed().is_err();
        let result = self.attempt.borrow();
        result.as_ref().map_or(is_abandoned, Result::is_err)
    }
}

/// Sessions and connection attempts by peer. A transfer in progress keeps its session open after
/// the session has left the cache.
#[derive(Default)]
pub(in crate::transfer) struct SessionCache {
    entries: HashMap<TransferPeer, Entry>,
}

impl SessionCache {
    /// Returns the attempt to connect to `peer`'s `pool`. Calls `connect` to start one, unless one
    /// is in flight or has succeeded.
    pub(in crate::transfer) fn get_or_connect(
        &mut self,
        now: Instant,
        peer: TransferPeer,
        epoch: Option<u64>,
        pool: &RegionDescriptor,
        connect: impl FnOnce(watch::Sender<ConnectResult>),
    ) -> watch::Receiver<ConnectResult> {
        let pool = (pool.host, pool.region);
        if let Some(entry) = self.entries.get_mut(&peer)
            && entry.pool == pool
            && !entry.has_failed()
        {
            entry.last_used = now;
            return entry.attempt.clone();
        }

        if self.entries.len() >= MAX_SESSIONS {
            let oldest = self.entries.values().map(|entry| entry.last_used).min();
            self.entries
                .retain(|_, entry| Some(entry.last_used) > oldest);
        }

        let (result, attempt) = watch::channel(None);
        connect(result);
        let entry = Entry {
            pool,
            epoch,
            attempt: attempt.clone(),
            last_used: now,
        };
        self.entries.insert(peer, entry);
        attempt
    }

    /// Drops a failed session, but not a newer one that has replaced it.
    pub(in crate::transfer) fn evict(&mut self, failed: &Arc<Session>) {
        self.entries.retain(|_, entry| {
            !matches!(&*entry.attempt.borrow(), Some(Ok(session)) if Arc::ptr_eq(session, failed))
        });
    }

    /// Drops idle sessions, and the sessions and attempts whose peer and epoch are no longer alive.
    pub(in crate::transfer) fn sweep(
        &mut self,
        now: Instant,
        is_alive: impl Fn(&TransferPeer, Option<u64>) -> bool,
    ) {
        self.entries.retain(|peer, entry| {
            is_alive(peer, entry.epoch) && now < entry.last_used + SESSION_IDLE_TIMEOUT
        });
    }
}
