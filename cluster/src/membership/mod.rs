//! Who is a member: SWIM gossip over sealed datagrams, on a thread of its own.
//!
//! How [`crate::mesh`] puts it together, in this order:
//!
//! ```text
//! let (listener, socket) = bind_pair(config.bind)?;                   // one port for TCP and UDP
//! let seeds = Seeds::new(&config.seeds)?;                             // looked up again and again
//! let address = advertise(bound, config.advertise, &seeds.resolve().await)?; // never 0.0.0.0
//! let incarnation = claim(Claim { .. }).await?;                       // raises the boot counter; refuses a taken name
//! let membership = MembershipHandle::default();
//! supervisor.add(membership_child(&membership, MembershipArgs { .. })).await?;
//! membership.leave().await?;                                          // at the end
//! ```
//!
//! `MembershipArgs::view` is `Arc::new(watch::Sender::new(Arc::default()))`; the directory reads the same watch. When
//! [`MembershipView::outranked`] is set, another node holds the name and this one has fallen silent: the
//! process should end.
//!
//! Pure parts: [`Identity`] (which claim to a name wins), `sizing` (how fast), `message` (what a datagram says),
//! [`Driver`] (foca and the habits around it), [`boot`] (the incarnation).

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
pub use name_claim::Claim;
pub use name_claim::ClaimError;
pub use name_claim::claim;
pub use driver::Driver;
pub use driver::EXCHANGE_MAX;
pub use driver::Effect;
pub use driver::Look;
pub use driver::MemberView;
pub use driver::Outranked;
pub use driver::Peer;
pub use driver::Proof;
pub use driver::VERIFY_MAX;
pub use identity::Identity;
pub use identity::place;
pub use message::Rumour;
pub use tcp_tasks::OP_EXCHANGE;
pub use seeds::Lookup;
pub use seeds::Seed;
pub use seeds::SeedError;
pub use seeds::Seeds;
pub use socket::bind_pair;
use starling_ids::NodeId;
pub use tcp_probe::Ask;
pub use tcp_probe::Visit;
pub use tcp_probe::ask_by_session;
pub use tcp_probe::visits;

/// What gossip says now. Published through a watch: only the latest one counts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MembershipView {
    /// All members except this node; down ones are not among them.
    pub members: BTreeMap<NodeId, MemberView>,
    /// Set when somebody else holds this node's name; then gossip has ended.
    pub outranked: Option<Outranked>,
    /// Another living process that last claimed this node's name, and lost to it.
    pub rival: Option<Identity>,
}

/// A watch for [`MembershipView`], empty.
#[must_use]
pub fn view_watch() -> Arc<tokio::sync::watch::Sender<Arc<MembershipView>>> {
    Arc::new(tokio::sync::watch::Sender::new(Arc::default()))
}
