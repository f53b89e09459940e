//! One GPU and its primary context.

use std::ffi::CStr;
use std::ops::Range;
use std::sync::Arc;

use cudarc::driver::{CudaContext, result, sys};
use starling_kv_transport::{
    Access, CudaAllocation, Device, DeviceError, DeviceEvent, Memory, MemoryHandle, Rank, Region,
    Resource, Stream, VirtualAllocation,
};

use crate::error::{CudaError, DriverResultExt};
use crate::ipc::{self, IpcEvent};
use crate::resources::ResourceGuard;
use crate::stream::{BatchApi, CudaQueue};
use crate::virtual_memory::{GuardedEvent, VirtualCache};

/// Loads the driver and returns the number of GPUs that this process can use.
///
/// # Errors
/// Fails if the driver is missing or cannot be initialized, for example because no GPU is visible.
pub fn device_count() -> Result<i32, CudaError> {
    // Checked first, because `cudarc` panics if the library is missing.
    // SAFETY: this only loads the driver library and runs its initializers.
    if !unsafe { sys::is_culib_present() } {
        return Err(CudaError::DriverNotFound);
    }
    Ok(CudaContext::device_count().operation("initialize the CUDA driver")?)
}

/// An NVIDIA GPU. Its context takes a few hundred MiB of the GPU's memory.
#[derive(derive_more::Debug)]
#[debug("CudaDevice({name})")]
pub struct CudaDevice {
    context: Arc<CudaContext>,
    name: String,
    uuid: String,
    pci_address: String,
    batch_api: BatchApi,
}

impl CudaDevice {
    /// Opens the GPU with an `ordinal` below [`device_count`].
    pub fn open(ordinal: i32) -> Result<Self, CudaError> {
        device_count()?;
        let context = CudaContext::new(ordinal as usize).operation("create a CUDA context")?;

        let mut pci_address = [0u8; 32];
        // SAFETY: the buffer has 32 bytes.
        unsafe {
            sys::cuDeviceGetPCIBusId(pci_address.as_mut_ptr().cast(), 32, context.cu_device())
        }
        .result()
        .operation("query a GPU's PCI address")?;
        let pci_address = CStr::from_bytes_until_nul(&pci_address).unwrap_or_default();

        Ok(Self {
            context,
            name: format!("GPU {ordinal}"),
            uuid: read_uuid(ordinal)?,
            pci_address: pci_address.to_string_lossy().to_lowercase(),
            batch_api: BatchApi::detect()?,
        })
    }

    /// Maps one rank of an engine: its memory, and the hex-encoded handles of its step events.
    pub fn open_rank(
        allocations: Vec<CudaAllocation>,
        events: &[String],
    ) -> Result<Rank, CudaError> {
        let first = allocations.first();
        let first = first.ok_or(DeviceError::InvalidHandle("it lists no allocation"))?;
        let device = Self::open_by_uuid(&first.device_uuid)?;

        Ok(Rank {
            memory: device.import(&MemoryHandle::Cuda(allocations), Access::ReadWrite)?,
            step_events: device.open_events(events)?,
            device: Arc::new(device),
        })
    }

    /// As [`Self::open_rank`], for memory that the engine exports as file descriptors.
    pub fn open_virtual_rank(
        allocation: &VirtualAllocation,
        events: &[String],
    ) -> Result<Rank, CudaError> {
        if events.is_empty() {
            return Err(DeviceError::InvalidHandle("it lists no step event").into());
        }
        let device = Self::open_by_uuid(&allocation.device_uuid)?;
        let (cache, memory) = VirtualCache::open(&device.context, allocation)?;

        let guard = |event| -> Box<dyn DeviceEvent> {
            let cache = cache.clone();
            Box::new(GuardedEvent { event, cache })
        };
        Ok(Rank {
            memory,
            step_events: device.open_events(events)?.into_iter().map(guard).collect(),
            device: Arc::new(device),
        })
    }

