//! JSON files whose `version` field names their format. A file without that field has version 0.

use std::path::Path;
use std::{fs, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_platform::fs::write_atomic;

#[derive(Deserialize)]
struct Header {
    #[serde(default)]
    version: u32,
}

#[derive(Serialize)]
struct Versioned<'a, T> {
    version: u32,
    #[serde(flatten)]
    contents: &'a T,
}

/// Reads a file of at most `newest_version`, or returns `None` if it is missing. An error names the
/// file and the remedy.
pub(crate) fn read<T: DeserializeOwned>(path: &Path, newest_version: u32) -> io::Result<Option<T>> {
    let refusal = |reason: String| io::Error::other(format!("{}: {reason}", path.display()));
    let damaged = |error: serde_json::Error| {
        refusal(format!(
            "{error}; restore the file from a backup, or delete it to rely on what the other nodes know"
        ))
    };

    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| refusal(format!("{error}; check --data-dir")))?,
    };

    // The version is read by itself, because the rest of a newer file may not parse.
    let Header { version } = serde_json::from_slice(&bytes).map_err(damaged)?;
    if version > newest_version {
        return Err(refusal(format!(
            "version {version} was written by a newer Starling; upgrade this node, or restore a backup"
        )));
    }
    serde_json::from_slice(&bytes).map(Some).map_err(damaged)
}

/// Replaces the file, and returns once the new one is on disk.
pub(crate) fn write(path: &Path, version: u32, contents: &impl Serialize) -> io::Result<()> {
    write_atomic(path, serde_json::to_vec(&Versioned { version, contents })?)
}
