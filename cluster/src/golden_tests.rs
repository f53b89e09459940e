//! Golden fixtures of link frames, discovery messages, gossip encryption and key files.

use bytes::{Bytes, BytesMut};
use starling_golden::{Fixtures, json};
use starling_ids::{Incarnation, NodeId};

use crate::discovery::{
    DigestEntry, DirectoryRequest, DirectoryResponse, InstanceKind, Lifecycle, VersionDigest,
};
use crate::error::{RpcError, RpcErrorKind};
use crate::security::{Alpn, ClusterKey, GossipSealer, KeyRing, SenderId};
use crate::transport::wire::{CloseReason, Decoder, FailReason, Frame, encode};

#[test]
fn link_frames() {
    let hello = json!({
        "protocol": [1, 2], "party": "Node", "node": "a", "incarnation": 3, "software": "starling",
        "target": ["b", 4], "payload_max": 5, "window": 6, "window_bytes": 7,
    });
    let context = json!({
        "request": 1, "attempt": 2, "trace_parent": "trace", "time_left": {"secs": 3, "nanos": 4},
        "tenant": "tenant", "priority": -5, "baggage": [["key", "value"]], "subscription": true,
    });
    let error = json!({"kind": "Invalid", "message": "a", "param": "b", "retry_after_ms": 1});
    let error_kinds = json!([
        "Invalid",
        "NotFound",
        "Overloaded",
        "Draining",
        "StaleIncarnation",
        "DeadlineExceeded",
        "Unavailable",
        "Internal",
    ]);

    Fixtures::check("link", |fixtures| {
        fixtures.exact("alpn", [Alpn::Link.name(), Alpn::Session.name()].concat());
        fixtures.named::<Vec<RpcErrorKind>>("error_kinds", error_kinds);
        let reasons =
            json!(["Idle", "Duplicate", "Leaving", {"Stale": {"current": 1}}, {"Refused": "a"}]);
        fixtures.named::<Vec<CloseReason>>("close_reasons", reasons);
        let reasons = json!([{"Error": error}, {"Dropped": "a"}]);
        fixtures.named::<Vec<FailReason>>("fail_reasons", reasons);

        let stream = 1;
        let payload = || Bytes::from_static(b"payload");
        let frames = [
            Frame::Hello(fixtures.named("hello", hello)),
            Frame::Open {
                stream,
                header: fixtures.named("open", json!({"endpoint": "a/b/c", "context": context})),
                body: payload(),
            },
            Frame::Accept {
                stream,
                reply: payload(),
            },
            Frame::Reject {
                stream,
                error: fixtures.named("error", error),
            },
            Frame::Data {
                stream,
                payload: payload(),
            },
            Frame::Credit { stream, amount: 2 },
            Frame::Cancel { stream },
            Frame::End { stream },
            Frame::Fail {
                stream,
                reason: Box::new(FailReason::Dropped("a".into())),
            },
            Frame::Ping(3),
            Frame::Pong(4),
            Frame::Goodbye(CloseReason::Idle),
        ];

        let mut bytes = BytesMut::new();
        frames.iter().for_each(|frame| encode(frame, &mut bytes));
        fixtures.readable("frames", bytes, |bytes| {
            let mut decoder = Decoder::default();
            decoder.buffer().extend_from_slice(bytes);
            let decoded: Vec<_> = std::iter::from_fn(|| decoder.decode().unwrap()).collect();
            assert_eq!(decoded, frames);
        });
    });
}

#[test]
fn error_kind_of_a_newer_release_is_read_as_internal() {
    let bytes = rmp_serde::to_vec(&("Added", "message", (), ())).unwrap();
    let error: RpcError = starling_codec::decode(&bytes).unwrap();
    assert_eq!(error, RpcError::internal("message"));
}

#[test]
fn discovery_messages() {
    let stamp = json!({"incarnation": 1, "address_hash": 2, "version": 3, "is_full": true});
    let entry = json!({"node": "a", "stamp": stamp});
    let details = json!({
        "labels": {"zone": "a"}, "removals": {"recent": [[1, 2]], "truncated_version": 3},
        "instance_details": [{
            "labels": {"engine": "b"}, "card": (vec![4; 32]), "bundle": (vec![5; 32]),
            "capacity": 6, "layout": 7, "status": [8],
        }],
        "status": [9], "write_errors": {"store": "full"},
    });
    let patch = json!({
        "node": "a", "incarnation": 1, "version": 2, "base_version": 3, "num_instances": 4,
        "address": "10.0.0.1:7400", "http": "[fd00::1]:8000", "roles": ["worker"],
        "software": "starling", "record_details": details, "protocol": [5, 6],
        "uses_api_keys": true,
        "summaries": [{
            "endpoint": "a/b/c", "kind": 0, "lifecycle": 2, "model": "m", "modified_version": 7,
        }],
    });

    let query = json!({"node": "a", "incarnation": 1, "base_version": 2});
    let requests = json!([
        {"r": 1}, {"e": {"digests": [{"bucket": 2, "hash": 3, "len": 4}], "pushed": [entry]}},
        {"p": {"summary_only": true, "queries": [query]}},
    ]);
    let responses = json!([
        "s", "o", {"e": {"included": [1], "deferred": [2], "entries": [entry]}},
        {"p": {"num_processed": 1, "patches": [patch]}},
    ]);

    Fixtures::check("discovery", |fixtures| {
        fixtures.positional::<Vec<DirectoryRequest>>("requests", requests);
        fixtures.positional::<Vec<DirectoryResponse>>("responses", responses);

        let entry: DigestEntry = fixtures.positional("digest_entry", entry);
        let mut digest = VersionDigest::default();
        digest.set(&entry.node, Some(entry.stamp));
        fixtures.exact("digest_root", digest.root().to_be_bytes());

        let kinds = [
            InstanceKind::Worker,
            InstanceKind::Router,
            InstanceKind::Gateway,
            InstanceKind::Service,
        ];
        fixtures.exact("instance_kinds", kinds.map(u8::from));

        let states = [
            Lifecycle::Joining,
            Lifecycle::Warming,
            Lifecycle::Serving,
            Lifecycle::Draining,
            Lifecycle::Drained,
            Lifecycle::Gone,
        ];
        fixtures.exact("lifecycle_states", states.map(u8::from));
    });
}

#[test]
fn key_id_and_gossip_encryption() {
    let key = ClusterKey::from_bytes([1; 32]);
    let single = KeyRing::from(&key);
    let ring = single.add(ClusterKey::from_bytes([2; 32])).unwrap();
    Fixtures::check("keys", |fixtures| {
        fixtures.exact("key_id", key.id().to_string());
        let sender = SenderId::new(&NodeId::new("a").unwrap(), Incarnation(1), 2);
        let mut sealer = GossipSealer::new(&ring.gossip_keys()[0], "starling", sender);
        fixtures.exact("gossip_datagram", sealer.seal(b"payload").unwrap());
    });
}
