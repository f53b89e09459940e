//! Access to an inference engine's KV cache in NVIDIA GPU memory.
//!
//! The engine exports its cache as a [`CudaAllocation`]. [`CudaEngineMemory`] maps the allocation
//! through CUDA IPC and copies pages to and from the node's page-locked host cache, which the
//! transports and offload tiers work on.
//!
//! Copies use the GPU's copy engines. A gather kernel would need fewer driver calls, but kernels of
//! different processes are time-sliced, so it would stall the engine's forward pass.
//!
//! The driver is loaded at run time, so the crate builds without CUDA. **The crate is tested
//! against a stub driver and has never run on a GPU**; see `docs/gpu.md`.

mod device;
mod engine_memory;
mod error;
mod ipc;
mod pinned;
mod registry;

pub use device::device_count;
pub use engine_memory::CudaEngineMemory;
pub use error::CudaError;
pub use ipc::CudaAllocation;
