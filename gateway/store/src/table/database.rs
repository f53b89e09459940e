//! The SQLite file that mirrors a gateway's table of responses.
//!
//! A commit to the write-ahead log outlasts the process, and with `fsync` the machine. SQLite zeroes
//! what it deletes, but older pages stay in that log until a checkpoint truncates it.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, Row, params};
use serde::de::DeserializeOwned;
use starling_platform::disk;
use thiserror::Error;

use crate::consensus::Acceptor;
use crate::id::ResponseId;
use crate::log::shared_items::{Key, Part, StoredEntry};

pub(crate) const FILE_NAME: &str = "responses.db";
/// Covers the schema and the MessagePack in its blobs.
const FORMAT_VERSION: u32 = 1;
/// A longer write-ahead log is worth a checkpoint even if nothing is to be erased.
const MAX_WAL_BYTES: u64 = 4 << 20;

/// Keys only grow, so that an insertion touches the last page of each tree.
const SCHEMA: &str = "
    CREATE TABLE state (boot_id TEXT, settled_below INTEGER NOT NULL, num_syncs INTEGER NOT NULL);
    INSERT INTO state VALUES (NULL, 0, 0);
    CREATE TABLE responses (
        key INTEGER PRIMARY KEY, id BLOB NOT NULL, tenant TEXT NOT NULL,
        expires_at_ms INTEGER NOT NULL, acceptor BLOB NOT NULL, input INTEGER
    );
    CREATE TABLE segments (key INTEGER PRIMARY KEY, response INTEGER NOT NULL, entries BLOB NOT NULL);
    CREATE INDEX segments_by_response ON segments (response);
    CREATE TABLE parts (key INTEGER PRIMARY KEY, part BLOB NOT NULL);
";

/// Why the file of stored responses cannot be used.
#[derive(Debug, Error)]
pub enum DatabaseError {
    /// The file has a later format.
    #[error(
        "the file has format {0} and was written by a newer Starling; upgrade this node, or restore a backup"
    )]
    Newer(u32),
    /// The file does not hold what was written.
    #[error(
        "the file is damaged ({0}); restore a backup, or remove the directory to start without this gateway's copies"
    )]
    Damaged(String),
    /// The operating system refused a read or a write.
    #[error("{0}; check the free space and the permissions of --data-dir")]
    Io(#[from] io::Error),
}

impl From<rusqlite::Error> for DatabaseError {
    fn from(error: rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            None | Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
                Self::Damaged(error.to_string())
            }
            Some(_) => Self::Io(io::Error::other(error)),
        }
    }
}

/// How far a write goes before it counts as done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Durability {
    /// Outlasts the process.
    #[default]
    Written,
    /// Outlasts a power loss.
    Synced,
    /// Like `Synced`, and deleted content is gone from the file and its write-ahead log.
    Erased,
}

/// A response as the file holds it.
pub(crate) struct ResponseRow {
    pub(crate) key: u64,
    pub(crate) id: ResponseId,
    pub(crate) tenant: String,
    /// Since the Unix epoch.
    pub(crate) expires_at: Duration,
    pub(crate) acceptor: Option<Box<Acceptor>>,
    pub(crate) input: Option<Key>,
    /// In a write, only the entries that the file lacks.
    pub(crate) entries: Vec<StoredEntry>,
}

/// One transaction.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) removed: Vec<u64>,
    /// The responses that lose their earlier entries.
    pub(crate) cleared: Vec<u64>,
    pub(crate) responses: Vec<ResponseRow>,
    pub(crate) parts: BTreeMap<Key, Option<Part>>,
    /// The votes on responses with a lower key are synced before they count.
    pub(crate) settled_below: u64,
    pub(crate) durability: Durability,
}

pub(crate) struct Database {
    connection: Connection,
    file: PathBuf,
    boot_id: Option<String>,
    /// Whether the write-ahead log or the file may hold something that has been removed.
    has_remnants: bool,
}

