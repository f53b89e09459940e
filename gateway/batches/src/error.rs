//! Why an operation on a file or a batch failed.

use serde::{Deserialize, Serialize};
use starling_sdk::{CallError, StoreError};
use thiserror::Error;

use crate::batch::Status;
use crate::inventory::{MAX_ENTRIES, MAX_FILE_BYTES, MAX_UNFINISHED_BATCHES};

/// Why an operation on a file or a batch failed.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum BatchError {
    /// To any other tenant than its own, a file does not exist.
    #[error("the file was not found: it has expired or was deleted, or its ID is wrong")]
    FileNotFound,
    /// To any other tenant than its own, a batch does not exist.
    #[error("the batch was not found: it ended more than 30 days ago, or its ID is wrong")]
    BatchNotFound,
    /// The file is the output of a batch.
    #[error("the input of a batch must be a file that was uploaded with the purpose \"batch\"")]
    NotAnInput,
    /// The upload is too large.
    #[error("the file is larger than {MAX_FILE_BYTES} bytes; split it into several batches")]
    FileTooLarge,
    /// The tenant's files would exceed this many bytes.
    #[error(
        "the tenant's files would take more than {0} bytes, with the inputs and results of its unfinished batches; delete files, cancel a batch and delete its files, or raise --batch-store-size"
    )]
    StoreFull(u64),
    /// The tenant has too many files.
    #[error("the tenant has {MAX_ENTRIES} files; delete some")]
    TooManyFiles,
    /// The tenant has too many batches that have not ended.
    #[error(
        "the tenant has {MAX_UNFINISHED_BATCHES} unfinished batches; wait for some, or cancel them"
    )]
    TooManyBatches,
    /// The batch has this status, in which it cannot be cancelled.
    #[error("the batch has the status \"{0}\", so nothing is left to cancel")]
    NotCancellable(Status),
    /// This gateway takes no uploads.
    #[error(
        "this gateway has no store for files: --batch-store-size is 0, as in a pod whose disk would not outlast it; give the gateways --actor-store or a lasting --data-dir, and a size"
    )]
    NoStore,
    /// The operation may or may not have happened.
    #[error(
        "the gateway that stores the file or batch is down, or cannot use its store; retry later, and see `starling status`; a mistyped ID can also cause this"
    )]
    Unavailable,
}

impl From<CallError> for BatchError {
    fn from(error: CallError) -> Self {
        tracing::warn!(%error, "failed to reach a file or a batch");
        Self::Unavailable
    }
}

impl From<StoreError> for BatchError {
    fn from(error: StoreError) -> Self {
        tracing::warn!(%error, "failed to use the store of files and batches");
        Self::Unavailable
    }
}
