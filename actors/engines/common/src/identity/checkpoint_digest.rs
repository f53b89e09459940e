//! Content digest of a checkpoint: its weight files and model configuration.
//!
//! Files are hashed with XXH3-128. Digests are cached by path, inode, size, mtime and ctime, as in
//! Git's index. The ctime catches tools that preserve the mtime, such as `cp -p` and `rsync -t`.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, io};

use starling_protocol::model::hash_fields;
use twox_hash::XxHash3_128;

use crate::error::LoadError;

const WEIGHT_EXTENSIONS: [&str; 5] = ["safetensors", "gguf", "bin", "pt", "pth"];
/// Files that determine how the weights are interpreted.
const CONFIG_FILES: [&str; 7] = [
    "adapter_config.json",
    "config.json",
    "params.json",
    "hf_quant_config.json",
    "quant_config.json",
    "quantize_config.json",
    "model.safetensors.index.json",
];
/// Name prefixes of the trainer state that `transformers` saves next to the weights.
const TRAINER_STATE: [&str; 4] = ["optimizer", "scheduler", "rng_state", "training_args"];
/// A file modified this recently could change again without a new timestamp, so its digest is not
/// cached.
const TIMESTAMP_GRANULARITY: Duration = Duration::from_secs(2);
const READ_BUFFER_BYTES: usize = 1 << 20;

/// A listing of a checkpoint's files. Two listings are equal if no file was modified between them.
#[derive(Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// Sorted by path.
    files: Vec<CheckpointFile>,
    listed_path: PathBuf,
}

#[derive(Debug, PartialEq, Eq)]
struct CheckpointFile {
    path: PathBuf,
    len: u64,
    ctime: SystemTime,
    /// Hash of the path and metadata.
    cache_key: u128,
}

impl Checkpoint {
    /// Lists a Hugging Face model directory or a GGUF file with its shards.
    pub fn list(path: &Path) -> Result<Self, LoadError> {
        let paths = if path.is_dir() {
            list_directory(path)
        } else {
            list_shards(path)
        };
        let mut paths = paths.map_err(LoadError::io(path))?;
        paths.sort();
        let files = paths
            .iter()
            .map(|path| CheckpointFile::stat(path).map_err(LoadError::io(path)));
        Ok(Self {
            files: files.collect::<Result<_, _>>()?,
            listed_path: path.to_owned(),
        })
    }

    /// Returns false for a directory that holds only a tokenizer and configuration.
    pub fn has_weights(&self) -> bool {
        self.files.iter().any(|file| !is_config(&file.path))
    }

    /// Fails if any file was added, removed or modified since the listing.
    pub fn ensure_unchanged(&self) -> Result<(), LoadError> {
        if Self::list(&self.listed_path)? == *self {
            return Ok(());
        }
        let reason =
            "model files changed while being read; wait for the copy to finish, then restart";
        Err(LoadError::malformed(&self.listed_path, reason))
    }

    /// Returns the digest in hex, which does not depend on where the files are. `progress` receives
    /// the fraction of bytes done, and is not called for cached files.
    pub fn digest(
        &self,
        cache: Option<&Path>,
        now: SystemTime,
        progress: &mut dyn FnMut(f32),
    ) -> Result<String, LoadError> {
        let total_bytes = self.files.iter().map(|file| file.len).sum::<u64>().max(1);
        let mut done_bytes = 0;
        let mut digests = Vec::new();
        for file in &self.files {
            let cache = cache.filter(|_| file.ctime + TIMESTAMP_GRANULARITY < now);
            let mut on_read = |bytes| progress((done_bytes + bytes) as f32 / total_bytes as f32);
            let digest = file.digest(cache, &mut on_read);
            digests.push(digest.map_err(LoadError::io(&file.path))?);
            done_bytes += file.len;
        }
        self.ensure_unchanged()?;
        Ok(format!("{:032x}", hash_fields(digests)))
    }
}

impl CheckpointFile {
    fn stat(path: &Path) -> io::Result<Self> {
        let meta = fs::metadata(path)?;
        let times = [
            meta.mtime(),
            meta.mtime_nsec(),
            meta.ctime(),
            meta.ctime_nsec(),
        ];
        let key = format!(
            "{} {} {} {times:?}",
            path.canonicalize()?.display(),
            meta.ino(),
            meta.len()
        );
        Ok(Self {
            path: path.to_owned(),
            len: meta.len(),
            ctime: UNIX_EPOCH + Duration::from_secs(meta.ctime().try_into().unwrap_or(0)),
            cache_key: hash_fields([key]),
        })
    }

    fn digest(&self, cache: Option<&Path>, on_read: &mut dyn FnMut(u64)) -> io::Result<String> {
        let Some(cache) = cache else {
            return self.hash_contents(on_read);
        };
        let entry = cache.join(format!("{:032x}", self.cache_key));
        let is_complete =
            |text: &String| text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if let Some(digest) = fs::read_to_string(&entry).ok().filter(is_complete) {
            return Ok(digest);
        }
        let digest = self.hash_contents(on_read)?;
        if let Err(error) = fs::create_dir_all(cache).and_then(|()| fs::write(&entry, &digest)) {
            tracing::warn!(path = %entry.display(), %error, "failed to cache weight digest");
        }
        Ok(digest)
    }

    fn hash_contents(&self, on_read: &mut dyn FnMut(u64)) -> io::Result<String> {
        let mut file = File::open(&self.path)?;
        let mut hasher = XxHash3_128::new();
        let mut buffer = Vec::with_capacity(READ_BUFFER_BYTES);
        let mut offset = 0;
        let chunk_bytes = READ_BUFFER_BYTES as u64;
        while file.by_ref().take(chunk_bytes).read_to_end(&mut buffer)? > 0 {
            hasher.write(&buffer);
            offset += buffer.len() as u64;
            on_read(offset);
            buffer.clear();
        }
        Ok(format!("{:032x}", hasher.finish_128()))
    }
}

fn list_directory(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if (is_config(&path) || is_weights(&path)) && path.is_file() {
            paths.push(path);
        }
    }
    Ok(paths)
}

/// Expands llama.cpp's `NAME-00001-of-NNNNN.gguf` to all shards of the model.
fn list_shards(file: &Path) -> io::Result<Vec<PathBuf>> {
    let name = |path: &Path| path.file_name().unwrap_or_default().display().to_string();
    let first = name(file);
    let Some((prefix, suffix)) = first.rsplit_once("-00001-of-") else {
        return Ok(vec![file.to_owned()]);
    };
    let mut shards = list_directory(&file.with_file_name("."))?;
    shards.retain(|path| {
        let shard = name(path);
        shard.len() == first.len() && shard.starts_with(prefix) && shard.ends_with(suffix)
    });
    Ok(shards)
}

fn is_config(path: &Path) -> bool {
    CONFIG_FILES.iter().any(|name| path.ends_with(name))
}

fn is_weights(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let extension = path.extension().unwrap_or_default();
    WEIGHT_EXTENSIONS.iter().any(|known| extension == *known)
        && !TRAINER_STATE.iter().any(|prefix| name.starts_with(prefix))
}
