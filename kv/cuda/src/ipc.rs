//! Maps another process's GPU memory through CUDA IPC.
//!
//! The mapping is closed once no handle or kernel uses it. The exporting process must keep the
//! memory allocated until the KV transfer ends.

use std::any::Any;
use std::sync::Arc;

use cudarc::driver::sys;

use crate::copy_spans::DeviceRange;
use crate::error::{CudaError, DriverResultExt};
use crate::gpu::Gpu;
use crate::memory::{DeviceAccessible, IpcHandle, boot_id};

/// Reference-counted mapping of another process's GPU memory.
#[derive(Debug, Clone)]
pub struct PeerMemory {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    gpu: Gpu,
    range: DeviceRange,
}

impl Drop for Inner {
    fn drop(&mut self) {
        // SAFETY: `open` created this mapping, and no handle or kernel still uses it.
        let close = || unsafe { sys::cuIpcCloseMemHandle(self.range.base) }.result();
        self.gpu.release(close);
    }
}

impl PeerMemory {
    /// Maps exported memory. Fails with [`CudaError::InvalidIpcHandle`] if the handle comes from
    /// another machine or from this process.
    pub fn open(gpu: &Gpu, ipc_handle: &IpcHandle) -> Result<Self, CudaError> {
        if ipc_handle.boot_id != boot_id()? {
            return Err(CudaError::InvalidIpcHandle(
                "exported on another machine or before a reboot".to_owned(),
            ));
        }
        if ipc_handle.pid == std::process::id() {
            return Err(CudaError::InvalidIpcHandle(
                "exported by this process; use the allocation directly".to_owned(),
            ));
        }
        gpu.bind()?;
        let handle = sys::CUipcMemHandle {
            reserved: ipc_handle.handle.map(u8::cast_signed),
        };
        let flags = sys::CUipcMem_flags_enum::CU_IPC_MEM_LAZY_ENABLE_PEER_ACCESS as u32;
        let mut base = 0;
        // SAFETY: the exporter's driver created the handle, and the driver rejects unknown handles.
        let opened = unsafe { sys::cuIpcOpenMemHandle_v2(&raw mut base, handle, flags) };
        opened.result().operation("opening an IPC memory handle")?;
        let range = DeviceRange {
            base,
            len: ipc_handle.len,
        };
        Ok(Self {
            inner: Arc::new(Inner {
                gpu: gpu.clone(),
                range,
            }),
        })
    }

    /// Size in bytes.
    #[allow(clippy::len_without_is_empty, reason = "a mapping is never empty")]
    pub fn len(&self) -> u64 {
        self.inner.range.len
    }
}

impl DeviceAccessible for PeerMemory {
    fn range(&self) -> DeviceRange {
        self.inner.range
    }

    fn keep_alive(&self) -> Arc<dyn Any + Send + Sync> {
        Arc::clone(&self.inner) as Arc<dyn Any + Send + Sync>
    }
}
