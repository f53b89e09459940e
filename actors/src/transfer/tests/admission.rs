//! Which transfers a sender admits: its limits, and the formats that it accepts.

use std::sync::Arc;

use starling_cluster::transport::stream::RpcErrorKind;
use starling_ids::{AttemptId, Incarnation, NodeId, RequestId, WorkerId};
use starling_kv::layout::{KvDtype, KvLayout, KvOrder};

use crate::transfer::admission::{
    MAX_TRANSFERS, MAX_TRANSFERS_PER_PEER, OpenTransfers, TransferKey,
};
use crate::transfer::{BlockFormat, TransferPeer};

const LAYOUT: KvLayout = KvLayout {
    layers: 2,
    kv_heads: 4,
    head_dim: 8,
    dtype: KvDtype::F16,
    block_size: 16,
    order: KvOrder::LayerKvTokenHeadDim,
    tp_rank: 0,
    tp_size: 1,
};
const REORDERED: KvLayout = KvLayout {
    order: KvOrder::LayerHeadKeysTransposed,
    ..LAYOUT
};
const LOCAL: BlockFormat = BlockFormat {
    layout_digest: 7,
    kv_layout: Some(LAYOUT),
    numerics_digest: Some(5),
};

fn key(peer: usize, request: usize) -> TransferKey {
    let worker = WorkerId {
        node: NodeId::new("receiver").unwrap(),
        index: peer as u16,
    };
    TransferKey {
        receiver: TransferPeer {
            worker,
            incarnation: Incarnation(1),
        },
        request: RequestId(request as u128),
        choice: Some(0),
    }
}

fn remote_format(kv_layout: Option<KvLayout>, numerics_digest: Option<u64>) -> BlockFormat {
    BlockFormat {
        layout_digest: 8,
        kv_layout,
        numerics_digest,
    }
}

#[test]
fn transfers_are_limited_per_peer_and_in_total() {
    let open = Arc::new(OpenTransfers::default());
    let admit = |peer, request| {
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

    drop(admitted);
    assert_eq!(open.len(), 1);
    drop(retry);
    assert_eq!(open.len(), 0);
}

#[test]
fn each_choice_of_a_request_has_its_own_transfer() {
    let open = Arc::new(OpenTransfers::default());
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

#[test]
fn rejection_lists_differing_layout_fields() {
    let rejection = |kv_layout| {
        LOCAL
            .check_compatible(remote_format(kv_layout, None))
            .unwrap_err()
            .to_string()
    };

    let cases = [
        (
            KvLayout {
                block_size: 32,
                ..LAYOUT
            },
            "): block_size (local 16, remote 32)",
        ),
        (
            KvLayout {
                dtype: KvDtype::Bf16,
                ..LAYOUT
            },
            "): dtype (local F16, remote Bf16)",
        ),
        (
            KvLayout {
                layers: 3,
                block_size: 32,
                ..LAYOUT
            },
            "): layers (local 2, remote 3); block_size (local 16, remote 32)",
        ),
        (
            KvLayout {
                kv_heads: 2,
                tp_size: 2,
                ..LAYOUT
            },
            "kv_heads (local 4, remote 2); tp_size (local 1, remote 2)",
        ),
        (LAYOUT, "): same layout, different numerics"),
    ];
    for (remote, reason) in cases {
        let message = rejection(Some(remote));
        assert!(message.ends_with(reason), "{message}");
    }

    assert!(rejection(None).ends_with("model or KV cache settings"));
    assert!(
        rejection(Some(REORDERED)).contains("): order (local "),
        "the receiver's numerics are unknown"
    );
}

#[test]
fn accepts_different_dimension_order_with_same_numerics() {
    let accepts = |layout, numerics| {
        LOCAL
            .check_compatible(remote_format(layout, numerics))
            .is_ok()
    };
    assert!(accepts(Some(REORDERED), Some(5)));
    assert!(!accepts(Some(REORDERED), Some(6)));
    assert!(!accepts(None, Some(5)));
    for layout in [
        KvLayout {
            block_size: 32,
            ..REORDERED
        },
        KvLayout {
            tp_size: 2,
            ..REORDERED
        },
    ] {
        assert!(!accepts(Some(layout), Some(5)), "{layout:?}");
    }

    let unknown = BlockFormat {
        numerics_digest: None,
        ..LOCAL
    };
    assert!(
        unknown
            .check_compatible(remote_format(Some(REORDERED), None))
            .is_err()
    );
}
