//! File I/O for the disk tier.
//!
//! The directory contains `blocks` (fixed-size slots), `index` (a log of the writes, compacted at
//! about twice its live size) and `lock`. A crash loses only the latest writes: a slot that
//! disagrees with its index record fails checksum verification. Blocks reveal their prompts, so
//! only the owner may access the directory and its files.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs, io};

use starling_ids::BlockHash;
use thiserror::Error;

use super::aligned_buffer::{AlignedBuffer, DIRECT_IO_ALIGN};
use super::disk_format::{ParsedIndex, encode_record, index_header, parse_index, slot_bytes};
use super::tier_slots::{SlotEntry, TierSlots};
use super::{DiskOptions, OffloadBlockSpec};

/// Records allowed beyond twice the live count before the index is compacted.
const COMPACTION_SLACK_RECORDS: usize = 4_096;

const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// Failure to open a disk tier, or to write to it.
#[derive(Debug, Error)]
pub enum DiskError {
    /// A file system operation failed.
    #[error("{path}: {source}")]
    Io {
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another worker has locked the directory.
    #[error("{0} is in use by another worker")]
    InUse(PathBuf),
    /// The capacity is smaller than one slot.
    #[error("disk tier capacity of {bytes} bytes is less than one block ({slot_bytes} bytes)")]
    TooSmall {
        /// Configured capacity.
        bytes: u64,
        /// Size of one slot.
        slot_bytes: usize,
    },
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> DiskError {
    move |source| DiskError::Io {
        path: path.to_owned(),
        source,
    }
}

/// Backing storage for blocks. Addresses, lengths and offsets are multiples of [`DIRECT_IO_ALIGN`].
pub trait BlockFile: Send + Sync + fmt::Debug {
    /// Fills `buffer` from `offset`, failing on a short read.
    fn load_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`.
    fn store_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

impl BlockFile for File {
    fn load_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }

    fn store_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }
}

/// The block file of one worker's disk tier.
#[derive(Debug)]
pub(super) struct DiskTier {
    path: PathBuf,
    blocks: Arc<dyn BlockFile>,
    slot_bytes: u64,
    /// Exclusive lock on the directory.
    lock: File,
}

/// The index file, which belongs to the thread that writes blocks.
#[derive(Debug)]
pub(super) struct IndexLog {
    dir: PathBuf,
    spec: OffloadBlockSpec,
    /// `None` after a failed append. The log must then be rewritten, because it may end with a torn
    /// record.
    file: Option<File>,
    records: usize,
}

impl DiskTier {
    /// Opens or creates a tier. Also returns its index, and its slot table with the recovered blocks.
    pub(super) fn open(
        options: &DiskOptions,
        spec: &OffloadBlockSpec,
    ) -> Result<(Self, IndexLog, TierSlots), DiskError> {
        let DiskOptions { dir, file, .. } = options;
        let slot_size = slot_bytes(spec);
        let num_slots = count_slots(options, spec)?;

        create_private_dir(dir).map_err(io_error(dir))?;
        let lock = lock_dir(dir)?;

        let path = dir.join("index");
        let recovered = read_index(&path, spec).map_err(io_error(&path))?;
        let slots = TierSlots::new(num_slots, &recovered.records);
        let blocks = match file {
            Some(file) => Arc::clone(file),
            None => open_blocks(&dir.join("blocks"), u64::from(num_slots) * slot_size as u64)?,
        };

        let mut index = IndexLog {
            dir: dir.to_owned(),
            spec: *spec,
            file: None,
            records: 0,
        };
        index
            .rewrite(&Vec::from_iter(slots.iter()))
            .map_err(io_error(&path))?;

        tracing::info!(
            dir = %dir.display(),
            slots = num_slots,
            recovered_blocks = slots.len(),
            corrupt_records = recovered.corrupt_records,
            "disk tier opened"
        );

        let tier = Self {
            path: dir.join("blocks"),
            blocks,
            slot_bytes: slot_size as u64,
            lock,
        };
        Ok((tier, index, slots))
    }

    pub(super) fn read(&self, slot: u32) -> io::Result<AlignedBuffer> {
        let mut buffer = AlignedBuffer::new(self.slot_bytes as usize);
        self.blocks
            .load_at(buffer.as_mut_slice(), u64::from(slot) * self.slot_bytes)?;
        Ok(buffer)
    }

    pub(super) fn write(&self, slot: u32, buffer: &AlignedBuffer) -> Result<(), DiskError> {
        self.blocks
            .store_at(buffer, u64::from(slot) * self.slot_bytes)
            .map_err(io_error(&self.path))
    }

    /// Unlocks the directory. All I/O threads must have finished.
    pub(super) fn unlock(&self) {
        if let Err(error) = self.lock.unlock() {
            tracing::debug!(%error, "failed to unlock disk tier directory; it stays locked until the lock file is closed");
        }
    }
}

impl IndexLog {
    /// Returns whether to rewrite the log of a tier that stores `num_blocks`.
    pub(super) fn needs_rewrite(&self, num_blocks: usize) -> bool {
        self.file.is_none() || self.records >= 2 * num_blocks + COMPACTION_SLACK_RECORDS
    }

    /// Logs a write, which also supersedes the block that had the slot before.
    pub(super) fn append(&mut self, hash: BlockHash, entry: SlotEntry) -> io::Result<()> {
        self.records += 1;
        if let Some(mut file) = self.file.take() {
            file.write_all(&encode_record(hash, entry))?;
            self.file = Some(file);
        }
        Ok(())
    }

    /// Atomically replaces the log with a snapshot of `entries`.
    pub(super) fn rewrite(&mut self, entries: &[(BlockHash, SlotEntry)]) -> io::Result<()> {
        // Also after a failure, which would otherwise repeat with every write.
        self.records = entries.len();

        let mut bytes = index_header(&self.spec).to_vec();
        for (hash, entry) in entries {
            bytes.extend(encode_record(*hash, *entry));
        }

        let temp_path = self.dir.join("index.new");
        let mut file = open_private(OpenOptions::new().append(true), &temp_path)?;
        file.set_len(0)?;
        file.write_all(&bytes)?;
        file.sync_data()?;
        fs::rename(&temp_path, self.dir.join("index"))?;

        self.file = Some(file);
        Ok(())
    }

    pub(super) fn describe(&self, error: io::Error) -> DiskError {
        io_error(&self.dir.join("index"))(error)
    }

    /// Makes the appended records durable. Losing them costs only cache misses.
    pub(super) fn sync(&self) {
        if let Some(Err(error)) = self.file.as_ref().map(File::sync_data) {
            tracing::debug!(%error, "failed to sync disk tier index");
        }
    }
}

pub(super) fn count_slots(
    options: &DiskOptions,
    spec: &OffloadBlockSpec,
) -> Result<u32, DiskError> {
    let bytes = options.bytes;
    let slot_bytes = slot_bytes(spec);
    match u32::try_from(bytes / slot_bytes as u64).unwrap_or(u32::MAX) {
        0 => Err(DiskError::TooSmall { bytes, slot_bytes }),
        num_slots => Ok(num_slots),
    }
}

/// Creates `dir` and its missing parents with mode 0700. Also restricts an existing `dir`.
pub fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(DIR_MODE)
        .create(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(DIR_MODE))
}

/// Opens or creates a file with mode 0600. Also restricts an existing file.
fn open_private(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let file = options.create(true).mode(FILE_MODE).open(path)?;
    file.set_permissions(Permissions::from_mode(FILE_MODE))?;
    Ok(file)
}

fn lock_dir(dir: &Path) -> Result<File, DiskError> {
    let path = dir.join("lock");
    let file = open_private(OpenOptions::new().write(true), &path).map_err(io_error(&path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => Err(DiskError::InUse(dir.to_owned())),
        Err(fs::TryLockError::Error(source)) => Err(DiskError::Io { path, source }),
    }
}

fn read_index(path: &Path, spec: &OffloadBlockSpec) -> io::Result<ParsedIndex> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(ParsedIndex::default()),
        read => read?,
    };

    Ok(parse_index(&bytes, spec).unwrap_or_else(|| {
        tracing::warn!(path = %path.display(), "discarding disk tier blocks from a different model or KV layout");
        ParsedIndex::default()
    }))
}

/// Opens the block file, with direct I/O if supported, and truncates it to `max_bytes`.
fn open_blocks(path: &Path, max_bytes: u64) -> Result<Arc<dyn BlockFile>, DiskError> {
    let io_error = &io_error(path);
    let buffered =
        open_private(OpenOptions::new().read(true).write(true), path).map_err(io_error)?;
    if buffered.metadata().map_err(io_error)?.len() > max_bytes {
        buffered.set_len(max_bytes).map_err(io_error)?;
    }
    match open_direct(path) {
        Ok(file) => Ok(Arc::new(file)),
        Err(error) => {
            tracing::info!(path = %path.display(), %error, "direct I/O is unavailable; falling back to buffered I/O");
            Ok(Arc::new(buffered))
        }
    }
}

/// Opens the file with `O_DIRECT` and verifies support with a test read.
fn open_direct(path: &Path) -> io::Result<File> {
    let flag = i32::try_from(rustix::fs::OFlags::DIRECT.bits()).unwrap_or(0);
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(flag)
        .open(path)?;
    let mut page = AlignedBuffer::new(DIRECT_IO_ALIGN);
    // A zero-length read from an empty file counts as success.
    file.read_at(page.as_mut_slice(), 0)?;
    Ok(file)
}
