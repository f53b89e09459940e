//! Maps another process's GPU memory through CUDA IPC.

use std::ffi::c_char;
use std::sync::Arc;

use cudarc::driver::{CudaContext, sys};
use serde::{Deserialize, Serialize};

use crate::error::{CudaError, DriverResultExt};
use crate::registry::{Registry, ResourceRef};

pub(crate) type IpcHandle = [u8; 64];

static MAPPINGS: Registry<IpcHandle, IpcMapping> = Registry::new();

/// A range of GPU memory exported by an engine. PyTorch places several tensors in one `cudaMalloc`
/// allocation, so ranges may share a handle.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CudaAllocation {
    /// The GPU's UUID, as 32 lowercase hex digits.
    pub device_uuid: String,
    /// The `CUipcMemHandle` in hex. It grants access to the memory, so `Debug` omits it.
    #[debug(skip)]
    pub ipc_handle: String,
    /// Start of the range within the `cudaMalloc` allocation, in bytes.
    pub offset: u64,
    /// Size of the range in bytes.
    pub size: u64,
}

/// A whole `cudaMalloc` allocation of another process, mapped into this one.
pub(crate) struct IpcMapping {
    context: Arc<CudaContext>,
    base: sys::CUdeviceptr,
}

impl IpcMapping {
    /// Opens the hex-encoded `ipc_handle`, or shares its existing mapping.
    pub(crate) fn acquire(
        context: &Arc<CudaContext>,
        ipc_handle: &str,
    ) -> Result<ResourceRef<IpcHandle, Self>, CudaError> {
        let mut bytes = [0; 64];
        hex::decode_to_slice(ipc_handle, &mut bytes)
            .map_err(|_| CudaError::InvalidAllocation("`ipc_handle` must be 128 hex digits"))?;

        MAPPINGS.acquire(bytes, || {
            context
                .bind_to_thread()
                .operation("bind the CUDA context")?;

            let handle = sys::CUipcMemHandle {
                reserved: bytes.map(|byte| c_char::from_ne_bytes([byte])),
            };
            let flags = sys::CUipcMem_flags::CU_IPC_MEM_LAZY_ENABLE_PEER_ACCESS as u32;
            let mut base = 0;
            // SAFETY: `base` is writable, and the driver rejects unknown handles.
            unsafe { sys::cuIpcOpenMemHandle_v2(&raw mut base, handle, flags) }
                .result()
                .operation("open the engine's CUDA IPC handle")?;

            Ok(Self {
                context: Arc::clone(context),
                base,
            })
        })
    }

    /// Returns the device address of `size` bytes at `offset`, after checking the range against the
    /// size that the driver reports.
    pub(crate) fn address(&self, offset: u64, size: u64) -> Result<sys::CUdeviceptr, CudaError> {
        self.context
            .bind_to_thread()
            .operation("bind the CUDA context")?;
        let mut start = 0;
        let mut len = 0;
        // SAFETY: both outputs are writable.
        unsafe { sys::cuMemGetAddressRange_v2(&raw mut start, &raw mut len, self.base) }
            .result()
            .operation("query the size of the engine's allocation")?;
        let address = self.base.saturating_add(offset);
        if address.saturating_add(size) > start + len as u64 {
            return Err(CudaError::InvalidAllocation(
                "`offset` + `size` exceeds the exported memory",
            ));
        }
        Ok(address)
    }
}

impl Drop for IpcMapping {
    fn drop(&mut self) {
        // SAFETY: `acquire` created the mapping, and no copy outlives its reference.
        let close = |()| unsafe { sys::cuIpcCloseMemHandle(self.base) }.result();
        if let Err(error) = self.context.bind_to_thread().and_then(close) {
            tracing::warn!(code = ?error.0, "failed to close a CUDA IPC handle");
        }
    }
}
