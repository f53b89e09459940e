//! A [`Device`] is a GPU or the CPU, with the memory that it can address and its copy engines.
//!
//! [`HostDevice`] implements it with memfds and `memcpy`, so CPU engines run the same transfer code
//! as GPU engines. `starling-cuda` has the implementation for NVIDIA GPUs.

mod copy_list;
mod host;

use std::any::Any;
use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

pub use copy_list::{CopyList, Extent, MAX_BATCH_COPIES, RawCopy, Stream};
pub use host::HostDevice;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use crate::error::RegionError;
use crate::region::Region;

/// Keeps a resource alive until it is dropped.
pub type Resource = Arc<dyn Any + Send + Sync>;

/// A processor with its own view of memory.
pub trait Device: fmt::Debug + Send + Sync {
    /// Returns a name for logs, such as `GPU 3`.
    fn name(&self) -> &str;

    /// Returns a GPU's PCI address, such as `0000:1b:00.0`, or `None` for the CPU.
    fn pci_address(&self) -> Option<&str>;

    /// Makes this the device that libraries such as UCX use on the calling thread.
    fn bind_to_thread(&self) -> Result<(), DeviceError>;

    /// Allocates `len` bytes that other processes on this machine can import.
    fn allocate(&self, len: u64) -> Result<Memory, DeviceError>;

    /// Maps memory of another process on this machine. It may belong to another GPU.
    fn import(&self, handle: &MemoryHandle, access: Access) -> Result<Memory, DeviceError>;

    /// Makes writable memory of another device in this process accessible to this one.
    fn map_peer(&self, memory: &Memory) -> Result<Memory, DeviceError> {
        self.import(memory.handle(), Access::ReadWrite)
    }

    /// Returns how many bytes of a GPU's memory no process uses. The CPU has no such limit.
    fn free_bytes(&self) -> Result<u64, DeviceError> {
        Ok(u64::MAX)
    }

    /// Page-locks a range of `region`, which makes copies faster. No copy may cross its ends.
    fn pin(&self, region: &Region, range: Range<u64>) -> Result<Resource, DeviceError>;

    /// Creates a queue of copies that runs independently of other queues.
    fn create_stream(&self) -> Result<Stream, DeviceError>;

    /// Waits for all copies of this process on the device, including those of libraries.
    fn synchronize(&self) -> Result<(), DeviceError>;
}

/// The driver's side of a [`Stream`].
pub trait CopyQueue: Send {
    /// Starts `copies`, which run in any order.
    ///
    /// # Safety
    /// The device must be able to access all ranges until [`CopyQueue::synchronize`] has returned,
    /// even if this call fails.
    unsafe fn enqueue(&mut self, copies: &[RawCopy]) -> Result<(), DeviceError>;

    /// Waits until no copy is running. Copies cannot be canceled, so there is no deadline.
    fn synchronize(&mut self) -> Result<(), DeviceError>;
}

/// A point in another process's GPU work.
pub trait DeviceEvent: fmt::Debug + Send + Sync {
    /// Returns whether the work before the event's latest recording has finished.
    fn is_complete(&self) -> Result<bool, DeviceError>;
}

/// Whether imported memory may be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Only as the source of copies.
    ReadOnly,
    /// As the source or destination of copies.
    ReadWrite,
}

/// Identifies memory to other processes on its machine. It grants access, so it must be sent only
/// over encrypted, authenticated connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemoryHandle {
    /// Memory that cannot be imported.
    Private,
    /// A memfd, opened through `/proc`.
    Memfd {
        /// The process that has it open.
        pid: u32,
        /// Its descriptor in that process.
        fd: i32,
        /// Tells it from a later file with the same descriptor.
        inode: u64,
    },
    /// GPU memory: the concatenation of these ranges. A [`VirtualAllocation`] has none.
    Cuda(Vec<CudaAllocation>),
}

/// A range of GPU memory exported through CUDA IPC. PyTorch places several tensors in one
/// `cudaMalloc` allocation, so ranges may share a handle.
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

/// GPU memory that an engine maps with CUDA's virtual memory management, which has no IPC handle.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct VirtualAllocation {
    /// The GPU's UUID, as 32 lowercase hex digits.
    pub device_uuid: String,
    /// The Unix socket at which the engine's worker hands out a file descriptor for each chunk.
    pub socket: PathBuf,
    /// The size in bytes of each chunk of physical memory. Offsets run through them in turn.
    pub chunk_sizes: Vec<u64>,
}

/// Memory that one [`Device`] can address. It is accessed only through a [`Stream`].
///
/// Its offsets run through one or more allocations in turn. No copy may span two of them.
#[derive(derive_more::Debug, Clone)]
#[debug("Memory({len} bytes)")]
pub struct Memory {
    /// Ordered by offset, and never empty.
    allocations: Vec<Allocation>,
    len: u64,
    access: Access,
    handle: MemoryHandle,
    /// See [`Self::while_mapped`].
    is_mapped: Option<Arc<RwLock<bool>>>,
}

#[derive(Clone)]
struct Allocation {
    offsets: Range<u64>,
    address: u64,
    mapping: Resource,
}

