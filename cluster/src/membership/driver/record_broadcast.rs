//! Deduplicates gossiped notices of service discovery record changes, so that only new versions are
//! forwarded.

use std::collections::BTreeMap;
use std::sync::mpsc;

use foca::{BroadcastHandler, Invalidates};
use starling_ids::{Incarnation, NodeId};

use crate::membership::Identity;
use crate::membership::message::RecordBroadcast;
use crate::record::MAX_DELTA_BYTES;

/// The table of latest versions is cleared at this size. At worst, some known broadcasts are then
/// forwarded again.
const MAX_TRACKED_NODES: usize = 65_536;
/// Maximum encoded size: the fixed fields plus a delta.
const MAX_BROADCAST_BYTES: usize = 100 + MAX_DELTA_BYTES;

/// Tracks the latest record version per name and address hash.
#[derive(Debug)]
pub(crate) struct RecordBroadcastHandler {
    latest: BTreeMap<(NodeId, u32), (Incarnation, u64)>,
    tx: mpsc::Sender<RecordBroadcast>,
}

/// Invalidates queued broadcasts of an older version or incarnation.
#[derive(Debug)]
pub(crate) struct BroadcastKey(RecordBroadcast);

impl Invalidates for BroadcastKey {
    fn invalidates(&self, other: &Self) -> bool {
        let new = &self.0;
        let old = &other.0;
        let supersedes_version = new.incarnation == old.incarnation
            && new.addr_hash == old.addr_hash
            && new.version >= old.version;
        new.node == old.node && (supersedes_version || new.incarnation > old.incarnation)
    }
}

impl RecordBroadcastHandler {
    /// New broadcasts are delivered to `tx`, which the SWIM driver drains after each call.
    pub(crate) fn new(tx: mpsc::Sender<RecordBroadcast>) -> Self {
        Self {
            latest: BTreeMap::new(),
            tx,
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("invalid record broadcast")]
pub(crate) struct InvalidBroadcast;

impl BroadcastHandler<Identity> for RecordBroadcastHandler {
    type Key = BroadcastKey;
    type Error = InvalidBroadcast;

    fn receive_item(
        &mut self,
        data: &[u8],
        sender: Option<&Identity>,
    ) -> Result<Option<BroadcastKey>, InvalidBroadcast> {
        if data.len() > MAX_BROADCAST_BYTES {
            return Err(InvalidBroadcast);
        }

        let broadcast: RecordBroadcast =
            starling_codec::decode(data).map_err(|_| InvalidBroadcast)?;
        let version = (broadcast.incarnation, broadcast.version);
        let process = (broadcast.node.clone(), broadcast.addr_hash);
        if self
            .latest
            .get(&process)
            .is_some_and(|latest| *latest >= version)
        {
            return Ok(None);
        }

        if self.latest.len() >= MAX_TRACKED_NODES {
            self.latest.clear();
        }
        self.latest.insert(process, version);

        // The SWIM driver owns both this handler and the receiver, so the channel stays open.
        let received = RecordBroadcast {
            sender: sender.and_then(|sender| sender.node.clone()),
            ..broadcast.clone()
        };
        self.tx.send(received).map_err(|_| InvalidBroadcast)?;
        Ok(Some(BroadcastKey(broadcast)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_newer_versions_are_forwarded() {
        let (tx, rx) = mpsc::channel();
        let mut handler = RecordBroadcastHandler::new(tx);
        let node = NodeId::new("w1").expect("name");

        let mut offer_at = |addr_hash, incarnation, version| {
            let node = node.clone();
            let incarnation = Incarnation(incarnation);
            let broadcast = RecordBroadcast {
                node,
                incarnation,
                addr_hash,
                version,
                delta: None,
                sender: None,
            };
            handler
                .receive_item(&rmp_serde::to_vec(&broadcast).expect("encodes"), None)
                .expect("valid broadcast")
                .is_some()
        };

        let mut offer = |incarnation, version| offer_at(5, incarnation, version);
        let forwarded = [
            offer(1, 1),
            offer(1, 1),
            offer(1, 3),
            offer(1, 2),
            offer(2, 1),
            offer(1, 9),
        ];
        assert_eq!(forwarded, [true, false, true, false, true, false]);

        assert!(
            offer_at(6, 2, 1) && !offer_at(6, 2, 1),
            "same name and incarnation at another address"
        );
        assert_eq!(rx.try_iter().count(), 4);

        assert!(handler.receive_item(b"\xc1 no", None).is_err());

        let longest = RecordBroadcast {
            node: NodeId::new(&"x".repeat(48)).expect("name"),
            incarnation: Incarnation(u64::MAX - 1),
            addr_hash: u32::MAX,
            version: u64::MAX,
            delta: None,
            sender: None,
        };
        assert!(
            rmp_serde::to_vec(&longest).expect("encodes").len()
                <= MAX_BROADCAST_BYTES - MAX_DELTA_BYTES
        );
    }
}
