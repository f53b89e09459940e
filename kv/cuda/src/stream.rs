//! CUDA stream for scatter-gather page copies and checksums.
//!
//! Operations on one stream run in order. Each kernel takes a list of pages (contiguous byte
//! ranges). The lists of in-flight operations share `SCRATCH_BYTES` of pinned memory; an operation
//! whose list does not fit fails immediately.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cudarc::driver::{CudaStream, LaunchConfig, PushKernelArg, sys};
use parking_lot::Mutex;

use crate::copy_spans;
use crate::copy_spans::{KernelPage, MAX_GPU_PAGES, Span};
use crate::error::{CudaError, DriverResultExt};
use crate::fence::{Fence, GpuWork};
use crate::gpu::Gpu;
use crate::ipc::PeerMemory;
use crate::memory::{DeviceAccessible, DeviceMemory};
use crate::staging::{StagingBuffer, StagingPool};

/// Pinned memory for the page lists and checksums of four maximum-size calls.
const SCRATCH_BYTES: usize = 4 * MAX_GPU_PAGES * (size_of::<KernelPage>() + size_of::<u64>());
/// Must match the thread block size that `pages.cu` assumes.
const THREADS_PER_BLOCK: u32 = 256;
/// Pages hashed per thread block. Must match the kernel.
const CHECKSUMS_PER_BLOCK: u32 = 32;

/// A queue of work on one GPU.
pub struct Stream {
    gpu: Gpu,
    stream: Arc<CudaStream>,
    /// Page lists and checksum outputs. They are small, so kernels access them directly in host
    /// memory.
    scratch: StagingPool,
    /// Keeps each operation's memory alive even if its fence is dropped.
    inflight: Mutex<Vec<Arc<GpuWork>>>,
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream")
            .field("gpu", &self.gpu)
            .finish_non_exhaustive()
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // A failed GPU runs no more work, so the memory can be released even if this fails.
        let synchronized = self
            .gpu
            .bind()
            .and_then(|()| self.stream.synchronize().operation("waiting for the GPU"));
        debug_assert!(synchronized.is_ok() || cfg!(not(test)), "{synchronized:?}");
        self.inflight
            .lock()
            .drain(..)
            .for_each(|work| work.mark_complete());
    }
}

