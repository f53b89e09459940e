//! KV block storage and copies in NVIDIA GPU memory.
//!
//! The CUDA driver is loaded at run time. Without one, the crate still builds and [`Gpu::open`]
//! returns [`CudaError::Unavailable`].
//!
//! Blocks leave a GPU by three paths:
//!
//! - **To host memory, disk or another machine:** [`Stream::copy`] gathers pages (contiguous byte
//!   ranges) into a [`StagingPool`] with one kernel. The pool is also a
//!   [`starling_kv_transport::Region`], so any transport can send from it.
//! - **To another local process:** [`DeviceMemory::export_ipc`] returns a handle that
//!   [`PeerMemory::open`] maps for device-to-device copies. The importing process gains access to
//!   the whole allocation.
//! - **To an offload tier:** blocks that [`starling_kv::pool::BlockPool`] evicts from a
//!   [`DevicePool`] are gathered for the host tier.
//!
//! [`Stream::checksums`] computes [`starling_kv_transport::page_checksum`] on the GPU, so blocks
//! can be verified without a host copy. Completion is reported through the [`Fence`] future.

mod copy_spans;
mod error;
mod fence;
mod gpu;
mod ipc;
mod kernels;
mod memory;
mod pool;
mod staging;
mod stream;

pub use copy_spans::{DeviceRange, MAX_GPU_PAGES, MIN_CHECKSUM_BYTES, PAGE_ALIGN, Span};
pub use error::CudaError;
pub use fence::Fence;
pub use gpu::Gpu;
pub use ipc::PeerMemory;
pub use kernels::{PTX, SOURCE, compile};
pub use memory::{DeviceMemory, IpcHandle};
pub use pool::DevicePool;
pub use staging::{StagingBuffer, StagingPool};
pub use stream::{BufferRef, ChecksumFuture, Stream};
