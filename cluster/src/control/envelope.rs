//! MessagePack encoding of control-plane requests and responses.
//!
//! Malformed input produces an error response, never a panic.

use ractor::message::{BoxedDowncastErr, SerializedMessage};
use ractor::{Message, RpcReplyPort};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use starling_ids::{Incarnation, NodeId};

use crate::error::{RpcError, RpcErrorKind};

/// Maximum size of a request or response body.
pub const MAX_BODY_BYTES: usize = 256 << 10;

/// A control-plane request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Envelope {
    /// Target node and its incarnation (boot count). The node rejects the request if it has
    /// restarted since.
    pub(super) to: (NodeId, Incarnation),
    pub(super) from: (NodeId, Incarnation),
    pub(super) op: String,
    /// Time remaining until the deadline.
    pub(super) deadline_ms: u64,
    pub(super) body: ByteBuf,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ControlResponse {
    Success(ByteBuf),
    Error(RpcError),
    /// The request reached the wrong node. Possible only when several nodes share a process.
    Misrouted,
}

/// The only actor message that crosses nodes: an encoded [`Envelope`] and its reply port.
#[derive(Debug)]
pub(super) struct ControlMsg {
    pub(super) envelope: Vec<u8>,
    pub(super) reply: RpcReplyPort<Vec<u8>>,
}

impl Message for ControlMsg {
    fn serializable() -> bool {
        true
    }

    fn serialize(self) -> Result<SerializedMessage, BoxedDowncastErr> {
        let Self { envelope, reply } = self;
        Ok(SerializedMessage::Call {
            variant: String::new(),
            args: envelope,
            reply,
            metadata: None,
        })
    }

    fn deserialize(message: SerializedMessage) -> Result<Self, BoxedDowncastErr> {
        match message {
            SerializedMessage::Call { args, reply, .. } => Ok(Self {
                envelope: args,
                reply,
            }),
            SerializedMessage::Cast { .. } | SerializedMessage::CallReply(..) => {
                Err(BoxedDowncastErr)
            }
        }
    }
}

pub(super) fn encode_request(envelope: &Envelope) -> Result<Vec<u8>, RpcError> {
    check_body_size(envelope.body.len(), RpcErrorKind::Invalid)?;
    rmp_serde::to_vec(envelope).map_err(|error| RpcError::internal(error.to_string()))
}

pub(super) fn decode_request(bytes: &[u8]) -> Result<Envelope, RpcError> {
    let envelope: Envelope = starling_codec::decode(bytes)
        .map_err(|error| RpcError::invalid(format!("failed to decode control request: {error}")))?;
    check_body_size(envelope.body.len(), RpcErrorKind::Invalid)?;
    Ok(envelope)
}

/// Encodes a response, replacing an oversized body with an error.
pub(super) fn encode_response(mut response: ControlResponse) -> Vec<u8> {
    if let ControlResponse::Success(body) = &response
        && let Err(error) = check_body_size(body.len(), RpcErrorKind::Internal)
    {
        response = ControlResponse::Error(error);
    }
    // If encoding fails, send an empty reply. The caller then gets a decode error instead of
    // waiting for a timeout.
    rmp_serde::to_vec(&response).unwrap_or_default()
}

pub(super) fn decode_response(bytes: &[u8]) -> Result<ControlResponse, RpcError> {
    starling_codec::decode(bytes)
        .map_err(|error| RpcError::internal(format!("failed to decode control response: {error}")))
}

pub(super) fn check_body_size(length: usize, kind: RpcErrorKind) -> Result<(), RpcError> {
    if length <= MAX_BODY_BYTES {
        return Ok(());
    }
    let message = format!("body of {length} bytes exceeds the limit of {MAX_BODY_BYTES}");
    Err(RpcError::new(kind, message))
}

/// Returns the name and host that identify this node to `ractor_cluster`, as
/// `NAME.INCARNATION@NAME`. The host is unique per node because `ractor_cluster` would otherwise
/// confuse nodes whose built-in listeners, which are unused, have the same port.
pub(super) fn session_name(node: &NodeId, incarnation: Incarnation) -> (String, String) {
    (format!("{node}.{incarnation}"), node.to_string())
}

pub(super) fn parse_session_name(name: &str) -> Option<(NodeId, Incarnation)> {
    let (prefix, host) = name.split_once('@')?;
    let (node, incarnation) = prefix.rsplit_once('.')?;
    let node = NodeId::new(node)
        .ok()
        .filter(|node| node.as_str() == host)?;
    Some((node, Incarnation(incarnation.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn peer_id(name: &str, incarnation: u64) -> (NodeId, Incarnation) {
        (
            NodeId::new(name).expect("valid node name"),
            Incarnation(incarnation),
        )
    }

    fn envelope(length: usize) -> Envelope {
        let to = peer_id("a", 1);
        let from = peer_id("b", 2);
        let op = "x/y".to_owned();
        Envelope {
            to,
            from,
            op,
            deadline_ms: 5,
            body: ByteBuf::from(vec![1; length]),
        }
    }

    #[test]
    fn envelope_round_trips_and_enforces_body_limit() {
        let request = envelope(MAX_BODY_BYTES);
        assert_eq!(
            decode_request(&encode_request(&request).expect("request should encode")),
            Ok(request)
        );
        assert_eq!(
            encode_request(&envelope(MAX_BODY_BYTES + 1))
                .expect_err("oversized body should be rejected")
                .kind,
            RpcErrorKind::Invalid
        );
        let oversized_response = encode_response(ControlResponse::Success(ByteBuf::from(vec![
            0;
            MAX_BODY_BYTES
                + 1
        ])));
        assert!(
            matches!(decode_response(&oversized_response), Ok(ControlResponse::Error(error)) if error.kind == RpcErrorKind::Internal)
        );
    }

    #[test]
    fn session_name_round_trips() {
        for (name, boot) in [("w1", 1), ("gpu-07.rack_2", 12), ("1.2.3", 4)] {
            let (node, incarnation) = peer_id(name, boot);
            let (left, right) = session_name(&node, incarnation);
            assert_eq!(
                parse_session_name(&format!("{left}@{right}")),
                Some((node, incarnation))
            );
        }
        for bad in ["", "w1", "w1@w1", "w1.x@w1", "w1.1@w2", "W.1@W"] {
            assert_eq!(parse_session_name(bad), None, "{bad}");
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(noise in proptest::collection::vec(any::<u8>(), 0..200)) {
            decode_request(&noise).ok();
            decode_response(&noise).ok();
        }
    }

    #[test]
    fn golden_envelopes() {
        use starling_golden::{Fixtures, json};

        Fixtures::check("control", |fixtures| {
            let request =
                json!({"to": ["a", 1], "from": ["b", 2], "op": "c", "deadline_ms": 3, "body": "d"});
            fixtures.positional::<Envelope>("request", request);
            let error =
                json!({"kind": "Invalid", "message": "a", "param": "b", "retry_after_ms": 1});
            let responses = json!([{"Success": "a"}, {"Error": error}, "Misrouted"]);
            fixtures.positional::<Vec<ControlResponse>>("responses", responses);
        });
    }
}
