//! Moves KV blocks from one engine's cache to another's, without staging them in host memory.
//!
//! A [`Plan`] pairs the bytes of the two caches and cuts a transfer into [`Slice`]s. Each rank has a
//! [`DeviceWorker`] on a [`DeviceThread`]. The sender's worker announces a slice, and the receiver's
//! fetches it in one of two ways:
//!
//! ```text
//! IPC   sender's pages -------------------------------------------> receiver's pages
//! UCX   sender's pages --> sender's buffer ==> receiver's buffer --> receiver's pages
//! ```
//!
//! `-->` is one batch of device copies and `==>` one RDMA read. UCX reads a buffer of the node's
//! own, because CUDA does not allow exporting memory that was imported by IPC. This also keeps
//! peers from writing to an engine's pages.
//!
//! Both sides hash a sample of each slice in their engine's memory. No other byte reaches the CPU.

mod buffer;
mod error;
mod host_copy;
mod plan;
mod sample;
mod thread;
mod topology;
mod ucx;
mod worker;

pub use buffer::NUM_SEND_SLOTS;
pub use error::DirectError;
pub use host_copy::{CopyKind, HostBlock, HostCopy, HostCopyThread, HostPath};
pub use plan::{Plan, RankPair, Slice};
pub use thread::DeviceThread;
pub use topology::has_rdma_device;
pub use worker::{ConnectionId, Destination, DeviceWorker, RankOffer, ReadySlice, Sample};
