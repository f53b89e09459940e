//! Frame types and protocol version negotiation for links, the connections that multiplex streams
//! between two nodes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_ids::{EndpointName, Incarnation, NodeId};
use thiserror::Error;

use crate::error::RpcError;
use crate::limits;
use crate::transport::context::Context;

/// Minimum and maximum supported protocol versions.
///
/// Each minor release adds one version and keeps the one that its predecessor added, so only the
/// ranges of adjacent releases overlap. Release 0.3 is the first that supports this.
pub const PROTOCOL: (u16, u16) = (12, 12);

/// Returns the highest version in both of two inclusive ranges.
pub fn common_version(local: (u16, u16), peer: (u16, u16)) -> Option<u16> {
    let highest = local.1.min(peer.1);
    (highest >= local.0.max(peer.0)).then_some(highest)
}

/// Identifies a stream within a link. The dialer allocates odd IDs and the acceptor even IDs. IDs
/// are never reused.
pub type StreamId = u32;

/// A link protocol message.
#[derive(Debug, Clone, PartialEq)]
pub enum Frame {
    /// First frame of each side.
    Hello(Box<Hello>),
    /// Requests a new stream.
    Open {
        /// ID allocated by the sender.
        stream: StreamId,
        /// Target endpoint and request context.
        header: Box<OpenHeader>,
        /// Initial request body.
        body: Bytes,
    },
    /// Accepts a stream. Both sides may then send data.
    Accept {
        /// ID from the `Open` frame.
        stream: StreamId,
        /// The reply body.
        reply: Bytes,
    },
    /// Rejects a stream.
    Reject {
        /// ID from the `Open` frame.
        stream: StreamId,
        /// Reason for the rejection.
        error: Box<RpcError>,
    },
    /// Carries one stream message.
    Data {
        /// Destination stream.
        stream: StreamId,
        /// Opaque application data.
        payload: Bytes,
    },
    /// Returns flow-control credits to the sender.
    Credit {
        /// Stream whose window is replenished.
        stream: StreamId,
        /// Credits in bytes.
        amount: u32,
    },
    /// Stops the peer's sender, or cancels an open that is still pending.
    Cancel {
        /// Stream to cancel.
        stream: StreamId,
    },
    /// Clean end of the sender's direction.
    End {
        /// Stream to half-close.
        stream: StreamId,
    },
    /// Ends the sender's direction with an error.
    Fail {
        /// Stream that failed.
        stream: StreamId,
        /// Cause of the failure.
        reason: Box<FailReason>,
    },
    /// Keepalive probe.
    Ping(u64),
    /// Echoes the number from a `Ping`.
    Pong(u64),
    /// Final frame of a graceful link close.
    Goodbye(CloseReason),
}

/// Cause of an abnormal stream end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailReason {
    /// The sender reported an error.
    Error(RpcError),
    /// The sender was dropped without ending the stream.
    Dropped(String),
}

/// Reason for closing a link or rejecting a handshake.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
pub enum CloseReason {
    /// The idle timeout expired. The peer may redial.
    #[display("idle timeout")]
    Idle,
    /// Another link between the two nodes supersedes this one.
    #[display("duplicate link")]
    Duplicate,
    /// The node is shutting down.
    #[display("node is shutting down")]
    Leaving,
    /// The dialer's own incarnation (boot count), or the one that it expected its target to have,
    /// is not current.
    #[display("stale incarnation; the current one is {current}")]
    Stale {
        /// The current incarnation.
        current: Incarnation,
    },
    /// The handshake was rejected, with a human-readable reason.
    #[serde(rename = "Refused")]
    Rejected(String),
}

/// Header of an `Open` frame.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenHeader {
    /// Target endpoint.
    pub endpoint: EndpointName,
    /// Request ID, deadline, tenant and priority.
    pub context: Context,
}

/// Kind of process at one end of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerKind {
    /// A node of the cluster.
    Node,
    /// A non-member, such as the CLI, that only opens streams.
    Client,
}

/// Handshake message with the sender's identity and limits.
///
/// The wire names of required fields must stay stable so that any two versions can report a
/// protocol mismatch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// Lowest and highest protocol version.
    pub protocol: (u16, u16),
    /// Whether the sender is a node or a client.
    pub party: PeerKind,
    /// The sender's name. Arbitrary for clients.
    pub node: NodeId,
    /// The sender's incarnation. Zero for clients.
    pub incarnation: Incarnation,
    /// Software name and version, for diagnostics.
    pub software: String,
    /// Node that the dialer expects to reach. `None` for clients and acceptors.
    pub target: Option<(NodeId, Incarnation)>,
    /// Largest accepted payload in bytes.
    #[serde(rename = "payload_max")]
    pub max_payload: u32,
    /// Per-stream receive window in frames.
    pub window: u32,
    /// Per-stream receive window in bytes.
    pub window_bytes: u32,
}

