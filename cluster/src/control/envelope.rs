//! How a message, its sender and its outcome appear in a `ractor_cluster` call.
//!
//! Malformed input is answered with an error, never with a panic or with silence.

use std::time::Duration;

use ractor::message::{BoxedDowncastErr, SerializedMessage};
use ractor::{Message, RpcReplyPort};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use starling_ids::{Incarnation, NodeId};

use super::message::{RemoteMessage, decode_reply};
use crate::error::{RpcError, RpcErrorKind};

/// Accompanies a message as the call's metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Envelope {
    pub(super) from: NodeId,
    /// `None` if the message did not cross a session.
    pub(super) incarnations: Option<Incarnations>,
    pub(super) time_left: Duration,
}

/// The incarnations (boot counts) of both ends, as the sender knows them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Incarnations {
    pub(super) from: Incarnation,
    /// The receiver rejects the message if it has restarted since.
    pub(super) to: Incarnation,
}

/// An encoded reply, or why there is none.
pub(super) type Outcome = Result<Vec<u8>, RpcError>;

/// Random, so that senders need not agree on it. It travels as the `variant` of the call, and of
/// the cast that cancels it.
pub(super) type CallId = String;

/// The mailbox type of the inbox for `M`.
pub(super) enum Delivery<M> {
    Call {
        id: CallId,
        /// A decoding error is kept, because ractor would drop the message without telling its
        /// sender.
        contents: Result<(Envelope, M), RpcError>,
        port: RpcReplyPort<Vec<u8>>,
    },
    /// The sender of this call has stopped waiting, which `ractor_cluster` does not report.
    Cancel(CallId),
}

impl<M: RemoteMessage> Message for Delivery<M> {
    /// Makes `ractor_cluster` announce the actor to peers.
    fn serializable() -> bool {
        true
    }

    fn deserialize(message: SerializedMessage) -> Result<Self, BoxedDowncastErr> {
        match message {
            SerializedMessage::Call {
                variant,
                args,
                reply,
                metadata,
            } => Ok(Self::Call {
                id: variant,
                contents: decode_contents(&metadata.unwrap_or_default(), &args),
                port: reply,
            }),
            SerializedMessage::Cast { variant, .. } => Ok(Self::Cancel(variant)),
            SerializedMessage::CallReply(..) => Err(BoxedDowncastErr),
        }
    }
}

fn decode_contents<M: RemoteMessage>(
    envelope: &[u8],
    message: &[u8],
) -> Result<(Envelope, M), RpcError> {
    let unknown = |error: starling_codec::DecodeError| {
        RpcError::invalid(format!(
            "the `{}` actor does not know this message; its node may run another release: {error}",
            M::ACTOR
        ))
    };
    let envelope: Envelope = starling_codec::decode(envelope).map_err(unknown)?;
    if envelope.incarnations.is_some() {
        check_size::<M>(message, RpcErrorKind::Invalid)?;
    }
    Ok((envelope, starling_codec::decode(message).map_err(unknown)?))
}

pub(super) fn encode_outcome(outcome: Outcome) -> Vec<u8> {
    // If encoding fails, the sender cannot decode the empty reply, which is quicker than a timeout.
    rmp_serde::to_vec(&outcome.map(ByteBuf::from)).unwrap_or_default()
}

pub(super) fn decode_outcome(bytes: &[u8]) -> Outcome {
    let outcome: Result<ByteBuf, RpcError> = decode_reply(bytes)?;
    outcome.map(ByteBuf::into_vec)
}

/// Checks a message or a reply that crosses a session.
pub(super) fn check_size<M: RemoteMessage>(
    bytes: &[u8],
    kind: RpcErrorKind,
) -> Result<(), RpcError> {
    let (length, limit, actor) = (bytes.len(), M::MAX_BYTES, M::ACTOR);
    if length <= limit {
        return Ok(());
    }
    let message = format!("{length} bytes exceed the `{actor}` actor's limit of {limit}");
    Err(RpcError::new(kind, message))
}

/// Returns how the name under which `ractor_cluster` announces an inbox starts. A session announces
/// every inbox of its process, and tests run several nodes in one, so the name includes the node.
pub(super) fn inbox_name(actor: &str, node: &NodeId, incarnation: Incarnation) -> String {
    format!("{actor}@{node}.{incarnation}#")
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

    use super::super::message::{MAX_MESSAGE_BYTES, encode_message};
    use super::super::test_actor::TestMessage;
    use super::*;

    fn peer_id(name: &str, incarnation: u64) -> (NodeId, Incarnation) {
        (
            NodeId::new(name).expect("valid node name"),
            Incarnation(incarnation),
        )
    }

    #[test]
    fn receiver_enforces_the_size_limit_of_sessions() {
        let decode = |incarnations: Option<Incarnations>, length: usize| {
            let envelope = Envelope {
                from: peer_id("a", 1).0,
                incarnations,
                time_left: Duration::from_millis(5),
            };
            let payload = ByteBuf::from(vec![1; length]);
            let message = encode_message(|reply| TestMessage::Measure(payload, reply)).unwrap();
            let decoded =
                decode_contents::<TestMessage>(&rmp_serde::to_vec(&envelope).unwrap(), &message);
            decoded
                .map(|(decoded, _)| assert_eq!(decoded, envelope))
                .map_err(|error| error.kind)
        };
        let session = Some(Incarnations {
            from: Incarnation(1),
            to: Incarnation(2),
        });

        assert_eq!(decode(session.clone(), 1), Ok(()));
        assert_eq!(
            decode(session, MAX_MESSAGE_BYTES),
            Err(RpcErrorKind::Invalid)
        );
        assert_eq!(decode(None, MAX_MESSAGE_BYTES), Ok(()));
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
            decode_contents::<TestMessage>(&noise, &noise).ok();
            decode_reply::<TestMessage>(&noise).ok();
            decode_outcome(&noise).ok();
        }
    }

    #[test]
    fn golden_envelopes() {
        use starling_golden::{Fixtures, json};

        Fixtures::check("control", |fixtures| {
            let envelope = json!({
                "from": "a", "incarnations": {"from": 1, "to": 2},
                "time_left": {"secs": 3, "nanos": 4},
            });
            fixtures.positional::<Envelope>("envelope", envelope);
            let error =
                json!({"kind": "Invalid", "message": "a", "param": "b", "retry_after_ms": 1});
            let outcomes = json!([{"Ok": "a"}, {"Err": error}]);
            fixtures.positional::<Vec<Result<ByteBuf, RpcError>>>("outcomes", outcomes);

            let (node, incarnation) = peer_id("a", 1);
            fixtures.exact("inbox_name", inbox_name("b", &node, incarnation));
        });
    }
}