impl Database {
    /// Opens or creates the file in `dir`, which becomes private to this user.
    pub(crate) fn open(dir: &Path) -> Result<Self, DatabaseError> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let file = dir.join(FILE_NAME);
        // Closing any descriptor of a file drops the process's SQLite locks on it.
        if !file.try_exists()? {
            let mut options = OpenOptions::new();
            options.write(true).create_new(true).mode(0o600);
            options.open(&file)?;
            if disk::needs_fsync() {
                File::open(dir.join(".."))?.sync_all()?;
            }
        }
        // A restored backup may be readable by others. SQLite gives its other files this one's mode.
        fs::set_permissions(dir, Permissions::from_mode(0o700))?;
        fs::set_permissions(&file, Permissions::from_mode(0o600))?;

        let connection = Connection::open(&file)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        let version = connection.pragma_query_value(None, "user_version", |row| row.get(0))?;
        if version > FORMAT_VERSION {
            return Err(DatabaseError::Newer(version));
        }

        let database = Self {
            connection,
            file,
            boot_id: disk::boot_id(),
            has_remnants: true,
        };
        database.set_synchronous("NORMAL")?;
        database.connection.execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA wal_autocheckpoint = 0;
             PRAGMA secure_delete = ON; PRAGMA temp_store = MEMORY;",
        )?;
        if version == 0 {
            let create = format!("BEGIN; {SCHEMA} PRAGMA user_version = {FORMAT_VERSION}; COMMIT;");
            database.connection.execute_batch(&create)?;
        }
        // A checkpoint must not hold up writes while a backup reads the file.
        database.connection.busy_timeout(Duration::ZERO)?;
        Ok(database)
    }

    /// Returns the key from which responses may have lost votes, because the machine has restarted.
    pub(crate) fn first_unreliable_key(&self) -> Result<u64, DatabaseError> {
        let read = |row: &Row<'_>| Ok((row.get::<_, Option<String>>(0)?, row.get::<_, i64>(1)?));
        let query = "SELECT boot_id, settled_below FROM state";
        let (boot_id, settled_below) = self.connection.query_row(query, [], read)?;

        if boot_id.is_some() && boot_id == self.boot_id {
            return Ok(u64::MAX);
        }
        Ok(settled_below.cast_unsigned())
    }

    pub(crate) fn read_parts(&self) -> Result<HashMap<Key, Part>, DatabaseError> {
        let mut query = self.connection.prepare("SELECT key, part FROM parts")?;
        let mut rows = query.query([])?;
        let mut parts = HashMap::new();
        while let Some(row) = rows.next()? {
            parts.insert(row.get::<_, i64>(0)?.cast_unsigned(), decode(row, 1)?);
        }
        Ok(parts)
    }

    pub(crate) fn read_responses(
        &self,
        mut visit: impl FnMut(ResponseRow) -> Result<(), DatabaseError>,
    ) -> Result<(), DatabaseError> {
        let mut segments = (self.connection)
            .prepare("SELECT entries FROM segments WHERE response = ? ORDER BY key")?;
        let mut responses = (self.connection)
            .prepare("SELECT key, id, tenant, expires_at_ms, acceptor, input FROM responses")?;

        let mut rows = responses.query([])?;
        while let Some(row) = rows.next()? {
            let key: i64 = row.get(0)?;
            let mut entries = Vec::new();
            let mut segment_rows = segments.query([key])?;
            while let Some(segment) = segment_rows.next()? {
                entries.append(&mut decode(segment, 0)?);
            }

            visit(ResponseRow {
                key: key.cast_unsigned(),
                id: decode(row, 1)?,
                tenant: row.get(2)?,
                expires_at: Duration::from_millis(row.get::<_, i64>(3)?.cast_unsigned()),
                acceptor: decode(row, 4)?,
                input: row.get::<_, Option<i64>>(5)?.map(i64::cast_unsigned),
                entries,
            })?;
        }
        Ok(())
    }

    /// Commits `changes`. After an error, the same changes can be written again.
    pub(crate) fn write(&mut self, changes: &Changes) -> Result<(), DatabaseError> {
        disk::check_write(&self.file)?;
        if changes.durability == Durability::Written {
            return self.commit(changes);
        }

        self.set_synchronous("FULL")?;
        let committed = self.commit(changes);
        self.set_synchronous("NORMAL").ok();
        committed?;
        disk::note_sync(&self.file);
        Ok(())
    }

    /// Returns whether removed content is left in the files.
    pub(crate) fn has_remnants(&self) -> bool {
        self.has_remnants
    }

    /// Moves the write-ahead log into the file, if that erases something or the log is long. A
    /// reader, such as a backup, postpones this.
    pub(crate) fn checkpoint(&mut self) -> Result<(), DatabaseError> {
        let wal = fs::metadata(self.file.with_extension("db-wal"));
        if !self.has_remnants && wal.is_ok_and(|wal| wal.len() < MAX_WAL_BYTES) {
            return Ok(());
        }

        let query = "PRAGMA wal_checkpoint(TRUNCATE)";
        let is_busy: bool = self.connection.query_row(query, [], |row| row.get(0))?;
        self.has_remnants &= is_busy;
        disk::note_sync(&self.file);

        // The first commit to an empty log syncs its header, for which no request should wait.
        let restart_log = "UPDATE state SET num_syncs = num_syncs + 1";
        Ok(self.connection.execute_batch(restart_log)?)
    }

    fn commit(&mut self, changes: &Changes) -> Result<(), DatabaseError> {
        let transaction = self.connection.transaction()?;
        let execute = |sql: &str, values: &[&dyn rusqlite::ToSql]| {
            transaction.prepare_cached(sql)?.execute(values)
        };

        let mut num_removed = 0;
        for key in changes.removed.iter().chain(&changes.cleared) {
            let sql = "DELETE FROM segments WHERE response = ?";
            num_removed += execute(sql, params![key.cast_signed()])?;
        }
        for key in &changes.removed {
            let sql = "DELETE FROM responses WHERE key = ?";
            num_removed += execute(sql, params![key.cast_signed()])?;
        }

        for (key, part) in &changes.parts {
            let key = key.cast_signed();
            if let Some(part) = part {
                let sql = "INSERT INTO parts VALUES (?, ?)";
                execute(sql, params![key, encode(part)?])?;
            } else {
                num_removed += execute("DELETE FROM parts WHERE key = ?", params![key])?;
            }
        }

        for row in &changes.responses {
            let key = row.key.cast_signed();
            execute(
                "INSERT OR REPLACE INTO responses VALUES (?, ?, ?, ?, ?, ?)",
                params![
                    key,
                    encode(&row.id)?,
                    row.tenant,
                    i64::try_from(row.expires_at.as_millis()).unwrap_or(i64::MAX),
                    encode(&row.acceptor)?,
                    row.input.map(u64::cast_signed),
                ],
            )?;
            if !row.entries.is_empty() {
                let sql = "INSERT INTO segments (response, entries) VALUES (?, ?)";
                execute(sql, params![key, encode(&row.entries)?])?;
            }
        }

        // SQLite syncs only a transaction that changes a page, which the counter ensures.
        if changes.durability > Durability::Written {
            execute(
                "UPDATE state SET boot_id = ?, settled_below = ?, num_syncs = num_syncs + 1",
                params![self.boot_id, changes.settled_below.cast_signed()],
            )?;
        }
        transaction.commit()?;
        self.has_remnants |= num_removed > 0;
        Ok(())
    }

    fn set_synchronous(&self, level: &str) -> rusqlite::Result<()> {
        let level = if disk::needs_fsync() { level } else { "OFF" };
        self.connection.pragma_update(None, "synchronous", level)
    }
}

fn encode(value: &impl serde::Serialize) -> io::Result<Vec<u8>> {
    rmp_serde::to_vec(value).map_err(io::Error::other)
}

/// The error leaves out the decoder's message, which may quote a conversation.
fn decode<T: DeserializeOwned>(row: &Row<'_>, column: usize) -> Result<T, DatabaseError> {
    let blob = row.get_ref(column)?.as_blob().ok();
    let value = blob.and_then(|blob| starling_codec::decode(blob).ok());
    value.ok_or_else(|| DatabaseError::Damaged("a row cannot be decoded".to_owned()))
}
