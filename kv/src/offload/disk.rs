//! File I/O for the disk tier.
//!
//! The directory contains `blocks` (fixed-size slots), `index` (an append-only log, compacted at
//! about twice its live size) and `lock`. A crash loses only the latest writes: a slot that
//! disagrees with its index record fails checksum verification. Blocks reveal their prompts, so
//! only the owner may access the directory and its files.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs, io};

use parking_lot::Mutex;
use starling_ids::BlockHash;
use thiserror::Error;

use super::aligned_buffer::{AlignedBuffer, DIRECT_IO_ALIGN};
use super::disk_format::{
    IndexRecord, RECORD_BYTES, index_header, parse_index, replay_records, slot_bytes,
};
use super::tier_slots::{SlotEntry, TierSlots};
use super::{DiskOptions, OffloadBlockSpec};

/// Records allowed beyond twice the live count before the index is compacted.
const COMPACTION_SLACK_RECORDS: usize = 4_096;

const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// Failure to open a disk tier.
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

/// The open files of one worker's disk tier.
#[derive(Debug)]
pub(super) struct DiskTier {
    pub(super) blocks: Arc<dyn BlockFile>,
    slot_bytes: u64,
    index: Mutex<IndexLog>,
    /// Exclusive lock on the directory.
    lock: File,
}

#[derive(Debug)]
struct IndexLog {
    dir: PathBuf,
    /// `None` after a failed append. Appends are then skipped until the next rewrite, because the
    /// log is missing records.
    file: Option<File>,
    records: usize,
}

/// Index contents recovered at startup.
#[derive(Debug, Default)]
struct RecoveredIndex {
    /// Oldest first.
    entries: Vec<(BlockHash, SlotEntry)>,
    corrupt_records: usize,
}

impl DiskTier {
    /// Opens or creates a tier. Also returns its slot table, with the recovered blocks.
    pub(super) fn open(
        options: &DiskOptions,
        spec: &OffloadBlockSpec,
    ) -> Result<(Self, TierSlots), DiskError> {
        let DiskOptions { dir, bytes, file } = options;
        let slot_size = slot_bytes(spec);
        let num_slots = u32::try_from(bytes / slot_size as u64).unwrap_or(u32::MAX);
        if num_slots == 0 {
            return Err(DiskError::TooSmall {
                bytes: *bytes,
                slot_bytes: slot_size,
            });
        }

        create_private_dir(dir).map_err(io_error(dir))?;
        let lock = lock_dir(dir)?;

        let path = dir.join("index");
        let recovered = recover_index(&path, spec, num_slots).map_err(io_error(&path))?;
        let blocks = match file {
            Some(file) => Arc::clone(file),
            None => open_blocks(&dir.join("blocks"), u64::from(num_slots) * slot_size as u64)?,
        };

        let mut index = IndexLog {
            dir: dir.to_owned(),
            file: None,
            records: 0,
        };
        index
            .rewrite(spec, &recovered.entries)
            .map_err(io_error(&path))?;

        tracing::info!(
            dir = %dir.display(),
            slots = num_slots,
            recovered_blocks = recovered.entries.len(),
            corrupt_records = recovered.corrupt_records,
            "disk tier opened"
        );

        let tier = Self {
            blocks,
            slot_bytes: slot_size as u64,
            index: Mutex::new(index),
            lock,
        };
        Ok((tier, TierSlots::from_entries(num_slots, &recovered.entries)))
    }

    pub(super) fn read(&self, slot: u32) -> io::Result<AlignedBuffer> {
        let mut buffer = AlignedBuffer::new(self.slot_bytes as usize);
        self.blocks
            .load_at(buffer.as_mut_slice(), u64::from(slot) * self.slot_bytes)?;
        Ok(buffer)
    }

    pub(super) fn write(&self, slot: u32, buffer: &AlignedBuffer) -> io::Result<()> {
        self.blocks
            .store_at(buffer, u64::from(slot) * self.slot_bytes)
    }

    pub(super) fn slot_bytes(&self) -> usize {
        self.slot_bytes as usize
    }

    /// Appends `records` to the index. If the log is due for compaction, rewrites it instead from
    /// `live`, which lists the `live_count` blocks currently stored.
    pub(super) fn append(
        &self,
        spec: &OffloadBlockSpec,
        records: &[IndexRecord],
        live: impl FnOnce() -> Vec<(BlockHash, SlotEntry)>,
        live_count: usize,
    ) -> io::Result<()> {
        let mut index = self.index.lock();
        if index.records + records.len() > 2 * live_count + COMPACTION_SLACK_RECORDS {
            // The live snapshot already reflects `records`.
            return index.rewrite(spec, &live());
        }
        index.append(records)
    }

    /// Unlocks the directory. All I/O threads must have finished.
    pub(super) fn unlock(&self) {
        if let Err(error) = self.lock.unlock() {
            tracing::debug!(%error, "failed to unlock disk tier directory; it stays locked until the lock file is closed");
        }
    }

    /// Flushes the index to stable storage.
    pub(super) fn sync(&self) -> io::Result<()> {
        let index = self.index.lock();
        index.file.as_ref().map_or(Ok(()), File::sync_data)
    }
}

impl IndexLog {
    fn append(&mut self, records: &[IndexRecord]) -> io::Result<()> {
        let Some(file) = &mut self.file else {
            return Ok(());
        };
        let bytes: Vec<u8> = records
            .iter()
            .flat_map(|record| record.to_bytes())
            .collect();
        if let Err(error) = file.write_all(&bytes) {
            self.file = None;
            return Err(error);
        }
        self.records += records.len();
        Ok(())
    }

    /// Atomically replaces the log with a snapshot of `entries`.
    fn rewrite(
        &mut self,
        spec: &OffloadBlockSpec,
        entries: &[(BlockHash, SlotEntry)],
    ) -> io::Result<()> {
        let temp_path = self.dir.join("index.new");
        let path = self.dir.join("index");
        let mut bytes = Vec::with_capacity((entries.len() + 1) * RECORD_BYTES);
        bytes.extend(index_header(spec));
        entries
            .iter()
            .for_each(|(hash, stored)| bytes.extend(IndexRecord::Put(*hash, *stored).to_bytes()));
        let mut file = open_private(OpenOptions::new().append(true), &temp_path)?;
        file.set_len(0)?;
        file.write_all(&bytes)?;
        file.sync_data()?;
        fs::rename(&temp_path, &path)?;
        self.file = Some(file);
        self.records = entries.len();
        Ok(())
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

fn recover_index(
    path: &Path,
    spec: &OffloadBlockSpec,
    num_slots: u32,
) -> io::Result<RecoveredIndex> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(RecoveredIndex::default());
        }
        Err(error) => return Err(error),
    };
    let Some(replay) = parse_index(&bytes, spec) else {
        tracing::warn!(path = %path.display(), "discarding disk tier blocks from a different model or KV layout");
        return Ok(RecoveredIndex::default());
    };
    let mut entries = replay_records(&replay.records);
    entries.retain(|(_, stored)| stored.slot < num_slots);
    Ok(RecoveredIndex {
        entries,
        corrupt_records: replay.corrupt_records,
    })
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
