//! Copies pages between an engine's GPU memory and the host cache.

use std::sync::Arc;

use cudarc::driver::{CudaContext, CudaStream, DriverError, result, sys};
use parking_lot::Mutex;
use starling_kv_transport::{
    CopyDirection, EngineMemory, Page, Region, TransferError, lock_host_pages,
};

use crate::device;
use crate::error::{CudaError, DriverResultExt};
use crate::ipc::{CudaAllocation, IpcHandle, IpcMapping};
use crate::pinned::PinnedRegion;
use crate::registry::ResourceRef;

/// An engine's KV cache in GPU memory. Pages may have any size and alignment.
///
/// Drop this value when the engine exits: the driver cannot free the engine's memory while it is
/// mapped here.
#[derive(derive_more::Debug)]
#[debug("CudaEngineMemory({size} bytes on GPU {})", context.ordinal())]
pub struct CudaEngineMemory {
    context: Arc<CudaContext>,
    address: sys::CUdeviceptr,
    size: u64,
    host: Region,
    // One stream per direction, so that loads do not queue behind saves. A copy holds its stream's
    // lock, so that no other copy consumes its error.
    save_stream: Mutex<Arc<CudaStream>>,
    load_stream: Mutex<Arc<CudaStream>>,
    _mapping: ResourceRef<IpcHandle, IpcMapping>,
    _pinned: ResourceRef<usize, PinnedRegion>,
}

impl CudaEngineMemory {
    /// Maps `allocation` and page-locks `host`, which can block for seconds. Instances share IPC
    /// mappings and page locks.
    pub fn open(allocation: &CudaAllocation, host: &Region) -> Result<Self, CudaError> {
        let context = device::open_context(&allocation.device_uuid)?;
        let mapping = IpcMapping::acquire(&context, &allocation.ipc_handle)?;
        let new_stream = || context.new_stream().operation("create a CUDA stream");
        Ok(Self {
            address: mapping.with(|mapping| mapping.address(allocation.offset, allocation.size))?,
            size: allocation.size,
            host: host.clone(),
            save_stream: Mutex::new(new_stream()?),
            load_stream: Mutex::new(new_stream()?),
            _mapping: mapping,
            _pinned: PinnedRegion::acquire(&context, host)?,
            context,
        })
    }

    /// Enqueues one copy per run of adjacent pages and waits for all of them.
    ///
    /// # Safety
    /// The caller holds the guard that [`lock_host_pages`] returned for `pages` and `direction`.
    unsafe fn copy_locked(
        &self,
        direction: CopyDirection,
        pages: &[Page],
    ) -> Result<(), DriverError> {
        let stream_guard = match direction {
            CopyDirection::ToHost => self.save_stream.lock(),
            CopyDirection::ToEngine => self.load_stream.lock(),
        };
        let stream = stream_guard.cu_stream();
        self.context.bind_to_thread()?;

        let enqueued = pages.chunk_by(are_adjacent).try_for_each(|run| {
            let host = self.host.base().wrapping_add(run[0].local as usize).cast();
            let device = self.address + run[0].remote;
            let len = run.iter().map(|page| page.len as usize).sum();
            // SAFETY: both ranges are in bounds, and the host range stays locked until the stream
            // has been synchronized.
            let status = unsafe {
                match direction {
                    CopyDirection::ToHost => sys::cuMemcpyDtoHAsync_v2(host, device, len, stream),
                    CopyDirection::ToEngine => sys::cuMemcpyHtoDAsync_v2(device, host, len, stream),
                }
            };
            status.result()
        });

        // Enqueued copies cannot be canceled, so wait without a deadline, even after a failure.
        // SAFETY: `stream_guard` keeps the stream alive.
        let completed = unsafe { result::stream::synchronize(stream) };
        enqueued.and(completed)
    }
}

impl EngineMemory for CudaEngineMemory {
    fn size(&self) -> u64 {
        self.size
    }

    fn copy(&self, direction: CopyDirection, pages: &[Page]) -> Result<(), TransferError> {
        let _guard = lock_host_pages(&self.host, self.size, direction, pages)?;
        // SAFETY: `_guard` outlives the call.
        unsafe { self.copy_locked(direction, pages) }.map_err(|error| TransferError::Gpu {
            code: format!("{:?}", error.0),
        })
    }
}

fn are_adjacent(first: &Page, second: &Page) -> bool {
    let len = u64::from(first.len);
    first.local + len == second.local && first.remote + len == second.remote
}
