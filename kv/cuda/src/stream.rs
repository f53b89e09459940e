//! Runs a batch of copies on a CUDA stream, with one driver call where the driver allows it.

use std::sync::Arc;

use cudarc::driver::{CudaStream, DriverError, result, sys};
use starling_kv_transport::{CopyQueue, DeviceError, MAX_BATCH_COPIES, RawCopy};

use crate::error::DriverResultExt;

/// Asks for the copy engines. The driver may otherwise use a kernel, which takes turns with the
/// engine's.
const COPY_FLAGS: u32 = sys::CUmemcpyFlags::CU_MEMCPY_FLAG_PREFER_OVERLAP_WITH_COMPUTE as u32;
const ACCESS_ORDER: sys::CUmemcpySrcAccessOrder =
    sys::CUmemcpySrcAccessOrder::CU_MEMCPY_SRC_ACCESS_ORDER_STREAM;
const NO_HINT: sys::CUmemLocation = sys::CUmemLocation {
    type_: sys::CUmemLocationType::CU_MEM_LOCATION_TYPE_INVALID,
    id: 0,
};

/// `cuMemcpyBatchAsync` of CUDA 12.8. CUDA 13 dropped its second last argument, and `cudarc` binds
/// only one of the two.
type MemcpyBatchV1 = unsafe extern "C" fn(
    destinations: *mut sys::CUdeviceptr,
    sources: *mut sys::CUdeviceptr,
    sizes: *mut usize,
    count: usize,
    attributes: *mut sys::CUmemcpyAttributes,
    attribute_indexes: *mut usize,
    num_attributes: usize,
    failed_index: *mut usize,
    stream: sys::CUstream,
) -> sys::CUresult;

/// The driver's call for a batch of copies.
#[derive(Debug, Clone, Copy)]
pub(crate) enum BatchApi {
    /// Also used for pitched copies, which the others do row by row.
    V2,
    V1(MemcpyBatchV1),
    /// One call per copy.
    Missing,
}

impl BatchApi {
    /// The driver must be loaded.
    pub(crate) fn detect() -> Result<Self, DeviceError> {
        let mut version = 0;
        // SAFETY: `version` is writable.
        unsafe { sys::cuDriverGetVersion(&raw mut version) }
            .result()
            .operation("query the driver version")?;

        // SAFETY: the type is the function's signature, and the library is never unloaded.
        let v1 = unsafe { sys::culib().get::<MemcpyBatchV1>(b"cuMemcpyBatchAsync".as_slice()) };
        Ok(match (version, v1) {
            (13_000.., _) => Self::V2,
            (12_080.., Ok(v1)) => Self::V1(*v1),
            _ => Self::Missing,
        })
    }
}

pub(crate) struct CudaQueue {
    pub(crate) stream: Arc<CudaStream>,
    pub(crate) batch_api: BatchApi,
}

impl CudaQueue {
    /// # Safety
    /// As for [`CopyQueue::enqueue`].
    unsafe fn enqueue_any(&self, copies: &[RawCopy]) -> Result<(), DriverError> {
        self.stream.context().bind_to_thread()?;
        if matches!(self.batch_api, BatchApi::V2) && copies.iter().any(|copy| copy.num_rows > 1) {
            let mut batch: Vec<_> = copies.iter().map(describe_pitched).collect();
            let stream = self.stream.cu_stream();
            // SAFETY: `batch` has that many entries, and the caller guarantees their ranges.
            return unsafe {
                sys::cuMemcpy3DBatchAsync_v2(batch.len(), batch.as_mut_ptr(), 0, stream).result()
            };
        }

        let rows: Vec<_> = copies.iter().flat_map(RawCopy::rows).collect();
        let mut batches = rows.chunks(MAX_BATCH_COPIES);
        // SAFETY: guaranteed by the caller.
        batches.try_for_each(|batch| unsafe { self.enqueue_batch(batch) })
    }

    /// # Safety
    /// As for [`CopyQueue::enqueue`]. Each copy must have one row.
    unsafe fn enqueue_batch(&self, copies: &[RawCopy]) -> Result<(), DriverError> {
        let stream = self.stream.cu_stream();

        let mut to: Vec<_> = copies.iter().map(|copy| copy.to).collect();
        let mut from: Vec<_> = copies.iter().map(|copy| copy.from).collect();
        let mut sizes: Vec<_> = copies.iter().map(|copy| copy.len).collect();
        let mut attributes = sys::CUmemcpyAttributes {
            srcAccessOrder: ACCESS_ORDER,
            srcLocHint: NO_HINT,
            dstLocHint: NO_HINT,
            flags: COPY_FLAGS,
        };
        let mut first_index = 0;
        let mut failed_index = 0;

        // SAFETY: the arrays have `copies.len()` entries, and the caller guarantees the ranges.
        unsafe {
            match self.batch_api {
                BatchApi::V2 => sys::cuMemcpyBatchAsync_v2(
                    to.as_mut_ptr(),
                    from.as_mut_ptr(),
                    sizes.as_mut_ptr(),
                    copies.len(),
                    &raw mut attributes,
                    &raw mut first_index,
                    1,
                    stream,
                )
                .result(),
                BatchApi::V1(copy_batch) => copy_batch(
                    to.as_mut_ptr(),
                    from.as_mut_ptr(),
                    sizes.as_mut_ptr(),
                    copies.len(),
                    &raw mut attributes,
                    &raw mut first_index,
                    1,
                    &raw mut failed_index,
                    stream,
                )
                .result(),
                BatchApi::Missing => copies.iter().try_for_each(|copy| {
                    sys::cuMemcpyAsync(copy.to, copy.from, copy.len, stream).result()
                }),
            }
        }
    }
}

fn describe_pitched(copy: &RawCopy) -> sys::CUDA_MEMCPY3D_BATCH_OP {
    // Lengths of 0 mean that rows and layers are as large as the extent.
    let operand = |ptr, pitch: u64| sys::CUmemcpy3DOperand {
        type_: sys::CUmemcpy3DOperandType::CU_MEMCPY_OPERAND_TYPE_POINTER,
        op: sys::CUmemcpy3DOperand_st__bindgen_ty_1 {
            ptr: sys::CUmemcpy3DOperand_st__bindgen_ty_1__bindgen_ty_1 {
                ptr,
                rowLength: pitch as usize,
                layerHeight: 0,
                locHint: NO_HINT,
            },
        },
    };

    sys::CUDA_MEMCPY3D_BATCH_OP {
        src: operand(copy.from, copy.from_pitch),
        dst: operand(copy.to, copy.to_pitch),
        extent: sys::CUextent3D {
            width: copy.len,
            height: copy.num_rows as usize,
            depth: 1,
        },
        srcAccessOrder: ACCESS_ORDER,
        flags: COPY_FLAGS,
    }
}

impl CopyQueue for CudaQueue {
    unsafe fn enqueue(&mut self, copies: &[RawCopy]) -> Result<(), DeviceError> {
        // SAFETY: guaranteed by the caller.
        unsafe { self.enqueue_any(copies) }.operation("copy KV pages")
    }

    fn synchronize(&mut self) -> Result<(), DeviceError> {
        // `CudaStream::synchronize` would return without waiting if the context has a recorded error.
        // SAFETY: `self` keeps the stream alive.
        let synchronize = || unsafe { result::stream::synchronize(self.stream.cu_stream()) };

        // The error may be that of earlier work, with copies still running. One that repeats has
        // ended the context, and its copies with it.
        let synchronized = synchronize().inspect_err(|_| synchronize().unwrap_or_default());
        synchronized.operation("copy KV pages")
    }
}
