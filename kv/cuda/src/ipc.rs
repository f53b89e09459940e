//! Exports and imports GPU memory and events through CUDA IPC. The context must be current.

use std::ffi::c_char;
use std::sync::Arc;

use cudarc::driver::{CudaContext, sys};
use starling_kv_transport::{
    Access, CudaAllocation, DeviceError, DeviceEvent, Memory, MemoryHandle,
};

use crate::error::DriverResultExt;
use crate::resources::ResourceGuard;

pub(crate) fn encode_hex<const N: usize>(bytes: [c_char; N]) -> String {
    hex::encode(bytes.map(|byte| byte.to_ne_bytes()[0]))
}

fn decode_handle(text: &str) -> Result<[c_char; 64], DeviceError> {
    let mut bytes = [0; 64];
    hex::decode_to_slice(text, &mut bytes)
        .map_err(|_| DeviceError::InvalidHandle("it must be 128 hex digits"))?;
    Ok(bytes.map(|byte| c_char::from_ne_bytes([byte])))
}

/// Allocates with `cuMemAlloc`, the only kind of memory that both CUDA IPC and every method of
/// GPUDirect RDMA accept.
pub(crate) fn allocate(
    context: &Arc<CudaContext>,
    device_uuid: &str,
    size: u64,
) -> Result<Memory, DeviceError> {
    let mut address = 0;
    // SAFETY: `address` is writable.
    unsafe { sys::cuMemAlloc_v2(&raw mut address, size as usize) }
        .result()
        .operation("allocate the transfer buffer")?;
    // SAFETY: the memory was allocated above, and no copy outlives its guard.
    let free = move || unsafe { sys::cuMemFree_v2(address) };
    let guard = ResourceGuard::new(context, "transfer buffer", free);

    let mut handle = sys::CUipcMemHandle { reserved: [0; 64] };
    // SAFETY: `handle` is writable, and `address` is the start of an allocation.
    unsafe { sys::cuIpcGetMemHandle(&raw mut handle, address) }
        .result()
        .operation("export the transfer buffer")?;
    let handle = MemoryHandle::Cuda(vec![CudaAllocation {
        device_uuid: device_uuid.to_owned(),
        ipc_handle: encode_hex(handle.reserved),
        offset: 0,
        size,
    }]);

    // SAFETY: the guard owns the allocation.
    Ok(unsafe { Memory::new(address, size, Access::ReadWrite, handle, Arc::new(guard)) })
}

/// Maps another process's memory. The driver counts how often a context has opened a handle.
pub(crate) fn import_memory(
    context: &Arc<CudaContext>,
    allocation: &CudaAllocation,
    access: Access,
) -> Result<Memory, DeviceError> {
    let handle = sys::CUipcMemHandle {
        reserved: decode_handle(&allocation.ipc_handle)?,
    };
    let flags = sys::CUipcMem_flags::CU_IPC_MEM_LAZY_ENABLE_PEER_ACCESS as u32;
    let mut base = 0;
    // SAFETY: `base` is writable, and the driver rejects unknown handles.
    unsafe { sys::cuIpcOpenMemHandle_v2(&raw mut base, handle, flags) }
        .result()
        .operation("open a CUDA IPC handle")?;
    // SAFETY: the handle was opened above, and no copy outlives its guard.
    let close = move || unsafe { sys::cuIpcCloseMemHandle(base) };
    let guard = ResourceGuard::new(context, "IPC mapping", close);

    let mut start = 0;
    let mut len = 0;
    // SAFETY: both outputs are writable.
    unsafe { sys::cuMemGetAddressRange_v2(&raw mut start, &raw mut len, base) }
        .result()
        .operation("query the size of an imported allocation")?;
    let address = base.saturating_add(allocation.offset);
    if address.saturating_add(allocation.size) > start + len as u64 {
        return Err(DeviceError::InvalidHandle(
            "`offset` + `size` exceeds the exported memory",
        ));
    }

    let handle = MemoryHandle::Cuda(vec![allocation.clone()]);
    // SAFETY: the range lies within the mapping, which the guard owns.
    Ok(unsafe { Memory::new(address, allocation.size, access, handle, Arc::new(guard)) })
}

/// An event that another process records.
#[derive(derive_more::Debug)]
#[debug("IpcEvent")]
pub(crate) struct IpcEvent {
    /// The `CUevent`, which any thread may use.
    event: usize,
    guard: ResourceGuard,
}

impl IpcEvent {
    pub(crate) fn open(context: &Arc<CudaContext>, handle: &str) -> Result<Self, DeviceError> {
        let handle = sys::CUipcEventHandle {
            reserved: decode_handle(handle)?,
        };
        let mut event = std::ptr::null_mut();
        // SAFETY: `event` is writable, and the driver rejects unknown handles.
        unsafe { sys::cuIpcOpenEventHandle(&raw mut event, handle) }
            .result()
            .operation("open the engine's CUDA event")?;

        let event = event as usize;
        // SAFETY: the event was opened above, and is destroyed once.
        let destroy = move || unsafe { sys::cuEventDestroy_v2(event as sys::CUevent) };
        let guard = ResourceGuard::new(context, "event", destroy);
        Ok(Self { event, guard })
    }
}

impl DeviceEvent for IpcEvent {
    fn is_complete(&self) -> Result<bool, DeviceError> {
        let bound = self.guard.context().bind_to_thread();
        // SAFETY: the guard keeps the event alive.
        let query = |()| match unsafe { sys::cuEventQuery(self.event as sys::CUevent) } {
            sys::CUresult::CUDA_ERROR_NOT_READY => Ok(false),
            status => status.result().map(|()| true),
        };
        bound
            .and_then(query)
            .operation("query the engine's CUDA event")
    }
}
