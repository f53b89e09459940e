//! Objects that are replaced by compare-and-swap.

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use object_store::path::Path;
use object_store::{PutPayload, UpdateVersion};
use thiserror::Error;

/// Identifies one write of an object.
pub(super) type Version = UpdateVersion;

pub(super) type StoreFuture<'a, T> = BoxFuture<'a, Result<T, StoreError>>;
pub(super) type StoreStream<'a, T> = BoxStream<'a, Result<T, StoreError>>;

/// An error of a [`crate::StateStore`].
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The location is neither a directory nor a supported URL.
    #[error(
        "unsupported URL scheme {0:?}; use a directory, or s3://BUCKET/PREFIX with the `s3` feature"
    )]
    UnsupportedScheme(String),
    /// The store accepted a write whose condition was false.
    #[error(
        "the store ignores conditional writes, so it could lose updates; use one that honors If-Match and If-None-Match"
    )]
    Unconditional,
    /// The object is not at the expected version.
    #[error("another activation has saved a newer state")]
    Conflict,
    /// The object is not a state of this release.
    #[error(
        "{0} is damaged, or has the format of another release; restore it from a backup, or use a new store"
    )]
    Format(Path),
    /// The store has a format that this release does not know.
    #[error(
        "the store has format {0}, written by a newer Starling; upgrade this node, or restore a backup"
    )]
    NewerFormat(u8),
    /// A directory has no current version of the object, or it kept changing during a read.
    #[error("found no current version of {0}; if this persists, its files are damaged")]
    NoCurrentVersion(Path),
    /// The location no longer holds the store that was opened.
    #[error("the store has vanished or was replaced; check that it is mounted")]
    Replaced,
    /// The store did not respond in time.
    #[error("the store did not respond in time")]
    Timeout,
    /// The directory could not be created, read or written.
    #[error("failed to access the directory: {0}")]
    Directory(#[from] std::io::Error),
    /// The store returned an error.
    #[error(transparent)]
    Store(#[from] object_store::Error),
}

impl StoreError {
    /// Returns whether the store as a whole is at fault, rather than one object.
    pub(super) fn is_outage(&self) -> bool {
        matches!(
            self,
            Self::Replaced | Self::Timeout | Self::Directory(_) | Self::Store(_)
        )
    }
}

/// A version of `None` stands for an object that does not exist.
pub(super) trait VersionedStore: std::fmt::Debug + Send + Sync {
    /// Lists the objects under `prefix`.
    fn list(&self, prefix: &Path) -> StoreStream<'static, Path>;

    /// Returns only a version that a power failure cannot undo.
    fn load<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, Option<(Version, Bytes)>>;

    fn is_current<'a>(
        &'a self,
        path: &'a Path,
        version: Option<&'a Version>,
    ) -> StoreFuture<'a, bool>;

    /// Fails with [`StoreError::Conflict`] unless the object is at `previous`.
    fn save<'a>(
        &'a self,
        path: &'a Path,
        previous: Option<&'a Version>,
        payload: PutPayload,
    ) -> StoreFuture<'a, Version>;

    /// Erases what earlier and interrupted writes of an object have left behind.
    fn purge<'a>(&'a self, _path: &'a Path) -> StoreFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Removes an object that nothing else uses.
    fn remove<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, ()>;
}

/// Turns "not found" into `None`.
pub(super) fn if_found<T>(result: object_store::Result<T>) -> Result<Option<T>, StoreError> {
    match result {
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// Converts the error of a conditional write.
pub(super) fn write_error(error: object_store::Error) -> StoreError {
    use object_store::Error::{AlreadyExists, Precondition};

    match error {
        AlreadyExists { .. } | Precondition { .. } => StoreError::Conflict,
        error => error.into(),
    }
}
