//! Resumable download of one file into the Hub cache.
//!
//! Data is written to an `.incomplete` blob, verified, renamed and only then linked into the
//! snapshot. Processes coordinate through the same lock files as `huggingface_hub`.

use std::fs::{File, TryLockError};
use std::io::{Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io};

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use reqwest::StatusCode;
use reqwest::header::CONTENT_RANGE;

use super::client::{NetworkError, RemoteFile};
use super::{HubError, SnapshotDownload, io_error};

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Writes a file atomically, creating its parent directories.
pub(super) fn write_atomic(path: &Path, text: &str) -> Result<(), HubError> {
    static NEXT_TEMP_ID: AtomicU32 = AtomicU32::new(0);
    let dir = path.parent().unwrap_or(path);
    fs::create_dir_all(dir).map_err(io_error(dir))?;
    let temp_id = NEXT_TEMP_ID.fetch_add(1, Ordering::Relaxed);
    let temp_path = path.with_extension(format!("{}-{temp_id}.new", std::process::id()));
    fs::write(&temp_path, text)
        .and_then(|()| fs::rename(&temp_path, path))
        .map_err(io_error(path))
}

/// Downloads `file` and links it into the snapshot. `on_progress` receives the bytes downloaded so
/// far.
pub(super) async fn download_file(
    fetch: &SnapshotDownload<'_>,
    file: &str,
    remote: &RemoteFile,
    on_progress: &mut (dyn FnMut(u64) + Send),
) -> Result<(), HubError> {
    let blob = fetch.repo_cache.blob_path(&remote.digest);
    let partial = blob.with_extension("incomplete");
    let _lock = lock_blob(fetch, remote).await?;

    if !blob.exists() {
        let dir = blob.parent().unwrap_or(&blob);
        fs::create_dir_all(dir).map_err(io_error(dir))?;
        let verified = download_and_verify(fetch, file, remote, &partial, on_progress).await?;
        // A leftover partial file may be corrupt, so retry once from the start.
        if !verified && !download_and_verify(fetch, file, remote, &partial, on_progress).await? {
            return Err(HubError::Checksum {
                model: fetch.client.model.clone(),
                file: file.to_owned(),
                digest: remote.digest.clone(),
            });
        }
        fs::rename(&partial, &blob).map_err(io_error(&blob))?;
    }

    let link = fetch.snapshot().join(file);
    fs::create_dir_all(link.with_file_name("")).map_err(io_error(&link))?;
    let to_snapshot = "../".repeat(file.matches('/').count());
    let target = format!("{to_snapshot}../../blobs/{}", remote.digest);
    match std::os::unix::fs::symlink(target, &link) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(io_error(&link)(error)),
        _ => Ok(()),
    }
}

/// Acquires the blob's lock, waiting as long as the other process's download makes progress.
async fn lock_blob(fetch: &SnapshotDownload<'_>, remote: &RemoteFile) -> Result<File, HubError> {
    let path = fetch.repo_cache.lock_path(&remote.digest);
    let dir = path.parent().unwrap_or(&path);
    fs::create_dir_all(dir).map_err(io_error(dir))?;
    let file = File::options()
        .create(true)
        .append(true)
        .open(&path)
        .map_err(io_error(&path))?;

    let size = || partial_bytes(&fetch.repo_cache.blob_path(&remote.digest));
    let mut last_size = size();
    let mut last_progress = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(io_error(&path)(error)),
            Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_POLL_INTERVAL).await,
        }

        if size() != last_size {
            last_size = size();
            last_progress = Instant::now();
        }
        if last_progress.elapsed() > fetch.client.options.read_timeout {
            let message = "locked by another process whose download has stalled";
            let error = io::Error::new(io::ErrorKind::TimedOut, message);
            return Err(io_error(&path)(error));
        }
    }
}

/// Sums the incomplete files of `blob`. `huggingface_hub` names its own `DIGEST.RANDOM.incomplete`.
pub(super) fn partial_bytes(blob: &Path) -> u64 {
    let entries = fs::read_dir(blob.with_file_name("")).into_iter().flatten();
    let is_partial = |path: &PathBuf| {
        path.extension() == Some("incomplete".as_ref())
            && path.with_extension("").with_extension("") == blob
    };
    let partials = entries
        .flatten()
        .map(|entry| entry.path())
        .filter(is_partial);
    partials
        .filter_map(|path| Some(path.metadata().ok()?.len()))
        .sum()
}

/// An incomplete download and its running hash.
struct PartialFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    hasher: Context,
}

/// Selects Git's blob SHA-1 or, for LFS files, SHA-256.
fn new_hasher(remote: &RemoteFile) -> Context {
    if remote.digest.len() != 40 {
        return Context::new(&SHA256);
    }
    let mut hasher = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    hasher.update(format!("blob {}\0", remote.size).as_bytes());
    hasher
}

