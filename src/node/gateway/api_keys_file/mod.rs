//! The API keys of a gateway, read from their file.
//!
//! The file is read at start-up, when its content changes, and on SIGHUP. Any error stops the start.
//! On a reload, only the keys on valid lines stay in force, so that no mistake keeps a removed key
//! working. Keys never appear in logs or errors. The file is limited to 1 MiB.

mod syntax;

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use starling_actors::node_status::update_node_status;
use starling_cluster::mesh::Mesh;
use starling_gateway::{ApiKey, ApiKeys};
use starling_platform::fs::decode_text;
use starling_platform::thread::spawn_blocking;
use syntax::{KeysFile, LineProblem};
use thiserror::Error;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{sleep, timeout};

const MAX_FILE_BYTES: u64 = 1 << 20;

/// How often the file is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long new content must stay unchanged, so that a file caught in mid-write is not applied.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// The API keys file is unreadable or invalid.
#[derive(Debug, Error)]
#[error("api-keys-file {path}: {reason}")]
pub struct ApiKeysError {
    path: PathBuf,
    reason: KeysFileError,
}

/// Comparable, so that a reload reports each problem once.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
enum KeysFileError {
    #[error("cannot be read: {1}")]
    Unreadable(ErrorKind, String),
    #[error("is not a regular file")]
    NotAFile,
    #[error("every user can add keys to it; run `chmod o-w` on it")]
    WorldWritable,
    #[error("has {0} bytes, the limit is {MAX_FILE_BYTES}")]
    TooLarge(u64),
    #[error("holds no keys; expected one per line")]
    Empty,
    #[error("{0}")]
    Line(LineProblem),
}

impl From<std::io::Error> for KeysFileError {
    fn from(error: std::io::Error) -> Self {
        Self::Unreadable(error.kind(), error.to_string())
    }
}

/// The file as it was at one moment.
#[derive(derive_more::Debug, Clone, PartialEq, Eq)]
struct Contents {
    #[debug("{}", bytes.len())]
    bytes: Vec<u8>,
    is_world_writable: bool,
}

impl Contents {
    fn read(path: &Path) -> Result<Self, KeysFileError> {
        let file = std::fs::metadata(path)?;
        if file.len() > MAX_FILE_BYTES {
            return Err(KeysFileError::TooLarge(file.len()));
        }
        Ok(Self {
            bytes: std::fs::read(path)?,
            is_world_writable: file.is_file() && file.mode() & 0o002 != 0,
        })
    }

    /// Returns what the file holds, and everything that is wrong with it.
    fn parse(&self) -> (KeysFile, Vec<KeysFileError>) {
        let file = KeysFile::parse(&decode_text(&self.bytes));

        let mut errors = Vec::from_iter(
            self.is_world_writable
                .then_some(KeysFileError::WorldWritable),
        );
        errors.extend(file.errors.iter().cloned().map(KeysFileError::Line));
        if file.keys.is_empty() && errors.is_empty() {
            errors.push(KeysFileError::Empty);
        }
        (file, errors)
    }
}

/// Reads a file that must have keys and no errors.
pub(crate) fn read_checked(path: &Path) -> Result<KeysFile, ApiKeysError> {
    let checked = Contents::read(path).and_then(|contents| {
        let (file, errors) = contents.parse();
        errors.into_iter().next().map_or(Ok(file), Err)
    });
    checked.map_err(|reason| ApiKeysError {
        // Shows where a relative path was looked for.
        path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
        reason,
    })
}

/// Returns the keys with which a node starts, and logs the file's warnings.
pub(crate) fn read(path: &Path) -> Result<Vec<ApiKey>, ApiKeysError> {
    let file = read_checked(path)?;
    log_warnings(path, &file);
    Ok(file.keys)
}

fn log_warnings(path: &Path, file: &KeysFile) {
    for warning in &file.warnings {
        tracing::warn!("api-keys-file {}: {warning}", path.display());
    }
}

/// Returns a future that keeps `keys` in sync with the file, if there is one, and never completes.
pub(crate) fn watch(
    path: Option<PathBuf>,
    keys: ApiKeys,
    mesh: Mesh,
) -> std::io::Result<impl Future<Output = ()>> {
    let hangup = path
        .as_ref()
        .map(|_| signal(SignalKind::hangup()))
        .transpose()?;
    Ok(async move {
        match path.zip(hangup) {
            Some((path, hangup)) => reload_on_change(&path, &keys, &mesh, hangup).await,
            None => std::future::pending().await,
        }
    })
}

