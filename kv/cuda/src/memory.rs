//! Device memory allocations and their CUDA IPC handles.
//!
//! Allocations use `cuMemAlloc`, because `cuIpcGetMemHandle` cannot export memory from the driver's
//! memory pools. An allocation is freed once no handle or kernel uses it.

use std::any::Any;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use cudarc::driver::{result, sys};

use crate::copy_spans::DeviceRange;
use crate::error::{CudaError, DriverResultExt};
use crate::gpu::Gpu;

/// Memory that kernels can access.
pub(crate) trait DeviceAccessible {
    fn range(&self) -> DeviceRange;

    /// Returns a reference that keeps the memory allocated while a kernel uses it.
    fn keep_alive(&self) -> Arc<dyn Any + Send + Sync>;
}

/// Reference-counted device memory allocation.
#[derive(Debug, Clone)]
pub struct DeviceMemory {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    gpu: Gpu,
    range: DeviceRange,
}

impl Drop for Inner {
    fn drop(&mut self) {
        // SAFETY: `new` made this allocation, and no handle or kernel still uses it.
        let free = || unsafe { result::free_sync(self.range.base) };
        self.gpu.release(free);
    }
}

impl DeviceMemory {
    /// Allocates `len` zeroed bytes (at least 1).
    pub fn new(gpu: &Gpu, len: usize) -> Result<Self, CudaError> {
        gpu.bind()?;
        let len = len.max(1);
        // SAFETY: the memory is initialized below before it can be read.
        let base = unsafe { result::malloc_sync(len) }.operation("allocating memory on the GPU")?;
        let inner = Inner {
            gpu: gpu.clone(),
            range: DeviceRange {
                base,
                len: len as u64,
            },
        };
        // SAFETY: `base` points to the `len` bytes allocated above.
        unsafe { result::memset_d8_sync(base, 0, len) }.operation("clearing memory on the GPU")?;
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// The GPU that holds the allocation.
    pub fn gpu(&self) -> &Gpu {
        &self.inner.gpu
    }

    /// Size in bytes.
    #[allow(clippy::len_without_is_empty, reason = "an allocation is never empty")]
    pub fn len(&self) -> u64 {
        self.inner.range.len
    }

    /// Synchronous host-to-device copy, for small or one-off writes. Fails with
    /// [`CudaError::OutOfBounds`] without copying if the range is invalid.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), CudaError> {
        let dst = self.checked_address(offset, bytes.len())?;
        // SAFETY: the range is in bounds, and the call returns only after reading `bytes`.
        unsafe { result::memcpy_htod_sync(dst, bytes) }.operation("copying to the GPU")
    }

    /// Synchronous device-to-host copy, bounds-checked like [`DeviceMemory::write`].
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> Result<(), CudaError> {
        let src = self.checked_address(offset, bytes.len())?;
        // SAFETY: the range is in bounds, and the call returns only after writing `bytes`.
        unsafe { result::memcpy_dtoh_sync(bytes, src) }.operation("copying from the GPU")
    }

    fn checked_address(&self, offset: u64, len: usize) -> Result<u64, CudaError> {
        self.inner.gpu.bind()?;
        let address = self.inner.range.checked_address(offset, len as u64);
        address.ok_or(CudaError::OutOfBounds { page: 0 })
    }

    /// Exports a handle that gives a local process read-write access to the whole allocation. Send
    /// it only over authenticated connections.
    pub fn export_ipc(&self) -> Result<IpcHandle, CudaError> {
        self.inner.gpu.bind()?;
        let mut handle = sys::CUipcMemHandle { reserved: [0; 64] };
        // SAFETY: the address is a live `cuMemAlloc` allocation, and `handle` is writable.
        let result = unsafe { sys::cuIpcGetMemHandle(&raw mut handle, self.inner.range.base) };
        result
            .result()
            .operation("exporting an IPC memory handle")?;
        Ok(IpcHandle {
            boot_id: boot_id()?,
            pid: std::process::id(),
            gpu: self.inner.gpu.uuid()?,
            len: self.len(),
            handle: handle.reserved.map(|byte| byte.cast_unsigned()),
        })
    }
}