impl PartialFile {
    /// Opens or creates the file and hashes its existing contents.
    async fn open(path: &Path, remote: &RemoteFile) -> Result<Self, HubError> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path);
        let file = file.map_err(io_error(path))?;
        let mut partial = Self {
            path: path.to_owned(),
            file,
            bytes: 0,
            hasher: new_hasher(remote),
        };

        let mut buffer = vec![0; 1 << 20];
        loop {
            let read = partial.file.read(&mut buffer).map_err(io_error(path))?;
            partial.hasher.update(&buffer[..read]);
            partial.bytes += read as u64;
            if read == 0 {
                return Ok(partial);
            }

            // Hashing a large file takes a while, so yield to let a shutdown cancel this task.
            tokio::task::yield_now().await;
        }
    }

    fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.hasher.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    fn restart(&mut self, remote: &RemoteFile) -> Result<(), HubError> {
        let truncated = self.file.set_len(0).and_then(|()| self.file.rewind());
        truncated.map_err(io_error(&self.path))?;
        self.bytes = 0;
        self.hasher = new_hasher(remote);
        Ok(())
    }
}

/// Completes the partial file. If verification fails, removes the file and returns false.
async fn download_and_verify(
    fetch: &SnapshotDownload<'_>,
    file: &str,
    remote: &RemoteFile,
    path: &Path,
    on_progress: &mut (dyn FnMut(u64) + Send),
) -> Result<bool, HubError> {
    let mut partial = PartialFile::open(path, remote).await?;
    if partial.bytes > remote.size {
        partial.restart(remote)?;
    }
    check_disk_space(fetch, file, remote.size - partial.bytes)?;

    let mut failed_attempts = 0;
    while partial.bytes < remote.size {
        let before = partial.bytes;
        let Err(error) = download_attempt(fetch, file, remote, &mut partial, on_progress).await
        else {
            continue;
        };

        failed_attempts = if partial.bytes > before {
            1
        } else {
            failed_attempts + 1
        };
        fetch.client.back_off(error, failed_attempts).await?;
    }

    let actual_digest = hex::encode(partial.hasher.finish());
    // Mirrors may use opaque ETags, in which case only the size is verified.
    let verifiable = matches!(remote.digest.len(), 40 | 64)
        && remote.digest.bytes().all(|byte| byte.is_ascii_hexdigit());
    if partial.bytes == remote.size && (actual_digest == remote.digest || !verifiable) {
        partial.file.sync_all().map_err(io_error(path))?;
        return Ok(true);
    }

    fs::remove_file(path).map_err(io_error(path))?;
    Ok(false)
}

/// Reads one response until the file is complete or the connection fails.
async fn download_attempt(
    fetch: &SnapshotDownload<'_>,
    file: &str,
    remote: &RemoteFile,
    partial: &mut PartialFile,
    on_progress: &mut (dyn FnMut(u64) + Send),
) -> Result<(), HubError> {
    let client = &fetch.client;
    let mut response = client.read(&fetch.commit, file, partial.bytes).await?;

    let resumes_at_offset = |range: &str| range.starts_with(&format!("bytes {}-", partial.bytes));
    let range = response
        .headers()
        .get(CONTENT_RANGE)
        .and_then(|range| range.to_str().ok());
    match response.status() {
        StatusCode::PARTIAL_CONTENT if range.is_some_and(resumes_at_offset) => {}
        StatusCode::OK => partial.restart(remote)?,
        status => {
            return Err(client.unreachable_error(NetworkError::FileStatus(status, file.into())));
        }
    }

    while partial.bytes < remote.size {
        let timeout = client.options.read_timeout;
        let chunk = tokio::time::timeout(timeout, response.chunk()).await;
        let chunk = chunk.map_err(|_| client.unreachable_error(NetworkError::Stalled(timeout)))?;
        let chunk = chunk.map_err(|error| client.unreachable_error(error.into()))?;
        let chunk = chunk.ok_or_else(|| client.unreachable_error(NetworkError::Truncated))?;

        partial.push(&chunk).map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                disk_full(fetch, file, remote.size - partial.bytes)
            }
            _ => io_error(&partial.path)(error),
        })?;
        on_progress(partial.bytes);
    }

    Ok(())
}

/// Fails before downloading if the disk has too little free space.
fn check_disk_space(fetch: &SnapshotDownload<'_>, file: &str, bytes: u64) -> Result<(), HubError> {
    // Proceed if the file system does not report free space.
    let Ok(disk) = rustix::fs::statvfs(fetch.repo_cache.path()) else {
        return Ok(());
    };
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    if bytes <= free {
        Ok(())
    } else {
        Err(disk_full(fetch, file, bytes - free))
    }
}

fn disk_full(fetch: &SnapshotDownload<'_>, file: &str, bytes: u64) -> HubError {
    HubError::DiskFull {
        model: fetch.client.model.clone(),
        file: file.to_owned(),
        bytes,
        cache: fetch.client.options.cache.clone(),
    }
}
