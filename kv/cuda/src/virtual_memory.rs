//! Maps a cache that an engine has allocated with CUDA's virtual memory management (VMM).
//!
//! The engine's worker sends one file descriptor for each chunk of physical memory. A mapping keeps
//! that memory allocated, so the worker asks the node to unmap it before it sleeps or lends the
//! memory to a weight update, and sends new chunks afterwards. They take the addresses of the old.
//!
//! The worker's messages are single bytes: [`CHUNK`] with a descriptor, then [`MAP`] or [`UNMAP`],
//! which the node echoes when it is done. `shared_cache.py` is the other side.

use std::io::{IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use cudarc::driver::{CudaContext, sys};
use parking_lot::{Mutex, RwLock};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg, sockopt};
use starling_kv_transport::{
    Access, DeviceError, DeviceEvent, Memory, MemoryHandle, VirtualAllocation,
};

use crate::error::{CudaError, DriverResultExt};
use crate::resources::ResourceGuard;

const CHUNK: u8 = b'c';
const MAP: u8 = b'm';
const UNMAP: u8 = b'u';
/// For each message of a series. Exporting a chunk is one driver call.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// One rank's cache. It is unmapped on drop.
pub(crate) struct VirtualCache {
    socket: Arc<UnixStream>,
    /// Locked while a series of the worker's messages is applied.
    mapping: Mutex<Mapping>,
}

struct Mapping {
    /// The leading chunks that are mapped. Dropped before their reservation.
    chunks: Vec<ResourceGuard>,
    reservation: ResourceGuard,
    context: Arc<CudaContext>,
    address: u64,
    chunk_sizes: Vec<u64>,
    /// The GPUs that copy to or from the cache.
    devices: Vec<sys::CUdevice>,
    /// Whether the worker's latest [`MAP`] has been applied, and nothing has followed it. Each
    /// running copy holds a read lock.
    is_mapped: Arc<RwLock<bool>>,
}

