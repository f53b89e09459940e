//! GPU device handle that owns the CUDA context and the loaded kernels.

use std::sync::Arc;

use cudarc::driver::result::DriverError;
use cudarc::driver::{CudaContext, CudaFunction, result, sys};

use crate::error::{CudaError, DriverResultExt};
use crate::kernels;

/// Thread blocks needed to saturate one multiprocessor's memory bandwidth.
const BLOCKS_PER_SM: u32 = 8;

/// Reference-counted handle to a GPU.
#[derive(Clone, derive_more::Debug)]
#[debug("Gpu({}: {})", inner.context.ordinal(), inner.name)]
pub struct Gpu {
    inner: Arc<Inner>,
}

struct Inner {
    context: Arc<CudaContext>,
    copy_kernel: CudaFunction,
    checksum_kernel: CudaFunction,
    name: String,
    min_grid_size: u32,
}

/// Initializes the driver. Must run first, because `cudarc` panics if the library is missing.
fn init_driver() -> Result<(), CudaError> {
    // SAFETY: this only loads the driver library and runs its initializers.
    if !unsafe { sys::is_culib_present() } {
        return Err(CudaError::Unavailable(
            "driver library libcuda.so.1 was not found".to_owned(),
        ));
    }
    let init_error = |error: DriverError| {
        CudaError::Unavailable(format!("failed to initialize the driver: {:?}", error.0))
    };
    result::init().map_err(init_error)
}

impl Gpu {
    /// Returns the number of GPUs, or [`CudaError::Unavailable`] if there is no working driver.
    pub fn count() -> Result<usize, CudaError> {
        init_driver()?;
        let count = CudaContext::device_count().operation("counting GPUs")?;
        Ok(usize::try_from(count).unwrap_or(0))
    }

    /// Creates a context on the GPU with the zero-based `ordinal` and loads the kernels.
    pub fn open(ordinal: usize) -> Result<Self, CudaError> {
        let count = Self::count()?;
        if ordinal >= count {
            return Err(CudaError::Unavailable(format!(
                "device {ordinal} does not exist; found {count} devices"
            )));
        }
        let context = CudaContext::new(ordinal).operation("opening the GPU")?;
        // SAFETY: event tracking protects `cudarc` slices shared between streams. This crate passes
        // only raw addresses to kernels and keeps the memory alive until their fences resolve.
        unsafe { context.disable_event_tracking() };
        let module = context
            .load_module(kernels::ptx())
            .operation("loading the kernels")?;
        let copy_kernel = module
            .load_function("copy_pages")
            .operation("finding copy_pages")?;
        let checksum_kernel = module
            .load_function("sum_pages")
            .operation("finding sum_pages")?;
        let name = context.name().operation("querying the device name")?;
        let attribute = sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT;
        let multiprocessors = context
            .attribute(attribute)
            .operation("querying the multiprocessor count")?;
        let min_grid_size = u32::try_from(multiprocessors).unwrap_or(1).max(1) * BLOCKS_PER_SM;
        Ok(Self {
            inner: Arc::new(Inner {
                context,
                copy_kernel,
                checksum_kernel,
                name,
                min_grid_size,
            }),
        })
    }

    /// The device's product name.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Returns free and total device memory in bytes.
    pub fn memory_info(&self) -> Result<(usize, usize), CudaError> {
        self.context()
            .mem_get_info()
            .operation("querying free memory")
    }

    /// The device's globally unique ID.
    pub fn uuid(&self) -> Result<[u8; 16], CudaError> {
        let uuid = self
            .context()
            .uuid()
            .operation("querying the device UUID")?;
        Ok(uuid.bytes.map(|byte| byte.cast_unsigned()))
    }

    pub(crate) fn context(&self) -> &Arc<CudaContext> {
        &self.inner.context
    }

    /// Makes the context current on this thread, as driver calls require.
    pub(crate) fn bind(&self) -> Result<(), CudaError> {
        self.context()
            .bind_to_thread()
            .operation("binding the GPU to a thread")
    }

    /// Runs a driver call from a `Drop` impl, which cannot return an error. A failure is recorded
    /// on the context, so that a later call reports it.
    pub(crate) fn release(&self, call: impl FnOnce() -> Result<(), DriverError>) {
        if self.bind().is_err() || call().is_err() {
            let error = DriverError(sys::CUresult::CUDA_ERROR_UNKNOWN);
            self.context().record_err::<()>(Err(error));
        }
    }

    pub(crate) fn copy_kernel(&self) -> &CudaFunction {
        &self.inner.copy_kernel
    }

    pub(crate) fn checksum_kernel(&self) -> &CudaFunction {
        &self.inner.checksum_kernel
    }

    /// Number of thread blocks a copy needs to saturate the GPU.
    pub(crate) fn min_grid_size(&self) -> u32 {
        self.inner.min_grid_size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_succeeds_or_reports_unavailable() {
        match Gpu::open(0) {
            Ok(gpu) => assert!(!gpu.name().is_empty()),
            Err(CudaError::Unavailable(reason)) => assert!(!reason.is_empty()),
            Err(other) => panic!("{other}"),
        }
    }
}
