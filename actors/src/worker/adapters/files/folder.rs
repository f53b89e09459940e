//! Blocking operations on the directory of one adapter.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use sha2::{Digest, Sha256};
use starling_protocol::adapters::DIGEST_LEN;
use tempfile::TempDir;

const CONFIG_FILE: &str = "adapter_config.json";
/// No other file reaches an engine, because loading a pickle runs code.
pub(super) const FILES: [&str; 2] = [CONFIG_FILE, "adapter_model.safetensors"];
const CHUNK_BYTES: usize = 256 << 10;

pub(super) fn copy(from: &Path, to: TempDir) -> io::Result<TempDir> {
    for name in FILES {
        if !from.join(name).is_file() {
            return Err(io::Error::other(format!(
                "found no {name}; save the adapter with PEFT's save_pretrained(safe_serialization=True)"
            )));
        }
        fs::copy(from.join(name), to.path().join(name))?;
    }

    let config = io::BufReader::new(File::open(to.path().join(CONFIG_FILE))?);
    serde_json::from_reader::<_, serde_json::Map<String, serde_json::Value>>(config)
        .map(|_| to)
        .map_err(|_| io::Error::other(format!("{CONFIG_FILE} must hold a JSON object")))
}

/// Returns a prefix of the SHA-256 of the length-prefixed files.
pub(super) fn digest(dir: &Path) -> io::Result<String> {
    let mut hasher = Sha256::new();
    for name in FILES {
        let file = File::open(dir.join(name))?;
        hasher.update(file.metadata()?.len().to_le_bytes());
        while let Some(chunk) = read_chunk(&file)? {
            hasher.update(chunk);
        }
    }
    Ok(hex::encode(hasher.finalize())[..DIGEST_LEN].to_owned())
}

/// Moves the files durably. An engine that is reading an earlier copy is not disturbed.
pub(super) fn publish(staged: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir_all(target)?;
    for name in FILES {
        File::open(staged.join(name))?.sync_all()?;
        fs::rename(staged.join(name), target.join(name))?;
    }

    // A directory's name is in its parent, and both the target and the root above it may be new.
    let mut dirs = target.ancestors().take(3);
    dirs.try_for_each(|dir| File::open(dir)?.sync_all())
}

pub(super) fn read_chunk(file: &File) -> io::Result<Option<Vec<u8>>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    file.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
    Ok((!chunk.is_empty()).then_some(chunk))
}
