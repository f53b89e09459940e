//! NVIDIA GPUs as [devices](starling_kv_transport::Device) for KV transfers.
//!
//! Engines export their events through CUDA IPC, and their caches either that way or as file
//! descriptors. Copies use the GPU's copy engines. A gather kernel would be faster for small pages,
//! but kernels of different processes are time-sliced, so it would stall the engine's forward pass.
//!
//! The driver is loaded at run time, so the crate builds without CUDA. **The crate is tested
//! against an emulated driver and has never run on a GPU**; see `docs/guides/serve/gpu.md`.

mod device;
mod error;
mod ipc;
mod resources;
mod stream;
mod virtual_memory;

pub use device::{CudaDevice, device_count};
pub use error::CudaError;
