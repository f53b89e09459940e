//! Moves what the [`Recorder`] has collected into the database, and reads both. Every method blocks.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use crate::block::OpenBlock;
use crate::database::{Batch, Database, RecordsError};
use crate::filter::{FoundRequests, MAX_FOUND_REQUESTS, RequestFilter};
use crate::recorder::Recorder;
use crate::usage::UsageChange;

/// How many request records a gateway keeps. Usage is kept regardless.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// The time for which a record is kept after its request has ended.
    pub time: Duration,
    /// The most disk space for records. The oldest are removed first.
    pub bytes: u64,
}

#[derive(Debug)]
pub(crate) struct Store {
    recorder: Arc<Recorder>,
    dir: PathBuf,
    retention: Retention,
    /// Opened on first use and after each failure to do so, because a gateway must serve without it.
    database: Option<Database>,
    /// This run's [source](crate::usage) of usage.
    source: i64,
    /// What a write has failed to commit. Until then, the recorder keeps the later records.
    unwritten: Option<Batch>,
    /// Counts the changes of usage, whatever their source.
    pub(crate) num_usage_changes: u64,
    /// When records were last evicted to stay within the size limit.
    pub(crate) evicted_at: Option<Timestamp>,
}

impl Store {
    pub(crate) fn new(recorder: Arc<Recorder>, dir: PathBuf, retention: Retention) -> Self {
        Self {
            recorder,
            dir,
            retention,
            database: None,
            source: rand::random(),
            unwritten: None,
            num_usage_changes: 0,
            evicted_at: None,
        }
    }

    pub(crate) fn database(&mut self) -> Result<&mut Database, RecordsError> {
        let database = match self.database.take() {
            Some(database) => database,
            None => Database::open(&self.dir)?,
        };
        Ok(self.database.insert(database))
    }

    /// Writes the ended requests, and removes the records that are no longer to be kept.
    pub(crate) fn flush(&mut self, now: Timestamp) -> Result<(), RecordsError> {
        // Expire first, because on a full disk the write may need the freed pages.
        self.expire(now)?;
        if let Some(batch) = self.unwritten.take() {
            self.write(batch, now)?;
        }

        let mut pending = self.recorder.take_pending();
        if self.retention.time.is_zero() || self.retention.bytes == 0 {
            pending.blocks.clear();
        }
        let batch = Batch {
            blocks: pending.blocks.into_iter().map(OpenBlock::seal).collect(),
            usage: pending.usage.into_iter().collect(),
        };
        self.write(batch, now)?;

        match pending.num_dropped {
            0 => Ok(()),
            count => Err(RecordsError::Dropped(count)),
        }
    }

    fn expire(&mut self, now: Timestamp) -> Result<(), RecordsError> {
        let Retention { time, bytes } = self.retention;
        let cutoff = now.saturating_sub(time).unwrap_or(Timestamp::MIN);
        if self.database()?.expire(cutoff, bytes)? {
            self.evicted_at = Some(now);
        }
        Ok(())
    }

    fn write(&mut self, batch: Batch, now: Timestamp) -> Result<(), RecordsError> {
        if batch.blocks.is_empty() && batch.usage.is_empty() {
            return Ok(());
        }
        // A request may have ended between the caller's reading of the clock and now.
        let arrivals = batch.blocks.iter().map(|block| block.index().last_arrival);
        let now = arrivals.fold(now, Timestamp::max);

        let source = self.source;
        let written = (self.database()).and_then(|database| database.write(&batch, source, now));
        match written {
            Ok(()) => self.num_usage_changes += batch.usage.len() as u64,
            Err(_) => self.unwritten = Some(batch),
        }
        written
    }

    /// Searches the running requests and the records.
    pub(crate) fn find(
        &mut self,
        filter: &RequestFilter,
        now: Timestamp,
    ) -> Result<FoundRequests, RecordsError> {
        // In this order, a request that ends meanwhile is not missed.
        let mut found = FoundRequests::default();
        let running = self.recorder.snapshot_running();
        let limit = filter.limit.min(MAX_FOUND_REQUESTS) as usize;
        found.add(running.filter(|record| filter.matches(record)), limit);
        self.flush_for_reading(now)?.search(filter, &mut found)?;
        Ok(found)
    }

    /// Returns the database with all that has ended, as far as the disk takes it. What it holds is
    /// worth reading even if it cannot be written, which the periodic flush reports.
    pub(crate) fn flush_for_reading(&mut self, now: Timestamp) -> Result<&Database, RecordsError> {
        if let Err(error) = self.flush(now) {
            tracing::debug!(%error, "failed to write request records before a query");
        }
        Ok(self.database()?)
    }

    pub(crate) fn merge_usage(&mut self, changes: &[UsageChange]) -> Result<(), RecordsError> {
        self.database()?.merge_usage(changes)?;
        self.num_usage_changes += changes.len() as u64;
        Ok(())
    }
}