impl DeviceAccessible for DeviceMemory {
    fn range(&self) -> DeviceRange {
        self.inner.range
    }

    fn keep_alive(&self) -> Arc<dyn Any + Send + Sync> {
        Arc::clone(&self.inner) as Arc<dyn Any + Send + Sync>
    }
}

pub(crate) fn boot_id() -> Result<u128, CudaError> {
    let path = "/proc/sys/kernel/random/boot_id";
    let text = std::fs::read_to_string(path)
        .map_err(|error| CudaError::InvalidIpcHandle(format!("{path}: {error}")))?;
    let digits = text.trim().replace('-', "");
    u128::from_str_radix(&digits, 16)
        .map_err(|error| CudaError::InvalidIpcHandle(format!("{path}: {error}")))
}

/// CUDA IPC handle of a device allocation. The text form is
/// `cuda1:MACHINE:PROCESS:GPU:BYTES:HANDLE`, in hex.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("IpcHandle({len} bytes of process {pid})")]
pub struct IpcHandle {
    pub(crate) boot_id: u128,
    pub(crate) pid: u32,
    pub(crate) gpu: [u8; 16],
    pub(crate) len: u64,
    pub(crate) handle: [u8; 64],
}

impl fmt::Display for IpcHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gpu = hex::encode(self.gpu);
        let handle = hex::encode(self.handle);
        write!(
            f,
            "cuda1:{:032x}:{:x}:{gpu}:{:x}:{handle}",
            self.boot_id, self.pid, self.len
        )
    }
}

impl FromStr for IpcHandle {
    type Err = CudaError;

    fn from_str(text: &str) -> Result<Self, CudaError> {
        let parse_error =
            |field: &str| CudaError::InvalidIpcHandle(format!("failed to parse {field}"));
        let parts: Vec<&str> = text.split(':').collect();
        let &["cuda1", boot_id, pid, gpu, len, handle] = parts.as_slice() else {
            return Err(parse_error(
                "the text as cuda1:MACHINE:PROCESS:GPU:BYTES:HANDLE",
            ));
        };
        let mut bytes = [0; 64];
        hex::decode_to_slice(handle, &mut bytes).map_err(|_| parse_error("the handle"))?;
        Ok(Self {
            boot_id: u128::from_str_radix(boot_id, 16).map_err(|_| parse_error("the machine"))?,
            pid: u32::from_str_radix(pid, 16).map_err(|_| parse_error("the process"))?,
            gpu: u128::from_str_radix(gpu, 16)
                .map_err(|_| parse_error("the GPU"))?
                .to_be_bytes(),
            len: u64::from_str_radix(len, 16)
                .ok()
                .filter(|len| *len > 0)
                .ok_or_else(|| parse_error("the length"))?,
            handle: bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_handle() -> IpcHandle {
        let handle = std::array::from_fn(|offset| offset as u8 * 3);
        IpcHandle {
            boot_id: 7 << 100,
            pid: 4242,
            gpu: *b"0123456789abcdef",
            len: 1 << 33,
            handle,
        }
    }

    #[test]
    fn ipc_handle_round_trips_and_is_redacted_in_debug() {
        let text = sample_handle().to_string();
        assert_eq!(text.parse(), Ok(sample_handle()));
        assert_eq!(
            format!("{:?}", sample_handle()),
            "IpcHandle(8589934592 bytes of process 4242)"
        );
    }

    #[test]
    fn truncated_or_corrupt_ipc_handle_is_rejected() {
        let text = sample_handle().to_string();
        for end in 0..text.len() {
            assert!(text[..end].parse::<IpcHandle>().is_err(), "{end}");
        }
        let message = text
            .replace("cuda1", "cuda2")
            .parse::<IpcHandle>()
            .unwrap_err()
            .to_string();
        assert!(message.contains("cuda1:MACHINE"), "{message}");
        let message = text
            .replace(":200000000:", ":0:")
            .parse::<IpcHandle>()
            .unwrap_err()
            .to_string();
        assert!(message.contains("the length"), "{message}");
    }
}