impl Hello {
    /// Creates a `Hello` with this build's limits and no target.
    pub fn new(party: PeerKind, node: NodeId, incarnation: Incarnation, software: String) -> Self {
        Self {
            protocol: PROTOCOL,
            party,
            node,
            incarnation,
            software,
            target: None,
            max_payload: u32::try_from(limits::MAX_FRAME_PAYLOAD).unwrap_or(u32::MAX),
            window: u32::try_from(limits::STREAM_WINDOW_FRAMES).unwrap_or(u32::MAX),
            window_bytes: u32::try_from(limits::STREAM_WINDOW_BYTES).unwrap_or(u32::MAX),
        }
    }
}

/// Why two peers cannot share a link.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum NegotiationError {
    /// The version ranges do not overlap.
    #[error(
        "{} ({}) supports link protocol {} to {}, but {} ({}) supports {} to {}; these releases cannot share a cluster; stop all nodes, and start them with the same release",
        .local.node, .local.software, .local.protocol.0, .local.protocol.1,
        .peer.node, .peer.software, .peer.protocol.0, .peer.protocol.1
    )]
    NoCommonVersion {
        /// This side's greeting.
        local: Box<Hello>,
        /// The other side's greeting.
        peer: Box<Hello>,
    },
    /// The peer's flow-control limits would let nothing through.
    #[error("{0} advertised an unusable window or payload limit")]
    UnusableLimits(NodeId),
}

impl From<NegotiationError> for CloseReason {
    fn from(error: NegotiationError) -> Self {
        Self::Rejected(error.to_string())
    }
}

/// Returns the highest protocol version that both sides support.
pub fn negotiate_version(local: &Hello, peer: &Hello) -> Result<u16, NegotiationError> {
    let highest = common_version(local.protocol, peer.protocol).ok_or_else(|| {
        NegotiationError::NoCommonVersion {
            local: local.clone().into(),
            peer: peer.clone().into(),
        }
    })?;
    if peer.window == 0 || peer.window_bytes < 4 || peer.max_payload == 0 {
        return Err(NegotiationError::UnusableLimits(peer.node.clone()));
    }
    Ok(highest)
}

// A frame is moved for every token, so large variants are boxed.
const _: () = assert!(size_of::<Frame>() <= 48);

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(protocol: (u16, u16)) -> Hello {
        let node = NodeId::new("a").unwrap();
        Hello {
            protocol,
            ..Hello::new(PeerKind::Node, node, Incarnation(1), "test 1".into())
        }
    }

    #[test]
    fn protocol_range_covers_this_and_the_previous_minor_release() {
        let minor: u16 = env!("CARGO_PKG_VERSION_MINOR").parse().unwrap();
        let newest = minor + 9;
        assert_eq!(PROTOCOL, ((newest - 1).max(12), newest));
    }

    #[test]
    fn release_0_2_is_refused_by_name() {
        let old = Hello {
            software: "starling 0.2.0".to_owned(),
            ..hello((11, 11))
        };
        let message = negotiate_version(&hello(PROTOCOL), &old)
            .unwrap_err()
            .to_string();
        for expected in ["starling 0.2.0", "start them with the same release"] {
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn negotiates_highest_common_version_or_reports_mismatch() {
        assert_eq!(negotiate_version(&hello((1, 3)), &hello((2, 5))), Ok(3));
        assert_eq!(negotiate_version(&hello((2, 2)), &hello((1, 2))), Ok(2));
        let mismatch = negotiate_version(&hello((1, 2)), &hello((3, 4)))
            .unwrap_err()
            .to_string();
        assert!(
            mismatch.contains("1 to 2") && mismatch.contains("3 to 4"),
            "{mismatch}"
        );

        assert!(
            negotiate_version(
                &hello((1, 1)),
                &Hello {
                    window: 0,
                    ..hello((1, 1))
                }
            )
            .is_err()
        );
        assert!(
            negotiate_version(
                &hello((1, 1)),
                &Hello {
                    window_bytes: 0,
                    ..hello((1, 1))
                }
            )
            .is_err()
        );
    }
}
