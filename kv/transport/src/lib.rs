//! The memory that holds KV blocks, and the settings of the transports that move them.
//!
//! A [`Region`] is host memory of this process, under a byte-range lock. A [`Device`] is a GPU or
//! the CPU, with the [`Memory`] that it can address. An [`EngineCache`] locates blocks in either,
//! and is one end of a transfer. `starling-kv-direct` moves the bytes.

mod block_memory;
mod checksum;
mod copy;
mod device;
mod engine_cache;
mod error;
mod kind;
mod preference;
mod range_lock;
mod region;
#[cfg(test)]
mod tests;
mod ucx;

pub use block_memory::KvMemory;
pub use checksum::page_checksum;
pub use device::{
    Access, CopyList, CopyQueue, CudaAllocation, Device, DeviceError, DeviceEvent, Extent,
    HostDevice, MAX_BATCH_COPIES, Memory, MemoryHandle, RawCopy, Resource, Stream,
    VirtualAllocation,
};
pub use engine_cache::block_sink::BlockSink;
pub use engine_cache::{
    BlockPosition, CacheLayout, EngineBlock, EngineCache, HeldBlocks, JobPriority, JobQueue,
    MAX_BLOCK_BYTES, Pool, Rank, Segment, SlicedJob, TRAILER_BYTES, TRAILER_CHECKSUM,
    TRAILER_IS_PENDING, TurnOutcome,
};
pub use error::RegionError;
pub use kind::TransportKind;
pub use preference::TransportPreference;
pub use region::{Region, RegionGuard};
pub use ucx::{UcxConfig, UcxStartError};
