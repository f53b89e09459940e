//! KV transfer data plane: pulls *pages* (contiguous byte ranges of KV memory) from a peer in the
//! same process, on the same machine or on another. No operation writes to a peer's memory.
//!
//! # Transfer flow
//!
//! 1. Each process starts a [`Fabric`], registers its KV memory as a [`Region`] and sends the
//!    [`RegionDescriptor`] to its peer over their *link*, the authenticated node-to-node
//!    connection.
//! 2. The region's owner pins the blocks and issues a [`Grant`], a time-limited permission to read
//!    byte ranges. It sends the grant's token and the offsets over the link.
//! 3. The peer connects once ([`Fabric::connect_fastest`]) and submits a [`Batch`] of [`Page`]s to
//!    the [`Session`]. The owner checks every range against the grant on all transports.
//! 4. Once the [`Transfer`] resolves, its local pages are no longer accessed. The owner checks
//!    [`GrantTable::in_flight`] before reusing its own pages.
//!
//! Each session runs on its own thread, so the crate needs no async runtime and copies never block
//! a runtime worker.
//!
//! An engine in another process has its KV cache in a [`Device`]'s memory instead of a region; see
//! [`EngineCache`].
//!
//! # Security
//!
//! Connect and grant tokens are 128 random bits, distributed over authenticated links. `tcp` and
//! the control connection of `ucx` use [mutual TLS](tls). The data of `ucx` and `tcp-plaintext` is
//! not encrypted. A malicious peer that maps a region (`shm`) or holds its UCX key can read beyond
//! its grant, and UCX cannot stop it from writing; TCP enforces grants strictly.

mod batch;
mod checksum;
mod copy;
mod deadline_io;
mod descriptor;
mod device;
mod engine_cache;
mod error;
mod fabric;
mod grant;
mod in_process;
mod kind;
mod page_io;
mod protocol;
mod range_lock;
mod region;
mod selection;
mod server;
mod server_backend;
mod server_state;
mod session;
mod shm;
mod sockets;
mod stream;
mod tcp;
#[cfg(test)]
mod tests;
mod tls;
mod transfer_handle;
mod ucx;

use std::fmt;

pub use batch::{Batch, MAX_PAGE_BYTES, MAX_PAGES, Page, RegionId};
pub use checksum::page_checksum;
pub use descriptor::{HostId, PROTOCOL_VERSION, RegionDescriptor, TransportOffer};
pub use device::{
    Access, CopyList, CopyQueue, CudaAllocation, Device, DeviceError, DeviceEvent, Extent,
    HostDevice, MAX_BATCH_COPIES, Memory, MemoryHandle, RawCopy, Resource, Stream,
};
pub use engine_cache::{
    BlockPosition, CacheLayout, EngineBlock, EngineCache, HeldBlocks, JobPriority, JobQueue, Rank,
    Segment, SlicedJob,
};
pub use error::{ConnectError, PeerRejection, TransferError};
pub use fabric::{Fabric, FabricConfig, read_boot_id};
pub use grant::{Grant, GrantTable, GrantToken, MAX_GRANTS};
pub use in_process::InProcessTransport;
pub use kind::TransportKind;
pub use region::{Region, RegionGuard};
pub use selection::{PROBE_TIMEOUT, TransportPreference};
pub use server::MAX_CONNECTIONS;
pub use server_state::{MAX_REGIONS, PROBE_BYTES, PROBE_REGION};
pub use session::{MAX_QUEUED_BATCHES, Session};
pub use shm::ShmTransport;
pub use tcp::TcpTransport;
pub use tls::TlsCredentials;
pub use transfer_handle::{Transfer, TransferStats};
pub use ucx::{UcxConfig, UcxTransport};

/// A mechanism for reading a peer's memory.
pub trait Transport: fmt::Debug + Send + Sync {
    /// Identifies the transport.
    fn kind(&self) -> TransportKind;

    /// Registers a local region. An unsupported region is not an error; it is simply not offered.
    fn register(&self, _id: RegionId, _region: &Region) -> Result<(), TransferError> {
        Ok(())
    }

    /// Releases what [`Transport::register`] acquired.
    fn deregister(&self, _id: RegionId) {}

    /// Returns the address of a registered region, or `None` if this transport cannot serve it.
    fn address(&self, id: RegionId, region: &Region) -> Option<String>;

    /// Opens a session. Connecting may be lazy, in which case the first batch reports connection
    /// errors.
    fn connect(&self, peer: &RegionDescriptor) -> Result<Session, TransferError>;
}
