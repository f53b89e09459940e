//! One file of a model into the cache: beside its place first, checked, then under its name.
//!
//! Called by [`super`]. A part that is there already is gone on with, whoever left it. Never: shows a snapshot a file that is not
//! whole and right. One process fetches a file, the others wait for it: the lock is the one of the hub's own tools.

use std::fs;
use std::fs::File;
use std::fs::TryLockError;
use std::io;
use std::io::Read;
use std::io::Seek;
use std::io::SeekFrom;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::Instant;

use aws_lc_rs::digest::Context;
use aws_lc_rs::digest::SHA1_FOR_LEGACY_USE_ONLY;
use aws_lc_rs::digest::SHA256;
use reqwest::StatusCode;
use reqwest::header::CONTENT_RANGE;

use super::Fetch;
use super::HubError;
use super::client::Remote;
use super::client::plain;
use super::io as failed;

/// Tries in a row that bring no byte.
pub(super) const TRIES: u32 = 5;
/// How often a file that another process fetches is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Writes a small text whole or not at all; its folders are made.
pub(super) fn write(path: &Path, text: &str) -> Result<(), HubError> {
    static WRITTEN: AtomicU32 = AtomicU32::new(0);
    let folder = path.parent().unwrap_or(path);
    fs::create_dir_all(folder).map_err(failed(folder))?;
    let mine = WRITTEN.fetch_add(1, Ordering::Relaxed);
    let beside = path.with_extension(format!("{}-{mine}.new", std::process::id()));
    fs::write(&beside, text).and_then(|()| fs::rename(&beside, path)).map_err(failed(path))
}

/// Brings `file` and shows it in its snapshot. `heard` gets the bytes that are there.
pub(super) async fn bring(
    fetch: &Fetch<'_>,
    file: &str,
    remote: &Remote,
    heard: &mut (dyn FnMut(u64) + Send),
) -> Result<(), HubError> {
    let blob = fetch.folder.blob(&remote.digest);
    let part = fetch.folder.blob(&format!("{}.incomplete", remote.digest));
    let _lock = lock(fetch, remote, &part).await?;
    if !blob.exists() {
        let folder = blob.parent().unwrap_or(&blob);
        fs::create_dir_all(folder).map_err(failed(folder))?;
        let whole = fill(fetch, file, remote, &part, heard).await?;
        // A part that somebody else began may be of something else: the second time is from the beginning.
        if !whole && !fill(fetch, file, remote, &part, heard).await? {
            let (model, digest) = (fetch.client.model.clone(), remote.digest.clone());
            return Err(HubError::Checksum { model, file: file.to_owned(), digest });
        }
        fs::rename(&part, &blob).map_err(failed(&blob))?;
    }
    let shown = fetch.snapshot().join(file);
    fs::create_dir_all(fetch.snapshot()).map_err(failed(&shown))?;
    match std::os::unix::fs::symlink(Path::new("../../blobs").join(&remote.digest), &shown) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(failed(&shown)(error)),
        _ => Ok(()),
    }
}

/// Waits until no other process fetches this content, as long as its part grows.
async fn lock(fetch: &Fetch<'_>, remote: &Remote, part: &Path) -> Result<File, HubError> {
    let path = fetch.folder.lock(&remote.digest);
    let folder = path.parent().unwrap_or(&path);
    fs::create_dir_all(folder).map_err(failed(folder))?;
    let file = File::options().create(true).append(true).open(&path).map_err(failed(&path))?;
    let size = || fs::metadata(part).map_or(0, |part| part.len());
    let (mut grown, mut since) = (size(), Instant::now());
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(failed(&path)(error)),
            Err(TryLockError::WouldBlock) => tokio::time::sleep(LOOK_EVERY).await,
        }
        if size() != grown {
            (grown, since) = (size(), Instant::now());
        }
        if since.elapsed() > fetch.client.options.silence {
            let wait = "another process has it locked and brings nothing";
            return Err(failed(&path)(io::Error::new(io::ErrorKind::TimedOut, wait)));
        }
    }
}

/// A file that grows, and the digest of what it has.
struct Part {
    path: PathBuf,
    file: File,
    bytes: u64,
    digest: Context,
}

/// A digest as the hub names contents: git's of small files, which begins with kind and size, SHA-256 of large ones.
fn digest(remote: &Remote) -> Context {
    if remote.digest.len() != 40 {
        return Context::new(&SHA256);
    }
    let mut digest = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    digest.update(format!("blob {}\0", remote.size).as_bytes());
    digest
}

