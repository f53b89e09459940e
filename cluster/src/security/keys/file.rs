//! Loads and stores key files, which hold one cluster key or a key ring (a versioned set of keys).
//!
//! Key files must be private to their owner, except that a group may read a file that root owns.
//! Writes are atomic and are skipped if the file already contains a newer ring.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::{fs, io};

use starling_platform::fs::decode_text;
use thiserror::Error;

use super::cluster_key::{SecretText, zeroize};
use super::ring::ParseKeyRingError;
use crate::security::{ClusterKey, KeyRing};

const MAX_FILE_BYTES: u64 = 16 << 10;

/// Failure to load or store a key file.
#[derive(Debug, Error)]
pub enum KeyFileError {
    /// The file could not be read or written.
    #[error("key file {path}: {source}")]
    Io {
        /// Path of the key file.
        path: PathBuf,
        /// Underlying error.
        source: io::Error,
    },
    /// The file is accessible to other users.
    #[error(
        "key file {path} is accessible to other users (mode {mode:03o}); run `chmod 600 {path}`, or mount a Kubernetes Secret with defaultMode 0440 and an fsGroup"
    )]
    InsecurePermissions {
        /// Path of the key file.
        path: PathBuf,
        /// Unix permission bits.
        mode: u32,
    },
    /// The file cannot be replaced, as with a Kubernetes Secret or a systemd credential.
    #[error(
        "key file {path} is read-only; put the new key in the Secret or credential that provides it before you remove the old key"
    )]
    ReadOnly {
        /// Path of the key file.
        path: PathBuf,
    },
    /// The file contains neither a key nor a ring.
    #[error("key file {path} is {reason}")]
    Malformed {
        /// Path of the key file.
        path: PathBuf,
        /// The parse error.
        reason: ParseKeyRingError,
    },
}

impl ClusterKey {
    /// Writes the key to a new file that only its owner can read. An existing file is never
    /// overwritten.
    pub fn store(&self, path: &Path) -> Result<(), KeyFileError> {
        let io_error = io_error(path);
        let temp = temp_path(path);
        let written = write_private(&temp, &KeyRing::from(self).to_secret_text())
            .and_then(|()| fs::hard_link(&temp, path));
        // On success the hard link keeps the contents, so the temporary name can always be removed.
        let removed = fs::remove_file(&temp);
        written.and(removed).map_err(io_error)
    }
}

impl KeyRing {
    /// Loads a key or ring, rejecting files accessible to other users. Later updates are
    /// persisted to the same file.
    pub fn load(path: &Path) -> Result<Self, KeyFileError> {
        let absolute = std::path::absolute(path).map_err(io_error(path))?;
        Ok(Self::read(path)?.with_file(Some(absolute.into())))
    }

    /// Loads a key file, creating it with a new key if missing. Safe to call from several processes
    /// concurrently.
    pub fn load_or_create(path: &Path) -> Result<Self, KeyFileError> {
        if !path.exists() {
            match ClusterKey::generate().store(path) {
                Ok(()) => {}
                Err(_) if path.exists() => tracing::debug!("another process created the key file"),
                Err(error) => return Err(error),
            }
        }
        Self::load(path)
    }

    /// Writes the ring unless the file is at least as new, since nodes on one host may share the
    /// file.
    pub(super) fn persist(&self) -> Result<(), KeyFileError> {
        let Some(path) = self.file.as_deref() else {
            return Ok(());
        };
        if Self::read(path).is_ok_and(|stored| !self.supersedes(&stored)) {
            return Ok(());
        }

        // Resolve symbolic links on every write, because Kubernetes retargets them when it updates
        // a Secret.
        let target = fs::canonicalize(path);
        let path = target.as_deref().unwrap_or(path);

        let temp = temp_path(path);
        let written = write_private(&temp, &self.to_secret_text());
        if let Err(error) = &written
            && error.kind() == io::ErrorKind::ReadOnlyFilesystem
        {
            return Err(KeyFileError::ReadOnly {
                path: path.to_path_buf(),
            });
        }

        let replaced = written.and_then(|()| fs::rename(&temp, path));
        if replaced.is_err()
            && let Err(error) = fs::remove_file(&temp)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %temp.display(), %error, "failed to remove temporary key file; delete it manually");
        }
        replaced
            .and_then(|()| sync_parent_dir(path))
            .map_err(io_error(path))
    }

    fn read(path: &Path) -> Result<Self, KeyFileError> {
        let file = File::open(path).map_err(io_error(path))?;
        check_permissions(path, &file.metadata().map_err(io_error(path))?)?;

        let mut bytes = Vec::with_capacity(4096);
        let read = file.take(MAX_FILE_BYTES).read_to_end(&mut bytes);
        let text = SecretText(decode_text(&bytes).into_owned());
        zeroize(&mut bytes);
        read.map_err(io_error(path))?;

        Self::parse(text.as_str()).map_err(|reason| KeyFileError::Malformed {
            path: path.to_owned(),
            reason,
        })
    }
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> KeyFileError + '_ {
    |source| KeyFileError::Io {
        path: path.to_owned(),
        source,
    }
}