/// Source or destination of a copy.
#[derive(Debug, Clone, Copy)]
pub enum BufferRef<'a> {
    /// Device memory owned by this process.
    Device(&'a DeviceMemory),
    /// Device memory mapped from another process.
    Peer(&'a PeerMemory),
    /// Pinned host memory.
    Staged(&'a StagingBuffer),
}

impl<'a> BufferRef<'a> {
    fn memory(self) -> &'a dyn DeviceAccessible {
        match self {
            Self::Device(memory) => memory,
            Self::Peer(memory) => memory,
            Self::Staged(memory) => memory,
        }
    }
}

impl Stream {
    /// Creates an independent stream on `gpu`.
    pub fn new(gpu: &Gpu) -> Result<Self, CudaError> {
        let stream = gpu.context().new_stream().operation("creating a stream")?;
        let scratch = StagingPool::new(gpu, SCRATCH_BYTES)?;
        Ok(Self {
            gpu: gpu.clone(),
            stream,
            scratch,
            inflight: Mutex::default(),
        })
    }

    /// Validates all spans, then copies them with one kernel launch. Destinations must not overlap.
    /// Both buffers stay alive until the copy completes, even if the fence is dropped.
    pub fn copy(
        &self,
        from: BufferRef<'_>,
        to: BufferRef<'_>,
        spans: &[Span],
    ) -> Result<Fence, CudaError> {
        let from = from.memory();
        let to = to.memory();
        let list = copy_spans::copy_list(from.range(), to.range(), spans)?;
        let slices = copy_spans::slices_per_page(&list, self.gpu.min_grid_size());
        self.gpu.bind()?;
        let work = self.new_work(&[from, to]);
        if !list.is_empty() {
            let address = self.stage_page_list(&list, &work)?;
            let mut launch = self.stream.launch_builder(self.gpu.copy_kernel());
            launch.arg(&address).arg(&slices);
            // SAFETY: the arguments match `copy_pages`. Every listed range is within memory that
            // `work` keeps alive until the kernel completes.
            unsafe { launch.launch(launch_config(list.len() as u32 * slices)) }
                .operation("starting a copy")?;
        }
        self.record_fence(work)
    }

    /// Like [`Stream::copy`], but copies a single, possibly unaligned span with the GPU's copy
    /// engine.
    pub fn copy_contiguous(
        &self,
        from: BufferRef<'_>,
        to: BufferRef<'_>,
        span: Span,
    ) -> Result<Fence, CudaError> {
        let from = from.memory();
        let to = to.memory();
        let src = from.range().checked_address(span.from, span.len);
        let dst = to.range().checked_address(span.to, span.len);
        let (src, dst) = src.zip(dst).ok_or(CudaError::OutOfBounds { page: 0 })?;
        let len = usize::try_from(span.len).map_err(|_| CudaError::OutOfBounds { page: 0 })?;
        self.gpu.bind()?;
        let work = self.new_work(&[from, to]);
        // SAFETY: both ranges are within memory that `work` keeps alive until the copy completes.
        let started = unsafe { sys::cuMemcpyAsync(dst, src, len, self.stream.cu_stream()) };
        started.result().operation("starting a copy")?;
        self.record_fence(work)
    }

    /// Computes [`starling_kv_transport::page_checksum`] over the source range of each span.
    pub fn checksums(
        &self,
        memory: BufferRef<'_>,
        spans: &[Span],
    ) -> Result<ChecksumFuture, CudaError> {
        let memory = memory.memory();
        let list = copy_spans::checksum_list(memory.range(), spans)?;
        let result = self.scratch.allocate(list.len() * size_of::<u64>())?;
        let work = self.new_work(&[memory, &result]);
        if !list.is_empty() {
            let address = self.stage_page_list(&list, &work)?;
            let count = list.len() as u32;
            let checksums = result.range().base;
            let mut launch = self.stream.launch_builder(self.gpu.checksum_kernel());
            launch.arg(&address).arg(&count).arg(&checksums);
            // SAFETY: the arguments match `sum_pages`, `work` keeps every listed range alive,
            // and the output holds `count` values.
            unsafe { launch.launch(launch_config(count.div_ceil(CHECKSUMS_PER_BLOCK))) }
                .operation("starting a hash")?;
        }
        Ok(ChecksumFuture {
            fence: self.record_fence(work)?,
            scratch: self.scratch.clone(),
            result,
            count: spans.len(),
        })
    }

    /// Releases completed work, then creates an entry that keeps `buffers` alive.
    fn new_work(&self, buffers: &[&dyn DeviceAccessible]) -> Arc<GpuWork> {
        self.inflight
            .lock()
            .retain(|work| !work.release_if_complete());
        let work = Arc::new(GpuWork::default());
        buffers
            .iter()
            .for_each(|memory| work.keep_alive(memory.keep_alive()));
        work
    }

    /// Writes `list` to scratch memory and returns its device address.
    fn stage_page_list(&self, list: &[KernelPage], work: &GpuWork) -> Result<u64, CudaError> {
        let buffer = self.scratch.allocate(size_of_val(list))?;
        let values = list
            .iter()
            .flat_map(|page| [page.from, page.to, page.bytes]);
        let bytes: Vec<u8> = values.flat_map(u64::to_ne_bytes).collect();
        self.scratch
            .region()
            .write(buffer.offset(), &bytes)
            .ok_or(CudaError::OutOfBounds { page: 0 })?;
        work.keep_alive(buffer.keep_alive());
        Ok(buffer.range().base)
    }

    /// Returns a fence for all work enqueued so far.
    fn record_fence(&self, work: Arc<GpuWork>) -> Result<Fence, CudaError> {
        self.gpu.bind()?;
        if let Err(error) = work.enqueue_callback(&self.stream) {
            // No callback will signal completion, so wait synchronously.
            self.stream.synchronize().operation("waiting for the GPU")?;
            work.mark_complete();
            return Err(error);
        }
        self.inflight.lock().push(Arc::clone(&work));
        Ok(Fence {
            work,
            stream: Arc::clone(&self.stream),
        })
    }
}

fn launch_config(blocks: u32) -> LaunchConfig {
    LaunchConfig {
        grid_dim: (blocks, 1, 1),
        block_dim: (THREADS_PER_BLOCK, 1, 1),
        shared_mem_bytes: 0,
    }
}

/// Future returned by [`Stream::checksums`].
#[derive(Debug)]
#[must_use = "the checksums must be awaited"]
pub struct ChecksumFuture {
    fence: Fence,
    scratch: StagingPool,
    result: StagingBuffer,
    count: usize,
}

impl ChecksumFuture {
    /// Blocks until the checksums are ready. Returns `None` on timeout.
    pub fn wait(&self, timeout: Duration) -> Result<Option<Vec<u64>>, CudaError> {
        self.fence.wait(timeout)?.then(|| self.read()).transpose()
    }

    fn read(&self) -> Result<Vec<u64>, CudaError> {
        let mut bytes = vec![0; self.count * size_of::<u64>()];
        self.scratch
            .region()
            .read(self.result.offset(), &mut bytes)
            .ok_or(CudaError::OutOfBounds { page: 0 })?;
        let (values, _) = bytes.as_chunks::<8>();
        Ok(values.iter().copied().map(u64::from_ne_bytes).collect())
    }
}

impl Future for ChecksumFuture {
    type Output = Result<Vec<u64>, CudaError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        ready!(Pin::new(&mut self.fence).poll(cx))?;
        Poll::Ready(self.read())
    }
}