impl Part {
    /// Opens what is there of it, and reads it once for the digest.
    async fn open(path: &Path, remote: &Remote) -> Result<Self, HubError> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path);
        let file = file.map_err(failed(path))?;
        let mut part = Self { path: path.to_owned(), file, bytes: 0, digest: digest(remote) };
        let mut buffer = vec![0; 1 << 20];
        loop {
            let read = part.file.read(&mut buffer).map_err(failed(path))?;
            part.digest.update(&buffer[..read]);
            part.bytes += read as u64;
            if read == 0 {
                return Ok(part);
            }
            // A signal is heard meanwhile.
            tokio::task::yield_now().await;
        }
    }

    fn push(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.digest.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    fn begin_again(&mut self, remote: &Remote) -> Result<(), HubError> {
        let emptied = self.file.set_len(0).and_then(|()| self.file.seek(SeekFrom::Start(0)));
        emptied.map_err(failed(&self.path))?;
        (self.bytes, self.digest) = (0, digest(remote));
        Ok(())
    }
}

/// Fills the part. False when its content is wrong; it is removed then.
async fn fill(
    fetch: &Fetch<'_>,
    file: &str,
    remote: &Remote,
    path: &Path,
    heard: &mut (dyn FnMut(u64) + Send),
) -> Result<bool, HubError> {
    let mut part = Part::open(path, remote).await?;
    if part.bytes > remote.size {
        part.begin_again(remote)?;
    }
    check_room(fetch, file, remote.size - part.bytes)?;
    let mut fruitless = 0;
    while part.bytes < remote.size {
        let before = part.bytes;
        let Err(error) = stream(fetch, file, remote, &mut part, heard).await else { continue };
        fruitless = if part.bytes > before { 1 } else { fruitless + 1 };
        if !matches!(error, HubError::Away { .. }) || fruitless >= TRIES {
            return Err(error);
        }
        tracing::warn!(file, %error, "the download broke off and goes on");
        tokio::time::sleep(fetch.client.options.pause * (1 << (fruitless - 1))).await;
    }
    let found: String = part.digest.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    // Mirrors may name contents in their own way; then the size has to do.
    let named = matches!(remote.digest.len(), 40 | 64) && remote.digest.bytes().all(|byte| byte.is_ascii_hexdigit());
    if part.bytes == remote.size && (found == remote.digest || !named) {
        part.file.sync_all().map_err(failed(path))?;
        return Ok(true);
    }
    fs::remove_file(path).map_err(failed(path))?;
    Ok(false)
}

/// One connection: reads until the file is whole or the connection breaks.
async fn stream(
    fetch: &Fetch<'_>,
    file: &str,
    remote: &Remote,
    part: &mut Part,
    heard: &mut (dyn FnMut(u64) + Send),
) -> Result<(), HubError> {
    let client = &fetch.client;
    let mut response = client.read(&fetch.commit, file, part.bytes).await?;
    let goes_on = |range: &str| range.starts_with(&format!("bytes {}-", part.bytes));
    let range = response.headers().get(CONTENT_RANGE).and_then(|range| range.to_str().ok());
    match response.status() {
        StatusCode::PARTIAL_CONTENT if range.is_some_and(goes_on) => {}
        StatusCode::OK => part.begin_again(remote)?,
        status => return Err(client.away(format!("it answers {status} to a request for {file}"))),
    }
    while part.bytes < remote.size {
        let chunk = tokio::time::timeout(client.options.silence, response.chunk()).await;
        let chunk = chunk.map_err(|_| client.away(format!("silent for {} s", client.options.silence.as_secs())))?;
        let chunk = chunk.map_err(|error| client.away(plain(&error)))?;
        let chunk = chunk.ok_or_else(|| client.away("the connection ended early".to_owned()))?;
        part.push(&chunk).map_err(|error| match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => no_room(fetch, file, remote.size - part.bytes),
            _ => failed(&part.path)(error),
        })?;
        heard(part.bytes);
    }
    Ok(())
}

/// A disk that is too small is told before hours of download.
fn check_room(fetch: &Fetch<'_>, file: &str, bytes: u64) -> Result<(), HubError> {
    // A file system that does not say is tried.
    let Ok(disk) = rustix::fs::statvfs(fetch.folder.path()) else { return Ok(()) };
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    if bytes <= free { Ok(()) } else { Err(no_room(fetch, file, bytes - free)) }
}

fn no_room(fetch: &Fetch<'_>, file: &str, bytes: u64) -> HubError {
    let (model, cache) = (fetch.client.model.clone(), fetch.client.options.cache.clone());
    HubError::Room { model, file: file.to_owned(), bytes, cache }
}