    /// Ordinals depend on each process's `CUDA_VISIBLE_DEVICES`.
    fn open_by_uuid(uuid: &str) -> Result<Self, CudaError> {
        let is_match = |ordinal: &i32| read_uuid(*ordinal).is_ok_and(|other| other == uuid);
        let ordinal = (0..device_count()?).find(is_match);
        Self::open(ordinal.ok_or_else(|| CudaError::DeviceNotFound(uuid.to_owned()))?)
    }

    fn open_events(&self, handles: &[String]) -> Result<Vec<Box<dyn DeviceEvent>>, DeviceError> {
        let open = |handle: &String| -> Result<Box<dyn DeviceEvent>, DeviceError> {
            Ok(Box::new(IpcEvent::open(&self.context, handle)?))
        };
        handles.iter().map(open).collect()
    }
}

fn read_uuid(ordinal: i32) -> Result<String, DeviceError> {
    let uuid = result::device::get(ordinal).and_then(result::device::get_uuid);
    Ok(ipc::encode_hex(uuid.operation("query a GPU's UUID")?.bytes))
}

impl Device for CudaDevice {
    fn name(&self) -> &str {
        &self.name
    }

    fn pci_address(&self) -> Option<&str> {
        Some(&self.pci_address)
    }

    fn bind_to_thread(&self) -> Result<(), DeviceError> {
        let bound = self.context.bind_to_thread();
        bound.operation("bind the CUDA context")
    }

    fn allocate(&self, len: u64) -> Result<Memory, DeviceError> {
        self.bind_to_thread()?;
        ipc::allocate(&self.context, &self.uuid, len)
    }

    fn import(&self, handle: &MemoryHandle, access: Access) -> Result<Memory, DeviceError> {
        let MemoryHandle::Cuda(allocations) = handle else {
            return Err(DeviceError::InvalidHandle("it stands for host memory"));
        };
        self.bind_to_thread()?;

        let import = |allocation| ipc::import_memory(&self.context, allocation, access);
        let parts = allocations.iter().map(import).collect::<Result<_, _>>()?;
        Memory::concat(parts, handle.clone())
    }

    fn map_peer(&self, memory: &Memory) -> Result<Memory, DeviceError> {
        let Some(cache) = memory.mapping().downcast_ref::<VirtualCache>() else {
            return self.import(memory.handle(), Access::ReadWrite);
        };

        self.bind_to_thread()?;
        cache.grant_access(self.context.cu_device())?;
        Ok(memory.clone())
    }

    fn free_bytes(&self) -> Result<u64, DeviceError> {
        self.bind_to_thread()?;
        let (free, _) = result::mem_get_info().operation("query a GPU's free memory")?;
        Ok(free as u64)
    }

    fn pin(&self, region: &Region, range: Range<u64>) -> Result<Resource, DeviceError> {
        let len = range.end.saturating_sub(range.start);
        let start = region.ptr_at(range.start, len);
        let start = start.ok_or(DeviceError::OutOfBounds)?;

        self.bind_to_thread()?;
        let flags = sys::CU_MEMHOSTREGISTER_PORTABLE;
        // SAFETY: the returned value keeps the region mapped until the range is unregistered.
        unsafe { sys::cuMemHostRegister_v2(start.cast(), len as usize, flags) }
            .result()
            .operation("page-lock the host cache")?;

        let start = start as usize;
        // SAFETY: the range was registered above, and is unregistered once.
        let unregister = move || unsafe { sys::cuMemHostUnregister(start as *mut _) };
        let guard = ResourceGuard::new(&self.context, "page lock", unregister);
        Ok(Arc::new((guard, region.clone())))
    }

    fn synchronize(&self) -> Result<(), DeviceError> {
        self.context.synchronize().operation("wait for the GPU")
    }

    fn create_stream(&self) -> Result<Stream, DeviceError> {
        let stream = self.context.new_stream();
        Ok(Stream::new(CudaQueue {
            stream: stream.operation("create a CUDA stream")?,
            batch_api: self.batch_api,
        }))
    }
}
