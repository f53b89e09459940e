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
mod advertise;
pub mod boot_counter;
mod name_claim;
mod driver;
mod identity;
mod member_index;
mod message;
mod broadcast_queue;
mod tcp_tasks;
mod record_broadcast;
mod foca_runtime;
mod seeds;
mod tuning;
mod socket;
mod gossip_thread;
mod tcp_probe;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use actor::MembershipArgs;
pub use actor::MembershipHandle;
pub use actor::MembershipListener;
pub use actor::membership_child;
pub use advertise::AdvertiseError;
pub use advertise::choose as advertise;
pub use name_claim::NameClaim;
pub use name_claim::NameClaimError;
pub use name_claim::claim;
pub use driver::SwimDriver;
pub use driver::MAX_PUSH_PULL_BYTES;
pub use driver::SwimEffect;
pub use driver::TcpProbeKind;
pub use driver::MemberView;
pub use driver::NameConflict;
pub use driver::Peer;
pub use driver::TcpProbeResult;
pub use driver::TCP_PROBE_TIMEOUT;
pub use identity::Identity;
pub use identity::address_hash;
pub use message::RecordBroadcast;
pub use tcp_tasks::OP_PUSH_PULL;
pub use seeds::DnsResolver;
pub use seeds::Seed;
pub use seeds::SeedError;
pub use seeds::Seeds;
pub use socket::bind_pair;
use starling_ids::NodeId;
pub use tcp_probe::ConnectionPinger;
pub use tcp_probe::TcpProber;
pub use tcp_probe::session_pinger;
pub use tcp_probe::new_tcp_prober;

/// Snapshot of the member list, published through a watch channel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MembershipView {
    /// Alive and suspect members, excluding this node.
    pub members: BTreeMap<NodeId, MemberView>,
    /// Set if this node lost its name to another process. Gossip has stopped and the node should
    /// exit.
    pub name_conflict: Option<NameConflict>,
    /// The most recent process whose claim to this node's name was rejected.
    pub duplicate: Option<Identity>,
}

/// Creates a watch channel holding an empty [`MembershipView`].
#[must_use]
pub fn view_watch() -> Arc<tokio::sync::watch::Sender<Arc<MembershipView>>> {
    Arc::new(tokio::sync::watch::Sender::new(Arc::default()))
}
