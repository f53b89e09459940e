//! Round-trip and fuzz tests for the frame codec.

use std::time::Duration;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use starling_ids::{EndpointName, Incarnation, NodeId, RequestId};

use super::*;
use crate::error::RpcError;
use crate::transport::context::Context;
use crate::transport::wire::{CloseReason, FailReason, Hello, OpenHeader, PeerKind, fuzz_seeds};

fn rpc_error() -> impl Strategy<Value = RpcError> {
    (
        ".{0,40}",
        proptest::option::of(any::<u64>()),
        proptest::option::of(".{0,9}"),
    )
        .prop_map(|(message, retry_after_ms, param)| RpcError {
            param,
            retry_after_ms,
            ..RpcError::invalid(message)
        })
}

fn context() -> impl Strategy<Value = Context> {
    (
        any::<u128>(),
        any::<u64>(),
        ".{0,20}",
        any::<i32>(),
        any::<bool>(),
    )
        .prop_map(
            |(request, seconds, tenant, priority, subscription)| Context {
                tenant,
                priority,
                subscription,
                trace_parent: subscription.then(|| "00-ab-cd-01".to_owned()),
                ..Context::new(RequestId(request), Duration::from_secs(seconds))
            },
        )
}

fn bytes() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        proptest::collection::vec(any::<u8>(), 0..50).prop_map(Bytes::from),
        (limits::COPY_THRESHOLD - 2..limits::COPY_THRESHOLD + 3)
            .prop_map(|len| Bytes::from(vec![len as u8; len])),
    ]
}

fn frame() -> impl Strategy<Value = Frame> {
    let node = NodeId::new("node-7").unwrap();
    let hello = Hello {
        target: Some((node.clone(), Incarnation(u64::MAX))),
        ..Hello::new(PeerKind::Node, node, Incarnation(3), "starling 1".into())
    };
    let endpoint = EndpointName::new("a/b/c").unwrap();

    prop_oneof![
        Just(Frame::Hello(Box::new(hello))),
        (any::<u32>(), context(), bytes()).prop_map(move |(stream, context, body)| Frame::Open {
            stream,
            header: Box::new(OpenHeader {
                endpoint: endpoint.clone(),
                context
            }),
            body
        }),
        (any::<u32>(), bytes()).prop_map(|(stream, reply)| Frame::Accept { stream, reply }),
        (any::<u32>(), rpc_error()).prop_map(|(stream, error)| Frame::Reject {
            stream,
            error: Box::new(error)
        }),
        (any::<u32>(), bytes()).prop_map(|(stream, payload)| Frame::Data { stream, payload }),
        (any::<u32>(), any::<u32>()).prop_map(|(stream, amount)| Frame::Credit { stream, amount }),
        any::<u32>().prop_map(|stream| Frame::Cancel { stream }),
        any::<u32>().prop_map(|stream| Frame::End { stream }),
        (any::<u32>(), rpc_error()).prop_map(|(stream, error)| Frame::Fail {
            stream,
            reason: Box::new(FailReason::Error(error))
        }),
        (any::<u32>(), ".{0,9}").prop_map(|(stream, reason)| Frame::Fail {
            stream,
            reason: Box::new(FailReason::Dropped(reason))
        }),
        any::<u64>().prop_map(Frame::Ping),
        any::<u64>().prop_map(Frame::Pong),
        any::<u64>().prop_map(|n| Frame::Goodbye(CloseReason::Stale {
            current: Incarnation(n)
        })),
    ]
}

