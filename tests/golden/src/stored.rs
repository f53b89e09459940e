//! Frozen samples of stored formats. Nothing writes to `stored/`, whose README describes them.

use std::path::Path;
use std::{fs, io};

use tempfile::TempDir;

const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/stored");

/// Returns a copy of the sample of `format` at `version`, because opening a store may change it.
///
/// # Panics
/// Panics if there is no such sample.
pub fn stored_sample(format: &str, version: u32) -> TempDir {
    let sample = Path::new(SAMPLES).join(format).join(version.to_string());
    let copy = tempfile::tempdir().expect("failed to create a temporary directory");
    copy_tree(&sample, copy.path())
        .unwrap_or_else(|error| panic!("failed to copy {}: {error}", sample.display()));
    copy
}

fn copy_tree(source: &Path, target: &Path) -> io::Result<()> {
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        let copy = target.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            fs::create_dir(&copy)?;
            copy_tree(&entry.path(), &copy)?;
        } else {
            fs::copy(entry.path(), copy)?;
        }
    }
    Ok(())
}
