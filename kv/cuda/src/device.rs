//! Finds a GPU by UUID. Device ordinals depend on each process's `CUDA_VISIBLE_DEVICES`.

use std::sync::Arc;

use cudarc::driver::{CudaContext, result, sys};

use crate::error::{CudaError, DriverResultExt};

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
    CudaContext::device_count().operation("initialize the CUDA driver")
}

/// Retains the primary context of the GPU with the hex-encoded `uuid`. Creates no context on other
/// GPUs, because each context takes device memory.
pub(crate) fn open_context(uuid: &str) -> Result<Arc<CudaContext>, CudaError> {
    for ordinal in 0..device_count()? {
        let candidate = result::device::get(ordinal)
            .and_then(result::device::get_uuid)
            .operation("query a GPU's UUID")?;
        if hex::encode(candidate.bytes.map(|byte| byte.to_ne_bytes()[0])) == uuid {
            return CudaContext::new(ordinal as usize).operation("create a CUDA context");
        }
    }
    Err(CudaError::DeviceNotFound(uuid.to_owned()))
}
