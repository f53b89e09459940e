//! The SQLite file with a gateway's request records and its copy of the cluster's usage.
//!
//! A commit outlasts the process. It is not synced, so a power loss may undo the latest ones, but
//! leaves the file consistent.

mod blocks;
mod usage;

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rusqlite::{Connection, ErrorCode};
use starling_platform::disk;
use thiserror::Error;

use crate::block::{DamagedBlock, SealedBlock};
use crate::usage::{MAX_USAGE_ROWS, UsageCounts, UsageKey};

pub(crate) const FILE_NAME: &str = "records.db";
/// Covers the schema, the terms of an index and the MessagePack of records.
const FORMAT_VERSION: u32 = 1;

/// Times are microseconds since the Unix epoch. `records` comes last in its row, so that a search of
/// the indexes does not read it.
const SCHEMA: &str = "
    CREATE TABLE blocks (
        key INTEGER PRIMARY KEY, written_at INTEGER NOT NULL,
        first_arrival INTEGER NOT NULL, last_arrival INTEGER NOT NULL,
        max_duration_ms REAL NOT NULL, max_ttft_ms REAL NOT NULL,
        terms BLOB NOT NULL, records BLOB NOT NULL
    );
    CREATE TABLE usage (
        day TEXT NOT NULL, tenant TEXT NOT NULL, key TEXT NOT NULL, model TEXT NOT NULL,
        source INTEGER NOT NULL, version INTEGER NOT NULL,
        requests INTEGER NOT NULL, failed INTEGER NOT NULL,
        prompt_tokens INTEGER NOT NULL, prompt_unknown INTEGER NOT NULL,
        cached_tokens INTEGER NOT NULL, cached_unknown INTEGER NOT NULL,
        output_tokens INTEGER NOT NULL, output_unknown INTEGER NOT NULL,
        PRIMARY KEY (day, tenant, key, model, source)
    ) WITHOUT ROWID;
    CREATE INDEX usage_by_version ON usage (source, version);
    CREATE TABLE sources (source INTEGER PRIMARY KEY, version INTEGER NOT NULL);
";

/// Why request records or usage cannot be written or read.
#[derive(Debug, Error)]
pub enum RecordsError {
    /// The file has a later format.
    #[error(
        "{FILE_NAME} has format {0} and was written by a newer Starling; upgrade this node, or restore a backup"
    )]
    Newer(u32),
    /// The database file is corrupt.
    #[error(
        "{FILE_NAME} is damaged ({0}); stop the node, and restore a backup or remove `records` from its data directory"
    )]
    Damaged(String),
    /// The operating system refused a read or a write.
    #[error("{0}; check the free space and the permissions of --data-dir")]
    Io(#[from] io::Error),
    /// The disk did not keep up with the requests.
    #[error("{0} request records were dropped; check the free space and the speed of --data-dir")]
    Dropped(u64),
    /// A report would have more than [`MAX_USAGE_ROWS`] rows.
    #[error("the report has more than {MAX_USAGE_ROWS} rows; select fewer days, or group by less")]
    TooManyRows,
}

impl From<rusqlite::Error> for RecordsError {
    fn from(error: rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            None | Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
                Self::Damaged(error.to_string())
            }
            Some(_) => Self::Io(io::Error::other(error)),
        }
    }
}

impl From<DamagedBlock> for RecordsError {
    fn from(_: DamagedBlock) -> Self {
        Self::Damaged("a block of records cannot be decoded".to_owned())
    }
}

/// One transaction's worth of ended requests.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) blocks: Vec<SealedBlock>,
    pub(crate) usage: Vec<(UsageKey, UsageCounts)>,
}

#[derive(Debug)]
pub(crate) struct Database {
    connection: Connection,
    file: PathBuf,
    /// The size of the stored blocks.
    block_bytes: u64,
}

impl Database {
    /// Opens or creates the file in `dir`, which becomes private to this user.
    pub(crate) fn open(dir: &Path) -> Result<Self, RecordsError> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o700))?;

        let file = dir.join(FILE_NAME);
        let connection = Connection::open(&file)?;
        let version = connection.pragma_query_value(None, "user_version", |row| row.get(0))?;
        if version > FORMAT_VERSION {
            return Err(RecordsError::Newer(version));
        }

        let synchronous = if disk::needs_fsync() { "NORMAL" } else { "OFF" };
        connection.pragma_update(None, "synchronous", synchronous)?;
        connection.execute_batch("PRAGMA journal_mode = WAL; PRAGMA temp_store = MEMORY;")?;
        if version == 0 {
            let create = format!("BEGIN; {SCHEMA} PRAGMA user_version = {FORMAT_VERSION}; COMMIT;");
            connection.execute_batch(&create)?;
        }

        Ok(Self {
            block_bytes: blocks::total_bytes(&connection)?,
            connection,
            file,
        })
    }

    /// Commits all of `batch` or nothing. Its usage is added to the rows of `source`.
    pub(crate) fn write(
        &mut self,
        batch: &Batch,
        source: i64,
        now: jiff::Timestamp,
    ) -> Result<(), RecordsError> {
        disk::check_write(&self.file)?;
        let transaction = self.connection.transaction()?;
        let mut added_bytes = 0;
        for block in &batch.blocks {
            added_bytes += blocks::insert(&transaction, block, now)?;
        }
        usage::add(&transaction, source, &batch.usage)?;
        transaction.commit()?;

        self.block_bytes += added_bytes;
        Ok(())
    }
}
