//! CUDA error type.

use cudarc::driver::result::DriverError;

/// The reason an engine's GPU memory cannot be accessed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CudaError {
    /// The driver library is not installed.
    #[error(
        "libcuda.so.1 was not found; give the node the same NVIDIA driver and GPUs as the engine"
    )]
    DriverNotFound,
    /// No device has this UUID.
    #[error(
        "the engine's GPU {0} is not visible to the node; check CUDA_VISIBLE_DEVICES and the \
         container's GPUs"
    )]
    DeviceNotFound(String),
    /// A [`CudaAllocation`](crate::CudaAllocation) is malformed.
    #[error("invalid CUDA allocation: {0}")]
    InvalidAllocation(&'static str),
    /// A driver call failed.
    #[error("failed to {operation}: {code}; see docs/gpu.md#troubleshooting")]
    Driver {
        /// The operation that failed.
        operation: &'static str,
        /// The driver's error name, such as `CUDA_ERROR_OUT_OF_MEMORY`.
        code: String,
    },
}

/// Attaches the name of the failed operation to a driver error.
pub(crate) trait DriverResultExt<T> {
    fn operation(self, operation: &'static str) -> Result<T, CudaError>;
}

impl<T> DriverResultExt<T> for Result<T, DriverError> {
    fn operation(self, operation: &'static str) -> Result<T, CudaError> {
        self.map_err(|error| CudaError::Driver {
            operation,
            code: format!("{:?}", error.0),
        })
    }
}
