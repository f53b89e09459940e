//! The unit in which a copy of a log is written.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::ResponseId;
use crate::log::{Entry, Head, Position};

/// Entries to add to a copy of a log.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Batch {
    pub(super) id: ResponseId,
    pub(super) tenant: String,
    pub(super) after: Position,
    pub(super) entries: Vec<Entry>,
    /// A lower bound on the log's bytes after the whole write, which may take several messages.
    pub(super) final_size: usize,
    /// Applies if the batch creates the copy.
    pub(super) expires_in: Duration,
    /// A diverged copy that the batch replaces.
    pub(super) replaces: Option<Head>,
}

impl Batch {
    pub(super) fn empty(id: ResponseId, tenant: &str, expires_in: Duration) -> Self {
        Self {
            id,
            tenant: tenant.to_owned(),
            after: Position::default(),
            entries: Vec::new(),
            final_size: 0,
            expires_in,
            replaces: None,
        }
    }

    /// Returns whether the batch only replaces the log's writer.
    pub fn is_claim(&self) -> bool {
        matches!(self.entries[..], [Entry::Begin(..)])
    }

    /// Returns whether the batch deletes its response.
    pub fn is_deletion(&self) -> bool {
        self.entries == [Entry::Deleted]
    }

    /// Returns the bytes of the entries.
    pub fn size(&self) -> usize {
        self.entries.iter().map(Entry::size).sum()
    }

    /// Returns a lower bound on the bytes of the whole log.
    pub fn final_size(&self) -> usize {
        self.final_size
    }

    /// Returns the position after the batch.
    pub fn end(&self) -> Position {
        self.entries.iter().fold(self.after, Position::after)
    }
}
