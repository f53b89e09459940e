//! Output types of the SWIM driver.

use std::net::SocketAddr;
use std::time::Duration;

use starling_ids::{Incarnation, NodeId};

use crate::membership::Identity;
use crate::membership::message::RecordBroadcast;

/// Gossip state of a remote member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberView {
    /// Node name.
    pub node: NodeId,
    /// Boot counter of the member's process.
    pub incarnation: Incarnation,
    /// Advertised address, used for both UDP gossip and TCP connections.
    pub address: SocketAddr,
    /// Whether the member is suspected of having failed and has not yet refuted that.
    pub suspect: bool,
}

/// An action or event for the driver's caller to handle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SwimEffect {
    /// Encrypt and send a datagram.
    Send {
        /// Destination address.
        to: SocketAddr,
        /// Plaintext payload.
        payload: Vec<u8>,
    },
    /// The member list changed. Lists the nodes that joined or went down, but not changes in
    /// suspicion.
    MembersChanged(Vec<NodeId>),
    /// A peer's service discovery record has a new version.
    RecordBroadcast(RecordBroadcast),
    /// Another process with the same node name took precedence. The SWIM driver has stopped
    /// permanently.
    NameConflict(NameConflict),
    /// Exchange full member lists with this peer; see [`super::SwimDriver::start_push_pull`].
    PushPull(Peer),
    /// Probe this peer and call [`super::SwimDriver::on_tcp_probe_result`] within
    /// [`TCP_PROBE_TIMEOUT`]. The caller may skip the probe.
    TcpProbe(Peer, TcpProbeKind),
    /// Another process's claim to this node's name was rejected. May repeat for the same process.
    DuplicateName(Identity),
}

/// A member to be reached over TCP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Node name.
    pub node: NodeId,
    /// Boot counter of the peer's process.
    pub incarnation: Incarnation,
    /// Advertised address.
    pub address: SocketAddr,
}

/// Returns `None` if the identity has no node ID.
pub(super) fn to_peer(id: &Identity) -> Option<Peer> {
    Some(Peer {
        node: id.node.clone()?,
        incarnation: id.incarnation,
        address: id.address(),
    })
}

/// Kind of TCP fallback probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcpProbeKind {
    /// Cheap, bare TCP connect. Only [`TcpProbeResult::Refused`] is conclusive.
    Connect,
    /// Ping over an existing connection, or a TLS handshake if there is none.
    Ping,
}

/// Result of a TCP fallback probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcpProbeResult {
    /// The expected member responded.
    Alive,
    /// The host refused the connection, so the process has probably exited.
    Refused,
    /// No valid response arrived in time, possibly because of the network.
    NoResponse,
}

/// Time after which a TCP probe counts as [`TcpProbeResult::NoResponse`]. Shorter than every
/// suspicion timeout.
pub const TCP_PROBE_TIMEOUT: Duration = Duration::from_millis(1200);

/// Reports that another process with the same node name took precedence over this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameConflict {
    /// The process that keeps the node name, if known.
    pub owner: Option<Identity>,
    /// Whether that process is down. If so, it was an earlier process of this node, and takes
    /// precedence only because the node's boot counter was lost and started over.
    pub down: bool,
}
