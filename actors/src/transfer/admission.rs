//! Limits the outbound transfers of one cache, and lets a retry replace its predecessor.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;

use parking_lot::Mutex;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{AttemptId, RequestId};
use tokio::sync::oneshot;

use super::wire::TransferPeer;

pub(super) const MAX_TRANSFERS: usize = 1_024;
/// Keeps one receiver from crowding out the others.
pub(super) const MAX_TRANSFERS_PER_PEER: usize = 128;

/// At most one transfer with the same key is open.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct TransferKey {
    pub(super) receiver: TransferPeer,
    pub(super) request: RequestId,
    pub(super) choice: Option<u32>,
}

struct OpenTransfer {
    attempt: AttemptId,
    /// Dropping it ends the transfer.
    supersede: oneshot::Sender<Infallible>,
}

#[derive(Default)]
pub(super) struct OpenTransfers(Mutex<HashMap<TransferKey, OpenTransfer>>);

impl OpenTransfers {
    /// Opens a transfer, and ends that of an earlier attempt. Fails without effect if too many
    /// transfers are open, or if the same or a later attempt has one.
    pub(super) fn admit(
        self: &Arc<Self>,
        key: TransferKey,
        attempt: AttemptId,
    ) -> Result<Admission, RpcError> {
        let mut open = self.0.lock();
        let num_of_peer = open
            .keys()
            .filter(|other| other.receiver == key.receiver)
            .count();
        match open.get(&key) {
            Some(newest) if newest.attempt >= attempt => {
                let message = format!(
                    "attempt {} of this request has an open KV transfer",
                    newest.attempt
                );
                return Err(RpcError::new(RpcErrorKind::StaleIncarnation, message));
            }
            None if open.len() >= MAX_TRANSFERS || num_of_peer >= MAX_TRANSFERS_PER_PEER => {
                return Err(RpcError::overloaded("too many open KV transfers"));
            }
            _ => {}
        }

        let (supersede, superseded) = oneshot::channel();
        open.insert(key.clone(), OpenTransfer { attempt, supersede });
        Ok(Admission {
            transfers: self.clone(),
            key,
            superseded,
        })
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.lock().len()
    }
}

/// Counts a transfer as open until it is dropped.
pub(super) struct Admission {
    transfers: Arc<OpenTransfers>,
    key: TransferKey,
    /// Resolves when a later attempt has been admitted.
    pub(super) superseded: oneshot::Receiver<Infallible>,
}

impl Drop for Admission {
    fn drop(&mut self) {
        // Tells this transfer's entry from that of a successor.
        self.superseded.close();

        let mut open = self.transfers.0.lock();
        if open
            .get(&self.key)
            .is_some_and(|entry| entry.supersede.is_closed())
        {
            open.remove(&self.key);
        }
    }
}
