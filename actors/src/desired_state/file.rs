//! The desired state as a JSON file.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use starling_protocol::desired_state::DesiredState;

pub(super) fn read(path: &Path) -> io::Result<DesiredState> {
    match fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(DesiredState::default()),
        Err(error) => Err(io::Error::other(format!("{}: {error}", path.display()))),
        state => state,
    }
}

/// Replaces the file, so that a crash leaves either the old or the new contents.
pub(super) fn write(path: &Path, state: &DesiredState) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary)?;
    file.write_all(&serde_json::to_vec(state)?)?;
    file.sync_all()?;

    fs::rename(temporary, path)?;
    File::open(path.with_file_name("."))?.sync_all()
}
