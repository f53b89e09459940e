//! Lease admission between workers with different KV layouts.

use starling_kv::layout::{KvDtype, KvLayout, KvOrder};

use super::*;

#[test]
fn rejects_layout_mismatch_and_stale_incarnation() {
    let mut producer = ProducerCore::new(transfer_peer("p", 1), LAYOUT.0, LAYOUT.1, limits());
    for (layout_digest, bytes) in [(8, 100), (7, 200), (0, 0)] {
        let error = producer
            .open(
                ms(0),
                LeaseRequest {
                    layout_digest,
                    block_bytes: bytes,
                    ..lease_request(1, 1, 1)
                },
            )
            .expect_err("rejected");
        assert!(
            matches!(error, LeaseRejection::LayoutMismatch { .. }),
            "{error:?}"
        );
        assert!(
            error
                .to_string()
                .contains(&format!("{bytes} bytes per block)")),
            "{error}"
        );
    }

    let stale = LeaseRequest {
        producer: transfer_peer("p", 2),
        ..lease_request(1, 1, 1)
    };
    assert!(matches!(
        producer.open(ms(0), stale),
        Err(LeaseRejection::StaleIncarnation { .. })
    ));
    assert_eq!(producer.num_leases(), 0);
}

#[test]
fn rejection_lists_differing_layout_fields() {
    let dtype = KvDtype::F16;
    let order = KvOrder::LayerKvTokenHeadDim;
    let local = KvLayout {
        layers: 2,
        kv_heads: 4,
        head_dim: 8,
        dtype,
        block_size: 16,
        order,
        tp_rank: 0,
        tp_size: 1,
    };

    let mut producer = ProducerCore::new(transfer_peer("p", 1), LAYOUT.0, LAYOUT.1, limits())
        .with_layout(Some(local), Some(5));
    let mut rejection = |kv_layout| {
        let other = LeaseRequest {
            layout_digest: 8,
            kv_layout,
            ..lease_request(1, 1, 1)
        };
        producer
            .open(ms(0), other)
            .expect_err("rejected")
            .to_string()
    };

    let cases = [
        (
            KvLayout {
                block_size: 32,
                ..local
            },
            "): block_size (local 16, remote 32)",
        ),
        (
            KvLayout {
                dtype: KvDtype::Bf16,
                ..local
            },
            "): dtype (local F16, remote Bf16)",
        ),
        (
            KvLayout {
                layers: 3,
                block_size: 32,
                ..local
            },
            "): layers (local 2, remote 3); block_size (local 16, remote 32)",
        ),
        (
            KvLayout {
                kv_heads: 2,
                tp_size: 2,
                ..local
            },
            "kv_heads (local 4, remote 2); tp_size (local 1, remote 2)",
        ),
        (local, "): same layout, different numerics"),
    ];
    for (remote, reason) in cases {
        let message = rejection(Some(remote));
        assert!(message.ends_with(reason), "{message}");
    }

    assert!(rejection(None).ends_with("100 bytes per block)"));
    let order = KvOrder::LayerHeadKeysTransposed;
    assert!(
        rejection(Some(KvLayout { order, ..local })).contains("): order (local "),
        "the consumer's numerics are unknown"
    );
}

#[test]
fn accepts_different_dimension_order_with_same_numerics() {
    let dtype = KvDtype::F16;
    let order = KvOrder::LayerKvTokenHeadDim;
    let local = KvLayout {
        layers: 2,
        kv_heads: 4,
        head_dim: 8,
        dtype,
        block_size: 16,
        order,
        tp_rank: 0,
        tp_size: 1,
    };
    let remote = KvLayout {
        order: KvOrder::LayerHeadKeysTransposed,
        ..local
    };

    let opens = |numerics_digest, request: LeaseRequest| {
        ProducerCore::new(transfer_peer("p", 1), LAYOUT.0, LAYOUT.1, limits())
            .with_layout(Some(local), numerics_digest)
            .open(ms(0), request)
            .is_ok()
    };

    let other = LeaseRequest {
        layout_digest: 8,
        kv_layout: Some(remote),
        numerics_digest: Some(5),
        ..lease_request(1, 1, 1)
    };
    assert!(opens(Some(5), other.clone()));
    assert!(
        !opens(Some(6), other.clone())
            && !opens(
                None,
                LeaseRequest {
                    numerics_digest: None,
                    ..other.clone()
                }
            ),
        "different or unknown numerics"
    );
    assert!(!opens(
        Some(5),
        LeaseRequest {
            block_bytes: 200,
            ..other.clone()
        }
    ));
    assert!(!opens(
        Some(5),
        LeaseRequest {
            kv_layout: Some(KvLayout {
                block_size: 32,
                ..remote
            }),
            ..other.clone()
        }
    ));
    assert!(!opens(
        Some(5),
        LeaseRequest {
            kv_layout: Some(KvLayout {
                tp_size: 2,
                ..remote
            }),
            ..other.clone()
        }
    ));
    assert!(!opens(
        Some(5),
        LeaseRequest {
            kv_layout: None,
            ..other
        }
    ));
}
