//! Limits the outbound transfers of each cache, and lets a retry replace its predecessor.

use std::collections::HashMap;

use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{AttemptId, RequestId};
use tokio::sync::oneshot;

use super::wire::TransferPeer;

pub(super) const MAX_TRANSFERS: usize = 1_024;
/// Keeps one receiver from crowding out the others.
pub(super) const MAX_TRANSFERS_PER_PEER: usize = 128;

/// At most one transfer with the same key is open.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct TransferKey {
    /// Identifies the sender's cache.
    pub(super) cache: u64,
    pub(super) receiver: TransferPeer,
    pub(super) request: RequestId,
    pub(super) choice: Option<u32>,
}

/// Receives a value when a later attempt has been admitted, and closes when the table is gone.
pub(super) type Superseded = oneshot::Receiver<()>;

struct OpenTransfer {
    attempt: AttemptId,
    supersede: oneshot::Sender<()>,
}

#[derive(Default)]
pub(super) struct OpenTransfers(HashMap<TransferKey, OpenTransfer>);

impl OpenTransfers {
    /// Opens a transfer, and ends that of an earlier attempt. Fails without effect if too many
    /// transfers are open, or if the same or a later attempt has one.
    pub(super) fn admit(
        &mut self,
        key: TransferKey,
        attempt: AttemptId,
    ) -> Result<Superseded, RpcError> {
        let of_cache = self.0.keys().filter(|other| other.cache == key.cache);
        let of_peer = of_cache
            .clone()
            .filter(|other| other.receiver == key.receiver);
        match self.0.get(&key) {
            Some(newest) if newest.attempt >= attempt => {
                let message = format!(
                    "attempt {} of this request has an open KV transfer",
                    newest.attempt
                );
                return Err(RpcError::new(RpcErrorKind::StaleIncarnation, message));
            }
            None if of_cache.count() >= MAX_TRANSFERS
                || of_peer.count() >= MAX_TRANSFERS_PER_PEER =>
            {
                return Err(RpcError::overloaded("too many open KV transfers"));
            }
            _ => {}
        }

        let (supersede, superseded) = oneshot::channel();
        if let Some(earlier) = self.0.insert(key, OpenTransfer { attempt, supersede }) {
            earlier.supersede.send(()).ok();
        }
        Ok(superseded)
    }

    /// Forgets a transfer whose [`Superseded`] has been closed, but not its successor.
    pub(super) fn close(&mut self, key: &TransferKey) {
        if self
            .0
            .get(key)
            .is_some_and(|open| open.supersede.is_closed())
        {
            self.0.remove(key);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}
