//! CUDA error type.

use cudarc::driver::result::DriverError;
use starling_kv_transport::TransferError;

/// A GPU or driver failure, or an invalid memory operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CudaError {
    /// No usable GPU or CUDA library was found. Callers can fall back to host memory.
    #[error("no GPU: {0}")]
    Unavailable(String),
    /// A driver call failed. "Launch failed" and "illegal address" errors are sticky: every later
    /// call on this GPU fails too.
    #[error("{operation}: {message}")]
    Driver {
        /// The operation that failed.
        operation: &'static str,
        /// The driver's error message.
        message: String,
    },
    /// A page (one contiguous byte range of a copy) is out of bounds. Nothing was copied.
    #[error("GPU copy range {page} is out of bounds")]
    OutOfBounds {
        /// Index of the page among the byte ranges passed to the copy.
        page: usize,
    },
    /// A page is too short or not aligned to [`PAGE_ALIGN`](crate::PAGE_ALIGN) bytes. Nothing was
    /// copied.
    #[error("GPU copy range {page} is empty, too short to checksum, or not 16-byte aligned")]
    Misaligned {
        /// Index of the page among the byte ranges passed to the copy.
        page: usize,
    },
    /// The call exceeds the page limit. Nothing was copied.
    #[error(
        "{pages} pages in one call exceed the limit of {}",
        crate::MAX_GPU_PAGES
    )]
    TooManyPages {
        /// Number of pages requested.
        pages: usize,
    },
    /// The staging pool has no free range of the requested size.
    #[error("staging pool exhausted: requested {requested} bytes, largest free range is {free}")]
    StagingFull {
        /// Requested size in bytes.
        requested: usize,
        /// Size of the largest free range in bytes.
        free: usize,
    },
    /// An IPC handle is malformed or cannot be opened by this process.
    #[error("invalid CUDA IPC handle: {0}")]
    InvalidIpcHandle(String),
    /// Host memory allocation failed.
    #[error("staging memory: {0}")]
    Host(#[from] TransferError),
}

/// Attaches the name of the failed operation to a driver error.
pub(crate) trait DriverResultExt<T> {
    fn operation(self, operation: &'static str) -> Result<T, CudaError>;
}

impl<T> DriverResultExt<T> for Result<T, DriverError> {
    fn operation(self, operation: &'static str) -> Result<T, CudaError> {
        self.map_err(|error| {
            let text = error
                .error_string()
                .ok()
                .and_then(|text| text.to_str().ok());
            CudaError::Driver {
                operation,
                message: text.map_or_else(|| format!("{:?}", error.0), str::to_owned),
            }
        })
    }
}