/// Returns a unique path in the same directory.
fn temp_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(
        ".{}-{:08x}.partial",
        std::process::id(),
        rand::random::<u32>()
    ));
    name.into()
}

fn write_private(path: &Path, text: &SecretText) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.open(path)?;
    file.write_all(text.as_str().as_bytes())?;
    file.sync_all()
}

/// Makes a rename durable across power failures.
#[cfg(unix)]
fn sync_parent_dir(path: &Path) -> io::Result<()> {
    path.parent()
        .map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}

#[cfg(not(unix))]
fn sync_parent_dir(_path: &Path) -> io::Result<()> {
    Ok(())
}

#[cfg(unix)]
fn check_permissions(path: &Path, metadata: &fs::Metadata) -> Result<(), KeyFileError> {
    use std::os::unix::fs::MetadataExt;
    let mode = metadata.mode() & 0o777;
    if is_private(mode, metadata.uid()) {
        Ok(())
    } else {
        Err(KeyFileError::InsecurePermissions {
            path: path.to_owned(),
            mode,
        })
    }
}

/// Root may let a group read the file, because that is how a Kubernetes `fsGroup` and the ACL of a
/// systemd credential grant access to an unprivileged process.
#[cfg(unix)]
fn is_private(mode: u32, owner: u32) -> bool {
    let forbidden = if owner == 0 { 0o037 } else { 0o077 };
    mode & forbidden == 0
}

#[cfg(not(unix))]
fn check_permissions(_path: &Path, _metadata: &fs::Metadata) -> Result<(), KeyFileError> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_round_trips_and_never_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.key");
        let key = ClusterKey::generate();
        key.store(&path).unwrap();
        assert_eq!(KeyRing::load(&path).unwrap().ids(), [key.id()]);
        assert!(
            ClusterKey::generate().store(&path).is_err(),
            "a key file is never overwritten"
        );
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            1,
            "temporary file leaked"
        );
    }

    #[test]
    fn persist_replaces_only_older_ring() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.key");
        let first = KeyRing::load_or_create(&path).unwrap();
        let second = first.add(ClusterKey::generate()).unwrap();
        second.persist().unwrap();
        let stored = KeyRing::load(&path).unwrap();
        assert_eq!((stored.version(), stored.ids()), (1, second.ids()));
        // Simulate a node with a stale ring that shares the file.
        first.persist().unwrap();
        assert_eq!(KeyRing::load(&path).unwrap().version(), 1);
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            1,
            "temporary file leaked"
        );
        assert!(
            KeyRing::from(ClusterKey::generate()).persist().is_ok(),
            "persisting without a file is a no-op"
        );
    }

    #[cfg(unix)]
    #[test]
    fn insecure_permissions_are_rejected_with_hint() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.key");
        let ring = KeyRing::load_or_create(&path).unwrap();
        ring.add(ClusterKey::generate()).unwrap().persist().unwrap();
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let error = KeyRing::load(&path).unwrap_err().to_string();
        assert!(
            error.contains("chmod 600") && error.contains("644"),
            "{error}"
        );
    }

    #[cfg(unix)]
    #[test]
    fn group_may_read_only_a_file_that_root_owns() {
        assert!(is_private(0o440, 0) && is_private(0o640, 0) && is_private(0o400, 1000));
        assert!(!is_private(0o440, 1000));
        assert!(!is_private(0o660, 0) && !is_private(0o444, 0));
    }

    #[cfg(unix)]
    #[test]
    fn persist_preserves_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let real_path = dir.path().join("real.key");
        let link = dir.path().join("cluster.key");
        ClusterKey::generate().store(&real_path).unwrap();
        std::os::unix::fs::symlink(&real_path, &link).unwrap();
        let ring = KeyRing::load(&link)
            .unwrap()
            .add(ClusterKey::generate())
            .unwrap();
        ring.persist().unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(KeyRing::load(&real_path).unwrap().version(), 1);
    }

    #[test]
    fn malformed_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.key");
        write_private(&path, &SecretText("hello".into())).unwrap();
        let error = KeyRing::load(&path).unwrap_err().to_string();
        assert!(
            error.contains("not a cluster key") && error.contains("cluster.key"),
            "{error}"
        );
    }
}