/// Reloads the keys when the file changes or on SIGHUP. Polling the content by path also catches
/// renames and the symlink swap of a Kubernetes volume. A problem is logged once per change or
/// SIGHUP, and stays in the node's status until it is corrected.
async fn reload_on_change(path: &Path, keys: &ApiKeys, mesh: &Mesh, mut hangup: Signal) {
    let mut previous = None;
    loop {
        let signalled = timeout(POLL_INTERVAL, hangup.recv()).await.is_ok();
        let current = reread(path).await;
        if previous.as_ref() == Some(&current) && !signalled {
            continue;
        }
        sleep(SETTLE_TIME).await;
        if reread(path).await != current {
            continue;
        }

        // The first reading normally repeats the one at start-up.
        let is_repeat = previous.is_none()
            && !signalled
            && current.as_ref().is_ok_and(|contents| {
                let (file, errors) = contents.parse();
                errors.is_empty() && file.keys == *keys.load()
            });
        let error = if is_repeat {
            None
        } else {
            apply(path, keys, &current)
        };
        update_node_status(mesh, |status| status.api_keys_error.clone_from(&error));
        previous = Some(current);
    }
}

/// Puts the valid keys of `reading` in force, and describes its first error.
fn apply(path: &Path, keys: &ApiKeys, reading: &Result<Contents, KeysFileError>) -> Option<String> {
    let file = path.display();
    let (mut parsed, errors) = match reading {
        Ok(contents) => contents.parse(),
        Err(
            reason @ (KeysFileError::TooLarge(_)
            | KeysFileError::Unreadable(
                ErrorKind::NotFound | ErrorKind::PermissionDenied,
                _,
            )),
        ) => (KeysFile::default(), vec![reason.clone()]),
        // Such as a lack of file descriptors, which a client could cause.
        Err(reason) => {
            tracing::error!(%file, %reason, "failed to reload API keys; keeping the previous keys");
            // A pipe is meant to be read once.
            return (*reason != KeysFileError::NotAFile).then(|| reason.to_string());
        }
    };

    if errors.contains(&KeysFileError::WorldWritable) {
        let trusted = keys.load();
        parsed.keys.retain(|key| trusted.contains(key));
    }
    log_warnings(path, &parsed);
    keys.replace(parsed.keys);

    for reason in &errors {
        tracing::error!(%file, %reason, "the API keys file is invalid; only its valid keys work");
    }
    tracing::info!(%file, keys = keys.load().len(), "reloaded API keys");
    errors.first().map(ToString::to_string)
}

async fn reread(path: &Path) -> Result<Contents, KeysFileError> {
    let path = path.to_owned();
    let reading = spawn_blocking(move || {
        // The path may be a pipe that was already consumed at startup. Opening it again could block
        // forever.
        if path.exists() && !path.is_file() {
            return Err(KeysFileError::NotAFile);
        }
        Contents::read(&path)
    });
    reading.await.map_err(std::io::Error::other)?
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn start_needs_a_file_with_keys_and_without_errors() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("keys");
        assert!(read(&file).is_err());

        for (text, cause) in [
            ("# none yet\n", "one per line"),
            ("secret-one\nshort", "line 2"),
        ] {
            std::fs::write(&file, text).unwrap();
            let error = read(&file).unwrap_err().to_string();
            assert!(
                error.contains("api-keys-file") && error.contains(cause),
                "{error}"
            );
        }
    }

    #[test]
    fn file_that_every_user_can_write_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "secret-one").unwrap();

        for (mode, problem) in [(0o664, None), (0o666, Some(KeysFileError::WorldWritable))] {
            std::fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
            assert_eq!(read(file.path()).err().map(|error| error.reason), problem);
        }
    }

    #[test]
    fn encoding_does_not_change_the_keys() {
        let text = "\u{feff}secret-one # José\r\n";
        let utf16 = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        let file = tempfile::NamedTempFile::new().unwrap();

        for bytes in [text.as_bytes(), &utf16, b"secret-one # Jos\xe9"] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(read(file.path()).unwrap(), ["secret-one".into()]);
        }
    }

    #[test]
    fn removed_key_is_revoked_whatever_else_the_file_holds() {
        let contents = |text: &str, is_world_writable| {
            Ok(Contents {
                bytes: text.into(),
                is_world_writable,
            })
        };
        let failure = |kind: ErrorKind| Err(std::io::Error::from(kind).into());
        let both = ["kept-key", "removed-key"].map(ApiKey::from);

        for (reading, num_kept) in [
            (contents("kept-key\nnew-secret teant=a", false), 1),
            (contents("short\nkept-key", false), 1),
            (contents("kept-key\nplanted-key", true), 1),
            (contents("# no keys", false), 0),
            (failure(ErrorKind::NotFound), 0),
            (failure(ErrorKind::PermissionDenied), 0),
            (Err(KeysFileError::TooLarge(u64::MAX)), 0),
            (failure(ErrorKind::OutOfMemory), 2),
            (Err(KeysFileError::NotAFile), 2),
        ] {
            let keys = ApiKeys::from(both.to_vec());
            let error = apply("keys".as_ref(), &keys, &reading);
            assert_eq!(error.is_none(), reading == Err(KeysFileError::NotAFile));
            assert_eq!(*keys.load(), both[..num_kept], "{reading:?}");
        }
    }
}
