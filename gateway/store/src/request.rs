//! Reads and writes of a response's log, and the interface that performs them.

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::id::ResponseId;
use super::log::{Entry, Page, Position, Selection, Writer};

/// A change to a log.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LogWrite {
    pub(crate) tenant: String,
    pub(crate) operation: WriteOperation,
}

impl LogWrite {
    /// Returns the tenant, if this is the first write of a response.
    pub fn creates_for(&self) -> Option<&str> {
        match self.operation {
            WriteOperation::Append { after, .. } if after == Position::default() => {
                Some(&self.tenant)
            }
            _ => None,
        }
    }

    /// Returns whether the write holds a log from its first entry to its end.
    pub(crate) fn is_whole_log(&self) -> bool {
        matches!(
            &self.operation,
            WriteOperation::Append { after, entries, .. }
                if *after == Position::default() && entries.last() == Some(&Entry::End)
        )
    }

    /// Removes a trailing `End` entry, which the voters must decide, and returns whether there was
    /// one. A write that creates the whole log keeps its `End`, because it has no competing writer.
    pub fn take_end(&mut self) -> bool {
        match &mut self.operation {
            WriteOperation::Append { after, entries, .. } if *after != Position::default() => {
                entries.pop_if(|entry| *entry == Entry::End).is_some()
            }
            _ => false,
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum WriteOperation {
    /// Without entries, only shows that the writer is alive and still the latest one.
    Append {
        after: Position,
        entries: Vec<Entry>,
        /// A lower bound on the log's bytes after the whole write, which may take several messages.
        final_size: usize,
    },
    /// Appends a `Begin` entry at the end, wherever that is.
    Claim(Entry),
    Delete,
}

/// A request for one page of a log.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LogRead {
    pub(crate) tenant: String,
    pub(crate) selection: Selection,
    pub(crate) after: Position,
    /// Whether to wait briefly at the end of a log that can still grow.
    pub(crate) follows: bool,
}

impl LogRead {
    /// Returns whether the read starts at the beginning of the log.
    pub fn is_first_page(&self) -> bool {
        self.after == Position::default()
    }
}

/// Why a read or write failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum LogError {
    /// The tenant has no such response.
    #[error("the response is not stored")]
    NotFound,
    /// The log has ended, or is not at the given position.
    #[error("another writer has changed the response")]
    Conflict,
    /// The response exceeds its tenant's share of the memory.
    #[error("the response store is full")]
    Full,
    /// A write may or may not have happened, and can be repeated.
    #[error("a gateway that stores the response is unreachable")]
    Unreachable,
}

/// The cluster's stored responses. Each operation has a deadline.
pub trait ResponseLogs: Send + Sync + 'static {
    /// Returns the ID for a new response.
    fn new_id(&self) -> ResponseId;

    /// Identifies this gateway's process.
    fn local_writer(&self) -> Writer;

    /// Returns whether `writer` has left the cluster and this gateway owns the response. Ownership
    /// spreads a lost gateway's responses over the others.
    fn should_take_over(&self, id: ResponseId, writer: &Writer) -> bool;

    /// Writes to the owner and, if one is reachable and has room, to a backup. Returns the new end
    /// of the log. An end or a deletion that succeeds is never undone.
    fn write(&self, id: ResponseId, write: LogWrite) -> BoxFuture<'_, Result<Position, LogError>>;

    /// Reads one page.
    fn read(&self, id: ResponseId, read: LogRead) -> BoxFuture<'_, Result<Page, LogError>>;
}
