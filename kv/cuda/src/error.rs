//! CUDA error type.

use cudarc::driver::result::DriverError;
use starling_kv_transport::DeviceError;

/// The reason a GPU cannot be used.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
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
    /// The connection to the engine's worker failed, for this reason.
    #[error(
        "failed to get the KV cache from the engine's worker: {0}; run the engine as the node's \
         user, and share the whole directory of --kv-connector-socket with it"
    )]
    Worker(String),
    /// A driver call failed.
    #[error(transparent)]
    Device(#[from] DeviceError),
}

/// Attaches the name of the failed operation to a driver error.
pub(crate) trait DriverResultExt<T> {
    fn operation(self, operation: &'static str) -> Result<T, DeviceError>;
}

impl<T> DriverResultExt<T> for Result<T, DriverError> {
    fn operation(self, operation: &'static str) -> Result<T, DeviceError> {
        self.map_err(|error| DeviceError::Driver {
            operation,
            code: format!("{:?}", error.0),
        })
    }
}
