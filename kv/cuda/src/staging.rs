//! Pinned host memory for staging copies between a GPU and the transports.
//!
//! The region stays pinned while any handle, buffer or kernel uses it. Allocation is first-fit and
//! fails immediately when no free range is large enough.

use std::any::Any;
use std::collections::BTreeMap;
use std::ffi::c_void;
use std::sync::Arc;

use cudarc::driver::sys;
use parking_lot::Mutex;
use starling_kv_transport::Region;

use crate::copy_spans::DeviceRange;
use crate::error::{CudaError, DriverResultExt};
use crate::gpu::Gpu;
use crate::memory::DeviceAccessible;

/// Keeps buffers from sharing an OS page.
const BUFFER_ALIGN: usize = 4096;

/// Reference-counted pool of pinned host memory.
#[derive(Debug, Clone)]
pub struct StagingPool {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    gpu: Gpu,
    region: Region,
    device_address: u64,
    free_list: Mutex<FreeList>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        let base = self.region.base().cast::<c_void>();
        // SAFETY: `new` registered the region, which is still mapped. No buffer or kernel uses it.
        let unpin = || unsafe { sys::cuMemHostUnregister(base) }.result();
        self.gpu.release(unpin);
    }
}

impl StagingPool {
    /// Allocates, pins and maps `len` bytes, rounded up to a multiple of 4 KiB.
    pub fn new(gpu: &Gpu, len: usize) -> Result<Self, CudaError> {
        let len = len.max(1).next_multiple_of(BUFFER_ALIGN);
        let region = Region::shared("starling-kv-staging", len)?;
        region.populate()?;
        gpu.bind()?;
        let flags = sys::CU_MEMHOSTREGISTER_PORTABLE | sys::CU_MEMHOSTREGISTER_DEVICEMAP;
        let base = region.base().cast::<c_void>();
        // SAFETY: the region is a populated mapping of `len` bytes that outlives the registration.
        unsafe { sys::cuMemHostRegister_v2(base, len, flags) }
            .result()
            .operation("pinning host memory")?;
        let mut inner = Inner {
            gpu: gpu.clone(),
            region,
            device_address: 0,
            free_list: Mutex::new(FreeList::new(len)),
        };
        // SAFETY: the range was registered with DEVICEMAP just now.
        let mapped =
            unsafe { sys::cuMemHostGetDevicePointer_v2(&raw mut inner.device_address, base, 0) };
        mapped.result().operation("mapping pinned memory")?;
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// The backing region, for use with transports.
    pub fn region(&self) -> &Region {
        &self.inner.region
    }

    /// Allocates a contiguous buffer of at least `len` bytes.
    pub fn allocate(&self, len: usize) -> Result<StagingBuffer, CudaError> {
        let mut free_list = self.inner.free_list.lock();
        let Some((offset, len)) = free_list.allocate(len) else {
            return Err(CudaError::StagingFull {
                requested: len,
                free: free_list.largest(),
            });
        };
        Ok(StagingBuffer {
            allocation: Arc::new(Allocation {
                staging: Arc::clone(&self.inner),
                offset,
                len,
            }),
        })
    }

    /// Total unallocated bytes.
    pub fn free_bytes(&self) -> usize {
        self.inner.free_list.lock().free.values().sum()
    }
}

/// Reference-counted staging buffer. Returns to the pool once no handle or kernel uses it.
#[derive(Debug, Clone)]
pub struct StagingBuffer {
    allocation: Arc<Allocation>,
}

#[derive(Debug)]
struct Allocation {
    staging: Arc<Inner>,
    offset: usize,
    len: usize,
}

impl Drop for Allocation {
    fn drop(&mut self) {
        self.staging.free_list.lock().release(self.offset, self.len);
    }
}

impl StagingBuffer {
    /// Byte offset in [`StagingPool::region`].
    pub fn offset(&self) -> u64 {
        self.allocation.offset as u64
    }

    /// Size in bytes, a multiple of 4 KiB.
    #[allow(clippy::len_without_is_empty, reason = "a buffer is never empty")]
    pub fn len(&self) -> u64 {
        self.allocation.len as u64
    }
}

impl DeviceAccessible for StagingBuffer {
    fn range(&self) -> DeviceRange {
        DeviceRange {
            base: self.allocation.staging.device_address + self.offset(),
            len: self.len(),
        }
    }

    fn keep_alive(&self) -> Arc<dyn Any + Send + Sync> {
        Arc::clone(&self.allocation) as Arc<dyn Any + Send + Sync>
    }
}

/// Coalesced free ranges, as a map from offset to length.
#[derive(Debug)]
struct FreeList {
    free: BTreeMap<usize, usize>,
}

impl FreeList {
    fn new(len: usize) -> Self {
        Self {
            free: BTreeMap::from([(0, len)]),
        }
    }

    /// First-fit allocation. Returns the offset and the aligned length.
    fn allocate(&mut self, len: usize) -> Option<(usize, usize)> {
        let len = len.max(1).checked_next_multiple_of(BUFFER_ALIGN)?;
        let (&offset, &free_len) = self.free.iter().find(|(_, free_len)| **free_len >= len)?;
        self.free.remove(&offset);
        if free_len > len {
            self.free.insert(offset + len, free_len - len);
        }
        Some((offset, len))
    }

    fn release(&mut self, offset: usize, len: usize) {
        let mut begin = offset;
        let mut end = offset + len;
        if let Some(next_len) = self.free.remove(&end) {
            end += next_len;
        }
        if let Some((&prev_offset, &prev_len)) = self.free.range(..offset).next_back()
            && prev_offset + prev_len == offset
        {
            self.free.remove(&prev_offset);
            begin = prev_offset;
        }
        self.free.insert(begin, end - begin);
    }

    fn largest(&self) -> usize {
        self.free.values().copied().max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_list_coalesces_in_any_release_order() {
        const K: usize = BUFFER_ALIGN;
        for order in [
            [0, 1, 2],
            [0, 2, 1],
            [1, 0, 2],
            [1, 2, 0],
            [2, 0, 1],
            [2, 1, 0],
        ] {
            let mut free_list = FreeList::new(8 * K);
            let allocated = [
                free_list.allocate(1).unwrap(),
                free_list.allocate(K + 1).unwrap(),
                free_list.allocate(3 * K).unwrap(),
            ];
            assert_eq!(allocated, [(0, K), (K, 2 * K), (3 * K, 3 * K)]);
            assert_eq!(
                (free_list.allocate(3 * K), free_list.largest()),
                (None, 2 * K)
            );
            for index in order {
                free_list.release(allocated[index].0, allocated[index].1);
            }
            assert_eq!(free_list.free, BTreeMap::from([(0, 8 * K)]), "{order:?}");
        }
        assert_eq!(FreeList::new(K).allocate(usize::MAX), None);
    }
}
