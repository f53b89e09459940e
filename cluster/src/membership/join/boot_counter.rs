//! Persistent counter of a node's process starts. Its value, the incarnation, lets peers
//! distinguish a restarted node from its previous process without relying on the wall clock.

use std::path::{Path, PathBuf};
use std::{fs, io};

use starling_ids::Incarnation;
use starling_platform::fs::write_atomic;
use thiserror::Error;

const FILE: &str = "incarnation";

/// Failure to increment the boot counter.
#[derive(Debug, Error)]
pub enum BootCounterError {
    /// The directory or the file in it cannot be read or written.
    #[error(
        "failed to access boot counter {path}: {source}; the data directory must exist and be writable"
    )]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// The file does not contain a valid number.
    #[error(
        "boot counter {path} contains invalid value {found:?}; write a number higher than any previous incarnation"
    )]
    Corrupt {
        /// Path of the counter file.
        path: PathBuf,
        /// First 40 characters of the file.
        found: String,
    },
}

/// Increments the counter in `data_dir`, creating both if needed. The first value is 1.
pub fn increment(data_dir: &Path) -> Result<Incarnation, BootCounterError> {
    raise_above(data_dir, Incarnation(0))
}

/// Returns the stored value, or 0 if there is none.
pub fn current(data_dir: &Path) -> Result<Incarnation, BootCounterError> {
    read(&data_dir.join(FILE))
}

/// Raises the counter above its stored value and above `floor`, for a node whose counter was lost.
pub fn raise_above(data_dir: &Path, floor: Incarnation) -> Result<Incarnation, BootCounterError> {
    let path = data_dir.join(FILE);
    fs::create_dir_all(data_dir).map_err(io_error(data_dir))?;
    let stored = read(&path)?;
    let raised = Incarnation(stored.0.max(floor.0) + 1);
    let text = format!("{raised}\n");
    match write_atomic(&path, &text) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull && stored.0 > 0 => {
            overwrite(&path, &text)
        }
        written => written,
    }
    .map_err(io_error(&path))?;
    Ok(raised)
}

/// A full disk has no block for a new file, but the old file has one. The text fits in a sector,
/// which a disk writes whole or not at all.
fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let mut file = fs::File::options().write(true).open(path)?;
    io::Write::write_all(&mut file, text.as_bytes())?;
    file.set_len(text.len() as u64)?;
    file.sync_all()
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> BootCounterError {
    let path = path.to_owned();
    |source| BootCounterError::Io { path, source }
}

fn read(path: &Path) -> Result<Incarnation, BootCounterError> {
    let text = match fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Incarnation(0)),
        Err(error) => return Err(io_error(path)(error)),
    };
    let text = String::from_utf8_lossy(&text);
    // Reject `u64::MAX` so that incrementing cannot overflow.
    match text.trim().parse::<u64>() {
        Ok(value) if value < u64::MAX => Ok(Incarnation(value)),
        _ => Err(BootCounterError::Corrupt {
            path: path.into(),
            found: text.chars().take(40).collect(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn increments_regardless_of_wall_clock() {
        let dir = tempfile::tempdir().expect("dir");
        let data = dir.path().join("deep/er");
        assert_eq!(
            increment(&data).expect("counter should increment"),
            Incarnation(1)
        );
        assert_eq!(
            increment(&data).expect("counter should increment"),
            Incarnation(2)
        );
        let ancient = std::time::SystemTime::UNIX_EPOCH;
        fs::File::open(data.join(FILE))
            .expect("file")
            .set_modified(ancient)
            .expect("failed to set modification time");
        assert_eq!(
            increment(&data).expect("counter should increment"),
            Incarnation(3)
        );
    }

    #[test]
    fn increments_on_a_full_disk() {
        let dir = tempfile::tempdir().expect("dir");
        raise_above(dir.path(), Incarnation(8)).expect("counter should be created");
        // Every write to this device fails with `ENOSPC`.
        let staged = dir.path().join(FILE).with_extension("new");
        std::os::unix::fs::symlink("/dev/full", staged).expect("symlink");

        for expected in [10, 11] {
            let raised = increment(dir.path()).expect("counter should increment");
            assert_eq!(raised, Incarnation(expected));
        }
    }

    #[test]
    fn raise_above_exceeds_floor_and_stored_value() {
        let dir = tempfile::tempdir().expect("dir");
        assert_eq!(
            raise_above(dir.path(), Incarnation(7)).expect("counter should be raised"),
            Incarnation(8)
        );
        assert_eq!(
            raise_above(dir.path(), Incarnation(3)).expect("counter should be raised"),
            Incarnation(9)
        );
    }

    #[test]
    fn corrupt_counter_error_names_the_file() {
        let dir = tempfile::tempdir().expect("dir");
        for bad in ["", "x", "-1", "18446744073709551615"] {
            fs::write(dir.path().join(FILE), bad).expect("writes");
            let error = increment(dir.path()).expect_err("corrupt counter should be rejected");
            assert!(error.to_string().contains("incarnation"), "{error}");
        }
    }

    #[test]
    fn ignores_partially_written_counter() {
        let dir = tempfile::tempdir().expect("dir");
        assert_eq!(
            increment(dir.path()).expect("counter should increment"),
            Incarnation(1)
        );
        fs::write(dir.path().join("incarnation.new"), "99").expect("writes");
        assert_eq!(
            increment(dir.path()).expect("counter should increment"),
            Incarnation(2)
        );
    }
}
