//! Which transfers a sender admits.

use starling_cluster::transport::stream::RpcErrorKind;
use starling_ids::{AttemptId, Incarnation, NodeId, RequestId, WorkerId};

use crate::transfer::TransferPeer;
use crate::transfer::admission::{
    MAX_TRANSFERS, MAX_TRANSFERS_PER_PEER, OpenTransfers, TransferKey,
};

fn key(peer: usize, request: usize) -> TransferKey {
    let worker = WorkerId {
        node: NodeId::new("receiver").unwrap(),
        index: peer as u16,
    };
    TransferKey {
        cache: 0,
        receiver: TransferPeer {
            worker,
            incarnation: Incarnation(1),
        },
        request: RequestId(request as u128),
        choice: Some(0),
    }
}

#[test]
fn transfers_are_limited_per_peer_and_in_total() {
    let mut open = OpenTransfers::default();
    let mut admit = |peer, request| {
        open.admit(key(peer, request), AttemptId(1))
            .map_err(|error| error.kind)
    };

    let num_peers = MAX_TRANSFERS / MAX_TRANSFERS_PER_PEER;
    let mut admitted = Vec::new();
    for peer in 0..num_peers {
        admitted.extend((0..MAX_TRANSFERS_PER_PEER).map(|request| admit(peer, request).unwrap()));
        assert_eq!(
            admit(peer, MAX_TRANSFERS_PER_PEER).err(),
            Some(RpcErrorKind::Overloaded)
        );
    }
    assert_eq!(admit(num_peers, 0).err(), Some(RpcErrorKind::Overloaded));

    // A retry takes the place of its predecessor.
    let retry = open.admit(key(0, 0), AttemptId(2)).unwrap();
    assert_eq!(open.len(), MAX_TRANSFERS);

    assert_eq!(admitted[0].try_recv(), Ok(()));

    drop(admitted);
    for (peer, request) in itertools::iproduct!(0..num_peers, 0..MAX_TRANSFERS_PER_PEER) {
        open.close(&key(peer, request));
    }
    assert_eq!(open.len(), 1);

    drop(retry);
    open.close(&key(0, 0));
    assert_eq!(open.len(), 0);
}

#[test]
fn each_cache_has_its_own_limits() {
    let mut open = OpenTransfers::default();
    for (cache, request) in itertools::iproduct!(0..2, 0..MAX_TRANSFERS_PER_PEER) {
        let key = TransferKey {
            cache,
            ..key(0, request)
        };
        open.admit(key, AttemptId(1)).unwrap();
    }
}

#[test]
fn each_choice_of_a_request_has_its_own_transfer() {
    let mut open = OpenTransfers::default();
    let _admitted = [None, Some(0), Some(1)].map(|choice| {
        open.admit(
            TransferKey {
                choice,
                ..key(0, 0)
            },
            AttemptId(1),
        )
        .unwrap()
    });
    assert_eq!(open.len(), 3);
}