impl VirtualCache {
    /// Connects to the worker, maps its chunks back to back, and follows its changes from then on.
    pub(crate) fn open(
        context: &Arc<CudaContext>,
        allocation: &VirtualAllocation,
    ) -> Result<(Arc<Self>, Memory), CudaError> {
        let socket = connect(allocation).map_err(|error| CudaError::Worker(error.to_string()))?;
        let socket = Arc::new(socket);
        let mut mapping = Mapping::reserve(context, allocation.chunk_sizes.clone())?;
        mapping.apply_messages(&socket)?;

        let address = mapping.address;
        let size = mapping.size();
        let is_mapped = mapping.is_mapped.clone();
        let cache = Arc::new(Self {
            socket: socket.clone(),
            mapping: Mutex::new(mapping),
        });

        let weak = Arc::downgrade(&cache);
        let follow = move || {
            while is_readable(&socket, None)
                && let Some(cache) = weak.upgrade()
            {
                if let Err(error) = cache.mapping.lock().apply_messages(&socket) {
                    // The worker logs its own failures.
                    if let CudaError::Device(error) = error {
                        tracing::error!(%error, "KV saves and loads fail until the engine restarts");
                    }
                    socket.shutdown(Shutdown::Both).ok();
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new().name("kv-remap".to_owned());
        let spawned = thread.spawn(follow);
        spawned.map_err(|error| CudaError::Worker(error.to_string()))?;

        let handle = MemoryHandle::Cuda(Vec::new());
        // SAFETY: `cache` owns the addresses, and unmaps them only while `is_mapped` is false.
        let memory =
            unsafe { Memory::new(address, size, Access::ReadWrite, handle, cache.clone()) };
        Ok((cache, memory.while_mapped(is_mapped)))
    }

    /// Lets another GPU of this process copy to and from the cache.
    pub(crate) fn grant_access(&self, device: sys::CUdevice) -> Result<(), DeviceError> {
        let mut mapping = self.mapping.lock();
        if !mapping.devices.contains(&device) {
            if *mapping.is_mapped.read() {
                mapping.set_access(device)?;
            }
            mapping.devices.push(device);
        }
        Ok(())
    }

    /// An unread message, or a closed socket, means that the engine may use other memory by now.
    fn is_current(&self) -> bool {
        let mapping = self.mapping.lock();
        *mapping.is_mapped.read() && !is_readable(&self.socket, Some(&Timespec::default()))
    }
}

impl Drop for VirtualCache {
    fn drop(&mut self) {
        // The worker takes the end of the connection to mean that its memory is unmapped.
        self.mapping.get_mut().chunks.clear();
        self.socket.shutdown(Shutdown::Both).ok();
    }
}

impl Mapping {
    fn reserve(context: &Arc<CudaContext>, chunk_sizes: Vec<u64>) -> Result<Self, DeviceError> {
        let mut sizes = chunk_sizes.iter();
        let size = sizes.try_fold(0, |sum: u64, size| sum.checked_add(*size));
        let size = size.ok_or(DeviceError::InvalidHandle("its chunks are too large"))? as usize;

        let mut address = 0;
        // SAFETY: `address` is writable.
        unsafe { sys::cuMemAddressReserve(&raw mut address, size, 0, 0, 0) }
            .result()
            .operation("reserve addresses for the engine's KV cache")?;
        // SAFETY: the range was reserved above, and its chunks are unmapped first.
        let free = move || unsafe { sys::cuMemAddressFree(address, size) };

        Ok(Self {
            chunks: Vec::new(),
            reservation: ResourceGuard::new(context, "address range", free),
            context: context.clone(),
            address,
            chunk_sizes,
            devices: vec![context.cu_device()],
            is_mapped: Arc::default(),
        })
    }

    fn size(&self) -> u64 {
        self.chunk_sizes.iter().sum()
    }

    /// Applies the worker's next series of messages. Nothing is mapped after an error, because
    /// the worker cannot ask for its memory any more.
    fn apply_messages(&mut self, socket: &UnixStream) -> Result<(), CudaError> {
        // Waits for the copies of jobs that the engine has given up on.
        *self.is_mapped.write() = false;

        let reply = self.serve_request(socket);
        let reply = reply.inspect_err(|_| self.chunks.clear())?;
        *self.is_mapped.write() = reply == MAP;
        Ok(())
    }

    /// Applies messages up to the next that wants a reply. Returns the reply that it has sent.
    fn serve_request(&mut self, mut socket: &UnixStream) -> Result<u8, CudaError> {
        let bound = self.reservation.context().bind_to_thread();
        bound.operation("bind the CUDA context")?;

        let reply = loop {
            match receive(socket).map_err(|error| CudaError::Worker(error.to_string()))? {
                (CHUNK, Some(fd)) => self.map_chunk(&fd)?,
                (MAP, None) if self.chunks.len() == self.chunk_sizes.len() => {
                    let mut devices = self.devices.iter();
                    devices.try_for_each(|device| self.set_access(*device))?;
                    break MAP;
                }
                (UNMAP, None) => {
                    self.chunks.clear();
                    break UNMAP;
                }
                _ => return Err(CudaError::Worker("unexpected message".to_owned())),
            }
        };

        let sent = socket.write_all(&[reply]);
        sent.map_err(|error| CudaError::Worker(error.to_string()))?;
        Ok(reply)
    }

    fn map_chunk(&mut self, fd: &OwnedFd) -> Result<(), DeviceError> {
        let (earlier, rest) = self.chunk_sizes.split_at(self.chunks.len());
        let size = rest.first();
        let size = *size.ok_or(DeviceError::InvalidHandle("it has too many chunks"))? as usize;
        let address = self.address + earlier.iter().sum::<u64>();

        let mut handle = 0;
        let kind = sys::CUmemAllocationHandleType::CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;
        // SAFETY: `handle` is writable. The driver takes the descriptor in place of a pointer.
        unsafe {
            sys::cuMemImportFromShareableHandle(&raw mut handle, fd.as_raw_fd() as *mut _, kind)
        }
        .result()
        .operation("import the engine's KV cache")?;
        // SAFETY: the handle was imported above. A mapping keeps its memory without it.
        let release = move || unsafe { sys::cuMemRelease(handle) };
        let _handle = ResourceGuard::new(&self.context, "memory handle", release);

        // SAFETY: the range is reserved, and has no mapping.
        unsafe { sys::cuMemMap(address, size, 0, handle, 0) }
            .result()
            .operation("map the engine's KV cache")?;
        // SAFETY: the range was mapped above, and is unmapped once.
        let unmap = move || unsafe { sys::cuMemUnmap(address, size) };
        let guard = ResourceGuard::new(&self.context, "mapping", unmap);
        self.chunks.push(guard);
        Ok(())
    }

    fn set_access(&self, device: sys::CUdevice) -> Result<(), DeviceError> {
        let grant = sys::CUmemAccessDesc {
            location: sys::CUmemLocation {
                type_: sys::CUmemLocationType::CU_MEM_LOCATION_TYPE_DEVICE,
                id: device,
            },
            flags: sys::CUmemAccess_flags::CU_MEM_ACCESS_FLAGS_PROT_READWRITE,
        };
        // SAFETY: `grant` is one descriptor, and the driver checks the range.
        unsafe { sys::cuMemSetAccess(self.address, self.size() as usize, &raw const grant, 1) }
            .result()
            .operation("give a GPU access to the engine's KV cache")
    }
}

/// A step event that also fails while the node lacks the engine's current memory.
#[derive(derive_more::Debug)]
#[debug("GuardedEvent")]
pub(crate) struct GuardedEvent {
    pub(crate) event: Box<dyn DeviceEvent>,
    pub(crate) cache: Arc<VirtualCache>,
}

impl DeviceEvent for GuardedEvent {
    fn is_complete(&self) -> Result<bool, DeviceError> {
        if !self.cache.is_current() {
            return Err(DeviceError::Unmapped);
        }
        self.event.is_complete()
    }
}

fn connect(allocation: &VirtualAllocation) -> std::io::Result<UnixStream> {
    let socket = UnixStream::connect(&allocation.socket)?;
    if sockopt::socket_peercred(&socket)?.uid != rustix::process::geteuid() {
        return Err(Errno::ACCESS.into());
    }
    socket.set_read_timeout(Some(MESSAGE_TIMEOUT))?;
    socket.set_write_timeout(Some(MESSAGE_TIMEOUT))?;
    Ok(socket)
}

/// Also true once the connection has ended.
fn is_readable(socket: &UnixStream, timeout: Option<&Timespec>) -> bool {
    let mut fds = [PollFd::new(socket, PollFlags::IN)];
    retry_on_intr(|| poll(&mut fds, timeout)) != Ok(0)
}

fn receive(socket: &UnixStream) -> Result<(u8, Option<OwnedFd>), Errno> {
    let mut byte = [0];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = retry_on_intr(|| {
        let buffers = &mut [IoSliceMut::new(&mut byte)];
        recvmsg(socket, buffers, &mut control, RecvFlags::CMSG_CLOEXEC)
    })?;
    if received.bytes == 0 {
        return Err(Errno::CONNRESET);
    }

    let fd = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
        _ => None,
    });
    Ok((byte[0], fd))
}
