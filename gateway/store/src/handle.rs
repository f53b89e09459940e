//! Reads and writes whole values of one response.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::id::ResponseId;
use super::log::{Entry, Position, Section, Selection, take_batch};
use super::request::{LogError, LogRead, LogWrite, ResponseLogs, WriteOperation};

/// One tenant's access to the log of one response.
#[derive(Clone)]
pub struct LogHandle {
    /// The store that holds the log.
    pub logs: Arc<dyn ResponseLogs>,
    /// The response.
    pub id: ResponseId,
    /// To any other tenant than its own, a response does not exist.
    pub tenant: String,
}

impl LogHandle {
    /// Returns a writer that continues at `position`, and fails if the log is elsewhere.
    pub fn writer(&self, position: Position) -> LogWriter {
        LogWriter {
            log: self.clone(),
            position,
            pending: Vec::new(),
        }
    }

    /// Returns a writer that replaces the present one.
    pub async fn claim(&self) -> Result<LogWriter, LogError> {
        let position = self.write(WriteOperation::Claim(self.begin())).await?;
        Ok(self.writer(position))
    }

    /// Deletes the response, and erases its copies.
    pub async fn delete(&self) -> Result<(), LogError> {
        self.write(WriteOperation::Delete).await.map(drop)
    }

    /// Returns a reader at the log's beginning.
    pub fn reader(&self, selection: Selection) -> LogReader {
        LogReader {
            log: self.clone(),
            selection,
            position: Position::default(),
            partial: BytesMut::new(),
            has_more: true,
            is_ended: false,
        }
    }

    fn begin(&self) -> Entry {
        Entry::Begin(self.logs.local_writer(), rand::random())
    }

    async fn write(&self, operation: WriteOperation) -> Result<Position, LogError> {
        let tenant = self.tenant.clone();
        self.logs
            .write(self.id, LogWrite { tenant, operation })
            .await
    }
}

/// Collects entries and appends them.
pub struct LogWriter {
    /// The log that is written.
    pub log: LogHandle,
    position: Position,
    pending: Vec<Entry>,
}

impl LogWriter {
    /// Discards what is not committed.
    ///
    /// # Errors
    /// `Conflict` if another writer has taken over.
    pub async fn reclaim(&mut self) -> Result<(), LogError> {
        self.pending.clear();
        self.begin();
        self.flush().await
    }

    /// Names this gateway as the one that generates the response.
    pub fn begin(&mut self) {
        self.pending.push(self.log.begin());
    }

    /// Adds a value to the next flush.
    pub fn push(&mut self, section: Section, value: Bytes) {
        self.pending.extend(Entry::split(section, value));
    }

    /// Makes the pushed values visible with the next flush, all at once.
    pub fn commit(&mut self) {
        self.pending.push(Entry::Commit);
    }

    /// Makes the values from here to the end replace all earlier ones but the input.
    pub fn begin_summary(&mut self) {
        self.pending.push(Entry::Summary);
    }

    /// Like [`Self::commit`], for the last values.
    pub fn end(&mut self) {
        self.pending.push(Entry::End);
    }

    /// Appends the pending entries. After `Unreachable`, it can be called again.
    pub async fn flush(&mut self) -> Result<(), LogError> {
        let final_size = self.pending.iter().map(Entry::size).sum();
        loop {
            let entries = take_batch(self.pending.iter().cloned());
            let num_entries = entries.len();
            let append = WriteOperation::Append {
                after: self.position,
                entries,
                final_size,
            };
            self.position = self.log.write(append).await?;

            self.pending.drain(..num_entries);
            if self.pending.is_empty() {
                return Ok(());
            }
        }
    }
}

/// Reads the selected values page by page.
pub struct LogReader {
    log: LogHandle,
    selection: Selection,
    position: Position,
    /// The chunks of a value that the next page completes.
    partial: BytesMut,
    has_more: bool,
    is_ended: bool,
}

impl LogReader {
    /// Returns whether committed values remain.
    pub fn has_more(&self) -> bool {
        self.has_more
    }

    /// Returns whether the log had ended at the latest read.
    pub fn is_ended(&self) -> bool {
        self.is_ended
    }

    /// Starts again at the log's beginning, as a reader must after `Conflict`.
    pub fn rewind(&mut self) {
        *self = self.log.reader(self.selection);
    }

    /// Returns the values of the next page. If none are committed and `follows` is set, waits
    /// briefly for some.
    ///
    /// # Errors
    /// `Conflict` if the log has been compacted or replaced since the previous page.
    pub async fn next_page(&mut self, follows: bool) -> Result<Vec<(Section, Bytes)>, LogError> {
        let read = LogRead {
            tenant: self.log.tenant.clone(),
            selection: self.selection,
            after: self.position,
            follows,
        };
        let page = self.log.logs.read(self.log.id, read).await?;
        self.position = page.next;
        self.has_more = page.has_more;
        self.is_ended = page.is_ended;

        let mut values = Vec::new();
        for entry in page.entries {
            match entry {
                Entry::Chunk(_, bytes) => self.partial.extend_from_slice(&bytes),
                Entry::Value(section, bytes) if self.partial.is_empty() => {
                    values.push((section, bytes))
                }
                Entry::Value(section, bytes) => {
                    self.partial.extend_from_slice(&bytes);
                    values.push((section, std::mem::take(&mut self.partial).freeze()));
                }
                _ => {}
            }
        }
        Ok(values)
    }
}