proptest! {
    #[test]
    fn frames_round_trip_with_any_chunking(
        frames in proptest::collection::vec(frame(), 1..8),
        chunk_sizes in proptest::collection::vec(1usize..300, 1..40),
    ) {
        let mut wire = BytesMut::new();
        frames.iter().for_each(|frame| encode(frame, &mut wire));
        let mut decoder = Decoder::default();
        let mut decoded = Vec::new();
        let mut chunk_sizes = chunk_sizes.iter().cycle();
        while !wire.is_empty() {
            let chunk = wire.split_to((*chunk_sizes.next().unwrap()).min(wire.len()));
            decoder.buffer().extend_from_slice(&chunk);
            while let Some(frame) = decoder.decode().unwrap() {
                decoded.push(frame);
            }
        }
        prop_assert_eq!(decoded, frames);
        prop_assert!(decoder.buffer.is_empty());
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
        let mut decoder = Decoder::default();
        decoder.buffer().extend_from_slice(&bytes);
        while let Ok(Some(_)) = decoder.decode() {}
    }

    #[test]
    fn arbitrary_frame_bodies_never_panic(
        kind in 0u8..20,
        rest in proptest::collection::vec(any::<u8>(), 0..200),
    ) {
        let mut decoder = Decoder::default();
        decoder.buffer().put_u32((FIXED_HEADER_LEN + rest.len()) as u32);
        decoder.buffer().put_u8(kind);
        decoder.buffer().put_u32(1);
        decoder.buffer().extend_from_slice(&rest);
        let _frame_or_error = decoder.decode();
    }
}

#[test]
fn invalid_length_is_rejected_before_body_arrives() {
    for length in [
        0,
        FIXED_HEADER_LEN - 1,
        limits::MAX_FRAME_BYTES + 1,
        u32::MAX as usize,
    ] {
        let mut decoder = Decoder::default();
        decoder.buffer().put_u32(length as u32);
        assert_eq!(decoder.decode(), Err(WireError::InvalidLength(length)));
    }
}

#[test]
fn only_large_payloads_are_zero_copy() {
    let small = vec![1; limits::COPY_THRESHOLD];
    let large = vec![2; limits::COPY_THRESHOLD + 1];
    let mut decoder = Decoder::default();
    for payload in [&small, &large] {
        encode(
            &Frame::Data {
                stream: 1,
                payload: payload.clone().into(),
            },
            decoder.buffer(),
        );
    }
    let range = decoder.buffer.as_ptr_range();
    let mut is_zero_copy = || match decoder.decode().unwrap().unwrap() {
        Frame::Data { payload, .. } => range.contains(&payload.as_ptr()),
        other => panic!("{other:?}"),
    };
    assert!(!is_zero_copy());
    assert!(is_zero_copy());
}

#[test]
fn corrupt_frames_never_panic_or_exceed_buffer_limit() {
    fuzz_seeds::run_seeds("frames", 200, |random| {
        let seed: Vec<u8> = (0..4).flat_map(|_| random.next().to_be_bytes()).collect();
        let rng = proptest::test_runner::TestRng::from_seed(
            proptest::test_runner::RngAlgorithm::ChaCha,
            &seed,
        );
        let mut runner =
            proptest::test_runner::TestRunner::new_with_rng(ProptestConfig::default(), rng);

        let mut wire = BytesMut::new();
        for _ in 0..1 + random.below(20) {
            let offset = wire.len();
            encode(&frame().new_tree(&mut runner).unwrap().current(), &mut wire);
            corrupt(random, &mut wire, offset);
        }

        let mut decoder = Decoder::default();
        'wire: while !wire.is_empty() {
            let chunk = wire.split_to((1 + random.below(3000)).min(wire.len()));
            decoder.buffer().extend_from_slice(&chunk);
            loop {
                match decoder.decode() {
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(_) => break 'wire,
                }
            }
            assert!(
                decoder.buffer.capacity()
                    <= limits::MAX_FRAME_BYTES + 2 * limits::READ_BUFFER_BYTES
            );
        }
    });
}

fn corrupt(random: &mut fuzz_seeds::FuzzRng, wire: &mut BytesMut, frame_start: usize) {
    let offset = frame_start + random.below(wire.len() - frame_start);
    match random.below(8) {
        0 => wire[offset] = random.next() as u8,
        1 => wire[offset] ^= 1 << random.below(8),
        2 => wire.truncate(offset),
        3 => wire[frame_start..].reverse(),
        4 => {
            let length = random.below(2 * limits::MAX_FRAME_BYTES) as u32;
            if let Some(prefix) = wire.get_mut(frame_start..frame_start + 4) {
                prefix.copy_from_slice(&length.to_be_bytes());
            }
        }
        5 => wire.extend_from_slice(&random.next().to_be_bytes()),
        _ => {}
    }
}
