//! The format of the disk tier, and the blocking operations on it.
//!
//! A blob is a directory of files with fixed names, so that another program can read it in place.
//! The directory's name is a prefix of the SHA-256 of those files, each preceded by its length as a
//! little-endian `u64`. Data directories store these names, so they must never change.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use sha2::{Digest, Sha256};
use starling_platform::thread::spawn_blocking;
use tempfile::TempDir;

/// The number of hexadecimal digits in the digest of a blob on disk.
pub const DISK_DIGEST_LEN: usize = 16;
const CHUNK_BYTES: usize = 256 << 10;
const ROOT_MODE: u32 = 0o700;

#[derive(Debug, Clone)]
pub(super) struct DiskLayout {
    pub(super) root: PathBuf,
    /// The files of every blob, in the order in which they are hashed and sent.
    pub(super) files: &'static [&'static str],
}

impl DiskLayout {
    /// Creates a directory for incoming files. It is under the root, so that they can be renamed.
    pub(super) fn stage(&self) -> io::Result<TempDir> {
        DirBuilder::new()
            .recursive(true)
            .mode(ROOT_MODE)
            .create(&self.root)?;
        fs::set_permissions(&self.root, Permissions::from_mode(ROOT_MODE))?;
        TempDir::new_in(&self.root)
    }

    /// Returns each file in `dir` with its length.
    pub(super) fn open(&self, dir: &Path) -> io::Result<Vec<(u64, File)>> {
        let mut files = Vec::new();
        for name in self.files {
            let file = File::open(dir.join(name))?;
            files.push((file.metadata()?.len(), file));
        }
        Ok(files)
    }

    pub(super) fn digest(&self, dir: &Path) -> io::Result<String> {
        let mut hasher = DiskHasher::default();
        for (length, file) in self.open(dir)? {
            hasher.start_file(length);
            while let Some(chunk) = read_chunk(&file)? {
                hasher.update(&chunk);
            }
        }
        Ok(hasher.finish())
    }

    /// Moves the files durably. A program that is reading an earlier copy is not disturbed.
    pub(super) fn publish(&self, staged: &Path, target: &Path) -> io::Result<()> {
        fs::create_dir_all(target)?;
        for name in self.files {
            File::open(staged.join(name))?.sync_all()?;
            fs::rename(staged.join(name), target.join(name))?;
        }

        // A directory's name is in its parent, and both the target and the root above it may be new.
        let mut dirs = target.ancestors().take(3);
        dirs.try_for_each(|dir| File::open(dir)?.sync_all())
    }
}

/// Computes the digest of a blob on disk.
#[derive(Default)]
pub(super) struct DiskHasher(Sha256);

impl DiskHasher {
    pub(super) fn start_file(&mut self, length: u64) {
        self.0.update(length.to_le_bytes());
    }

    pub(super) fn update(&mut self, chunk: &[u8]) {
        self.0.update(chunk);
    }

    pub(super) fn finish(self) -> String {
        hex::encode(self.0.finalize())[..DISK_DIGEST_LEN].to_owned()
    }
}

pub(super) fn read_chunk(file: &File) -> io::Result<Option<Bytes>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    file.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
    Ok((!chunk.is_empty()).then(|| Bytes::from(chunk)))
}

/// Runs file I/O off the runtime's threads.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await?
}
