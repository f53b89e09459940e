//! Moves the bytes of KV blocks between memories: within a process, between processes, between machines.
//!
//! Called by the transfer agent and by tiers; calls the operating system. It knows pages and grants, not blocks, requests
//! or peers' names. Who moves what when is the agent's; which block is free is the pool's.
//!
//! How a transfer goes:
//!
//! 1. Each process starts a [`Fabric`], registers its KV memory as a [`Region`] and sends the [`Descriptor`] to a peer over
//!    the authenticated link.
//! 2. The owner of blocks pins them and issues a [`Grant`]: a token, a direction, byte ranges, the end of a lease. Token and
//!    offsets go to the peer over the link.
//! 3. The peer connects once ([`Fabric::choose`]) and posts a [`Batch`] of [`Page`]s to the [`Session`]. The serving side
//!    compares every offset and length with the grant, whatever the transport, before a byte moves.
//! 4. The [`Transfer`] is awaited, watched page by page, or cancelled. When it resolves, nothing touches its pages any
//!    more on this side; the owner's [`Grants::in_flight`] says so for the other.
//!
//! Threads, not a runtime: each session has one thread that sleeps while idle, and a transfer is a future of its own, so
//! the crate needs no tokio and copies never hold a runtime's worker.
//!
//! What is trusted: the door token and grant tokens are 128 random bits that travel over authenticated links only. The
//! bytes of this plane are not encrypted. A peer that maps a region (`shm`) or holds its UCX key could read more than its
//! grant names if its own code were hostile; `tcp` gives nothing beyond the grant. See each transport.

mod checksum;
mod batch;
mod selection;
mod copy;
mod descriptor;
mod error;
mod fabric;
mod grant;
mod host;
mod server_backend;
mod in_process;
mod protocol;
mod range_lock;
mod region;
mod server;
mod session;
mod shm;
mod sockets;
mod page_io;
mod tcp;
#[cfg(test)]
mod tests;
mod transfer;
mod ucx;
mod poll;

use std::fmt;

pub use batch::Batch;
pub use batch::Checksums;
pub use batch::Direction;
pub use batch::Hold;
pub use batch::PAGE_BYTES_MAX;
pub use batch::PAGES_MAX;
pub use batch::Page;
pub use batch::RegionId;
pub use checksum::fold;
pub use checksum::page_sum;
pub use selection::PROBE_LIMIT;
pub use selection::Ways;
pub use descriptor::Descriptor;
pub use descriptor::HostId;
pub use descriptor::Offer;
pub use descriptor::TransportKind;
pub use descriptor::VERSION;
pub use error::Refusal;
pub use error::TransferError;
pub use fabric::Fabric;
pub use fabric::FabricConfig;
pub use grant::GRANTS_MAX;
pub use grant::Grant;
pub use grant::GrantToken;
pub use grant::Grants;
pub use host::PROBE;
pub use host::PROBE_BYTES;
pub use host::REGIONS_MAX;
pub use in_process::Mem;
pub use region::Region;
pub use region::RegionGuard;
pub use server::CONNECTIONS;
pub use session::QUEUE;
pub use session::Session;
pub use shm::Shm;
pub use tcp::Tcp;
pub use transfer::Done;
pub use transfer::Transfer;
pub use ucx::Ucx;
pub use ucx::UcxConfig;

/// One way to move bytes.
pub trait Transport: fmt::Debug + Send + Sync {
    /// Which.
    fn kind(&self) -> TransportKind;

    /// Prepares a region of this host, if this way needs that. A region that this way cannot reach is no error: it is
    /// not offered.
    fn register(&self, id: RegionId, region: &Region) -> Result<(), TransferError>;

    /// How peers reach a region this way; `None` when they cannot.
    fn offer(&self, region: RegionId) -> Option<Offer>;

    /// A session with a peer. It may connect at the first batch only, so an error can also be that batch's.
    fn connect(&self, peer: &Descriptor) -> Result<Session, TransferError>;
}
