//! Durable file writes.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

/// Replaces a file that has one writer. A crash leaves either the old or the new contents.
pub fn write_atomic(path: &Path, contents: impl AsRef<[u8]>) -> io::Result<()> {
    let staged = path.with_extension("new");
    let mut file = File::create(&staged)?;
    file.write_all(contents.as_ref())?;
    file.sync_all()?;

    fs::rename(staged, path)?;
    File::open(path.with_file_name("."))?.sync_all()
}
