//! Cluster membership: SWIM gossip over encrypted datagrams, on a dedicated thread.
//!
//! Startup and shutdown order:
//!
//! ```text
//! let (listener, socket) = bind_pair(config.bind)?; // one port for TCP and UDP
//! let seeds = Seeds::new(&config.seeds)?;
//! let address = advertise(bound, config.advertise, &seeds.resolve().await)?;
//! let incarnation = claim(NameClaim { .. }).await?;
//! let membership = MembershipHandle::default();
//! supervisor.add(membership_child(&membership, MembershipArgs { .. })).await?;
//! membership.leave().await?;
//! ```
//!
//! Three counters order the updates about a member, most significant first. The *incarnation*
//! counts process starts, the *generation* counts rejoins after being declared down, and the *SWIM
//! incarnation* counts refuted suspicions.

mod actor;
mod driver;
mod gossip_thread;
mod identity;
mod inbox;
pub(crate) mod join;
mod member_index;
mod message;
mod socket;
mod tcp_probe;
mod tcp_tasks;
mod tuning;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use actor::{MembershipArgs, MembershipHandle, MembershipListener, membership_child};
pub use driver::{
    MAX_PUSH_PULL_BYTES, MemberView, NameConflict, Peer, SwimDriver, SwimEffect, TCP_PROBE_TIMEOUT,
    TcpProbeKind, TcpProbeResult,
};
pub use identity::{Identity, address_hash};
pub use join::advertise::{AdvertiseError, choose as advertise};
pub use join::boot_counter;
pub use join::name_claim::{NameClaim, NameClaimError, claim};
pub use join::seeds::{DnsResolver, Seed, SeedError, Seeds};
pub use message::RecordBroadcast;
pub use socket::bind_pair;
use starling_ids::NodeId;
pub use tcp_probe::{ConnectionPinger, TcpProber, new_tcp_prober, session_pinger};

/// Snapshot of the member list, published through a watch channel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MembershipView {
    /// Alive and suspect members, excluding this node.
    pub members: BTreeMap<NodeId, MemberView>,
    /// Set if another process with the same node name took precedence. Gossip has stopped and this
    /// node should exit.
    pub name_conflict: Option<NameConflict>,
    /// The most recent process whose claim to this node's name was rejected.
    pub duplicate: Option<Identity>,
}

/// Creates a watch channel holding an empty [`MembershipView`].
pub fn view_watch() -> Arc<tokio::sync::watch::Sender<Arc<MembershipView>>> {
    Arc::new(tokio::sync::watch::Sender::new(Arc::default()))
}
