//! Moves KV blocks between caches, slice by slice.
//!
//! A [`Plan`] pairs the bytes of two caches and cuts a transfer into [`Slice`]s. Each rank has a
//! [`DeviceWorker`] on a [`DeviceThread`]. The sender announces a [`ReadySlice`], and the receiver
//! fetches it. No operation writes to a peer's memory.
//!
//! ```text
//! engines, IPC   sender's pages -------------------------------------------> receiver's pages
//! the same, VMM  sender's pages --> sender's buffer -------------------------> receiver's pages
//! engines, UCX   sender's pages --> sender's buffer ==> receiver's buffer --> receiver's pages
//! pools          sender's blocks ========= mapping, UCX or TCP ============> receiver's blocks
//! ```
//!
//! `-->` is one batch of device copies. UCX reads an engine's pages from a buffer of the node's own,
//! because CUDA does not allow exporting memory that was imported by IPC. So does IPC if the
//! engine maps its cache with CUDA's virtual memory management (VMM): that memory has no IPC handle,
//! and a peer's mapping would keep the engine from freeing it when it sleeps.
//!
//! Between engines, both sides hash a sample of each slice, and no other byte reaches the CPU.
//! Between [pools](starling_kv_transport::Pool), the receiver hashes every byte. A [`HostPath`]
//! connects an engine with its own pool.

mod buffer;
mod error;
mod host_copy;
mod pinning;
mod plan;
mod pool;
mod sample;
mod slice;
mod tcp;
#[cfg(test)]
mod tests;
mod thread;
mod topology;
mod ucx;
mod worker;

pub use buffer::NUM_SEND_SLOTS;
pub use error::DirectError;
pub use host_copy::{CopyKind, HostBlock, HostCopy, HostCopyThread, HostPath};
pub use pinning::HostPinner;
pub use plan::{Plan, RankPair, Slice};
pub use slice::{Destination, ReadySlice, Sample};
pub use tcp::{Handshake, PublishedSlice, SliceClient, SliceServer, SliceTable, Socket, TcpOffer};
pub use thread::DeviceThread;
pub use topology::{has_rdma_device, read_boot_id};
pub use worker::{ConnectionId, DeviceWorker, RankOffer};
