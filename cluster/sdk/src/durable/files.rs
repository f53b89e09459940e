//! Blocking file operations that survive a power failure.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

use object_store::PutPayload;
use starling_platform::disk;
use starling_platform::thread::spawn_blocking;

use super::versioned::{StoreError, StoreFuture};

/// Runs `work` on a thread that may block. It continues if the future is dropped.
pub(super) fn blocking<'a, T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> StoreFuture<'a, T> {
    Box::pin(async { spawn_blocking(work).await.map_err(io::Error::other)? })
}

/// Turns "not found" into `None`.
pub(super) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Lists a directory without reading any metadata. A missing one is empty.
pub(super) fn list_names(dir: &Path) -> io::Result<Vec<String>> {
    let entries = if_exists(fs::read_dir(dir))?.into_iter().flatten();
    entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Writes a new file, or leaves none. Its name is durable only after [`sync_dir`].
pub(super) fn write_new(path: &Path, payload: &PutPayload) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    let written = payload.iter().try_for_each(|chunk| file.write_all(chunk));
    let synced = written.and_then(|()| sync(&file));
    if synced.is_err() {
        fs::remove_file(path).ok();
    }
    synced
}

pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    sync(&File::open(dir)?)
}

fn sync(file: &File) -> io::Result<()> {
    if disk::needs_fsync() {
        file.sync_all()
    } else {
        Ok(())
    }
}

/// Creates `dir` and its ancestors below `root`. A `root` that has vanished is not recreated.
pub(super) fn create_dirs(root: &Path, dir: &Path) -> io::Result<()> {
    let Some(parent) = dir.parent().filter(|_| dir != root) else {
        return Ok(());
    };
    if !parent.exists() {
        create_dirs(root, parent)?;
    }

    match fs::create_dir(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        // Also if it exists, because its creator may not have got this far.
        _ => sync_dir(parent),
    }
}