impl Memory {
    /// # Safety
    /// While `mapping` lives, the device must have `access` to the `len` bytes at `address`, and no
    /// Rust reference may point to them. [`Self::while_mapped`] narrows the first condition.
    pub unsafe fn new(
        address: u64,
        len: u64,
        access: Access,
        handle: MemoryHandle,
        mapping: Resource,
    ) -> Self {
        let allocation = Allocation {
            offsets: 0..len,
            address,
            mapping,
        };
        Self {
            allocations: vec![allocation],
            len,
            access,
            handle,
            is_mapped: None,
        }
    }

    /// Permits copies only while `is_mapped` is true. Each holds a read lock, so the owner of the
    /// mapping may remove it once it has written false.
    pub fn while_mapped(self, is_mapped: Arc<RwLock<bool>>) -> Self {
        let is_mapped = Some(is_mapped);
        Self { is_mapped, ..self }
    }

    /// Joins `parts` of one device, for which `handle` stands. Fails if there are none.
    pub fn concat(parts: Vec<Self>, handle: MemoryHandle) -> Result<Self, DeviceError> {
        let joined = parts.into_iter().reduce(Self::append);
        let joined = joined.ok_or(DeviceError::InvalidHandle("it lists no allocation"))?;
        Ok(Self { handle, ..joined })
    }

    fn append(mut self, other: Self) -> Self {
        assert!(other.is_mapped.is_none(), "a part can be unmapped");
        for mut allocation in other.allocations {
            allocation.offsets.start += self.len;
            allocation.offsets.end += self.len;
            self.allocations.push(allocation);
        }

        self.len += other.len;
        if other.access == Access::ReadOnly {
            self.access = Access::ReadOnly;
        }
        self
    }

    /// Returns the address of the first allocation. The CPU cannot dereference that of GPU memory.
    pub fn address(&self) -> u64 {
        self.allocations[0].address
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> u64 {
        self.len
    }

    /// Returns the handle by which another device or process imports this memory.
    pub fn handle(&self) -> &MemoryHandle {
        &self.handle
    }

    /// Returns whether this is GPU memory.
    pub fn is_on_gpu(&self) -> bool {
        matches!(self.handle, MemoryHandle::Cuda(_))
    }

    /// Returns the address of `extent`, if it lies in one allocation and allows `access`.
    pub fn locate(&self, extent: Extent, access: Access) -> Result<u64, DeviceError> {
        let allocation = self.allocation_at(extent.offset);
        let end = extent.offset.checked_add(extent.len.into());
        let is_allowed = access == Access::ReadOnly || self.access == Access::ReadWrite;
        if !is_allowed || end.is_none_or(|end| end > allocation.offsets.end) {
            return Err(DeviceError::OutOfBounds);
        }
        Ok(allocation.address + (extent.offset - allocation.offsets.start))
    }

    /// Returns what keeps the first allocation mapped.
    pub fn mapping(&self) -> &Resource {
        &self.allocations[0].mapping
    }

    fn allocation_at(&self, offset: u64) -> &Allocation {
        let index = self.allocations[1..].partition_point(|next| next.offsets.start <= offset);
        &self.allocations[index]
    }
}

/// Returns what an operator can do about a failed call to the driver.
fn driver_remedy(operation: &str, code: &str) -> &'static str {
    match code {
        "CUDA_ERROR_OUT_OF_MEMORY" if operation.contains("host cache") => {
            "lower --kv-host-size, or raise the container's memory limit"
        }
        "CUDA_ERROR_OUT_OF_MEMORY" => "lower the engine's --gpu-memory-utilization",
        "CUDA_ERROR_DEVICE_UNAVAILABLE" => {
            "set the GPU's compute mode with `nvidia-smi -c DEFAULT`"
        }
        "CUDA_ERROR_ILLEGAL_ADDRESS" | "CUDA_ERROR_LAUNCH_FAILED" => "restart the node",
        _ if operation.contains("IPC handle") => {
            "run nodes and engines as one user, in the same IPC and PID namespaces"
        }
        _ => {
            "check `nvidia-smi` and CUDA_VISIBLE_DEVICES in the node's environment, and look for Xid errors in the kernel log"
        }
    }
}

/// The reason a device operation failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum DeviceError {
    /// A call to the GPU driver failed.
    #[error("failed to {operation}: {code}; {}", driver_remedy(.operation, .code))]
    Driver {
        /// What the call was to do.
        operation: &'static str,
        /// The driver's error name, such as `CUDA_ERROR_OUT_OF_MEMORY`.
        code: String,
    },
    /// A [`MemoryHandle`] is malformed, or stands for memory that is gone or of another kind.
    #[error("invalid memory handle: {0}")]
    InvalidHandle(&'static str),
    /// A copy names a block or bytes that do not exist or must not be written.
    #[error("a copy is out of bounds")]
    OutOfBounds,
    /// The engine has taken its memory back, as it does to sleep, or has exited.
    #[error("the engine has released its KV cache")]
    Unmapped,
    /// The GPU event of the step that wrote the blocks did not complete.
    #[error("timed out waiting for the engine's GPU to finish a step")]
    StepTimeout,
    /// Host memory could not be mapped or locked.
    #[error(transparent)]
    Host(#[from] RegionError),
}
