//! The append-only log that holds one response.
//!
//! Each entry has a hash that covers all entries before it. An append names the [`Position`] that it
//! follows, so it fails if another writer came first, and has no effect if it is repeated. Readers
//! see only committed entries.

use std::hash::Hasher;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, NodeId};
use twox_hash::XxHash3_64;

/// Longer values are split, so that every message stays far below the frame limit.
const MAX_CHUNK_BYTES: usize = 256 << 10;
/// A batch of entries ends once it has this size.
const BATCH_BYTES: usize = 512 << 10;

/// The kind of a value. All but `Request` and `Frames` are JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Section {
    /// What another gateway needs to continue a background response.
    Request,
    /// The worker's frames, from which that gateway rebuilds its parser's state.
    Frames,
    InputItem,
    OutputItem,
    /// A server-sent event. The first has sequence number 0.
    Event,
    /// The response object. The latest one counts.
    Document,
}

/// The process that generates a background response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    /// The gateway's node.
    pub node: NodeId,
    /// That node's incarnation.
    pub incarnation: Incarnation,
}

#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Entry {
    /// A writer takes over, and the uncommitted entries of the previous one are discarded. The
    /// random number makes the position unique.
    Begin(Writer, u64),
    /// A part of a value that the next entry continues.
    Chunk(Section, #[debug(skip)] Bytes),
    /// A value, or its last part.
    Value(Section, #[debug(skip)] Bytes),
    Commit,
    /// Commits, and closes the log.
    End,
    /// The only entry of a deleted response, which erases the copies that it reaches.
    Deleted,
}

impl Entry {
    /// Returns the entries that hold `value`.
    pub(crate) fn split(section: Section, mut value: Bytes) -> Vec<Self> {
        let mut entries = Vec::new();
        while value.len() > MAX_CHUNK_BYTES {
            entries.push(Self::Chunk(section, value.split_to(MAX_CHUNK_BYTES)));
        }
        entries.push(Self::Value(section, value));
        entries
    }

    /// Returns the memory that the entry takes in a log.
    pub(crate) fn size(&self) -> usize {
        size_of::<Slot>() + self.data().map_or(0, |(_, bytes)| bytes.len())
    }

    fn data(&self) -> Option<(Section, &Bytes)> {
        match self {
            Self::Chunk(section, bytes) | Self::Value(section, bytes) => Some((*section, bytes)),
            _ => None,
        }
    }
}

/// Takes as many entries as fit in one message.
pub(crate) fn take_batch(entries: impl Iterator<Item = Entry>) -> Vec<Entry> {
    let mut entries = entries.fuse();
    let mut batch = Vec::new();
    let mut size = 0;
    while size < BATCH_BYTES
        && let Some(entry) = entries.next()
    {
        size += entry.size();
        batch.push(entry);
    }
    batch
}

/// Identifies a prefix of a log. The default is the empty one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    len: usize,
    hash: u64,
}

impl Position {
    /// Returns the position of a log that ends after this one.
    pub fn ended(self) -> Self {
        self.after(&Entry::End)
    }

    pub(super) fn after(self, entry: &Entry) -> Self {
        let mut hasher = XxHash3_64::with_seed(self.hash);
        match entry {
            Entry::Begin(_, random) => hasher.write(&random.to_le_bytes()),
            Entry::Chunk(section, _) => hasher.write(&[0, *section as u8]),
            Entry::Value(section, _) => hasher.write(&[1, *section as u8]),
            Entry::Commit => hasher.write(&[2]),
            Entry::End => hasher.write(&[3]),
            Entry::Deleted => hasher.write(&[4]),
        }
        if let Some((_, bytes)) = entry.data() {
            hasher.write(bytes);
        }

        Self {
            len: self.len + 1,
            hash: hasher.finish(),
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum LogState {
    #[default]
    Open,
    Ended,
    Deleted,
}

/// Summarizes a copy of a log. Of two copies, the one with the greater head replaces the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Head {
    pub(super) state: LogState,
    pub(super) position: Position,
}

impl Head {
    /// Returns whether the log can still grow.
    pub fn is_open(&self) -> bool {
        self.state == LogState::Open
    }
}

/// The values that a read returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Selection {
    Only(Section),
    /// The input items followed by the output items.
    Conversation,
    /// The item at this position in the conversation.
    Item(usize),
    All,
}

/// Part of the result of a read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// Only chunks and values.
    pub(crate) entries: Vec<Entry>,
    /// Where the next read continues.
    pub(crate) next: Position,
    /// Whether more is committed already.
    pub(crate) has_more: bool,
    pub(crate) is_ended: bool,
}

#[derive(Debug)]
struct Slot {
    entry: Entry,
    hash: u64,
    is_discarded: bool,
}

#[derive(Debug, Default)]
pub(super) struct Log {
    slots: Vec<Slot>,
    num_committed: usize,
    state: LogState,
    writer: Option<Writer>,
    num_writers: usize,
}

impl Log {
    pub(super) fn head(&self) -> Head {
        Head {
            state: self.state,
            position: self.position(self.slots.len()),
        }
    }

    /// Returns the writer of a background response that has started and not ended.
    pub(super) fn running_writer(&self) -> Option<&Writer> {
        let is_running = self.state == LogState::Open && self.num_committed > 0;
        self.writer.as_ref().filter(|_| is_running)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns the entries up to `prefix`.
    pub(super) fn entries(&self, prefix: Position) -> impl Iterator<Item = Entry> {
        self.slots[..prefix.len]
            .iter()
            .map(|slot| slot.entry.clone())
    }

    pub(super) fn num_writers(&self) -> usize {
        self.num_writers
    }

    pub(super) fn has_prefix(&self, position: Position) -> bool {
        position.len <= self.slots.len() && self.position(position.len) == position
    }

    pub(super) fn push(&mut self, entry: Entry) {
        let position = self.head().position.after(&entry);
        match &entry {
            Entry::Begin(writer, _) => {
                self.writer = Some(writer.clone());
                self.num_writers += 1;
                for slot in &mut self.slots[self.num_committed..] {
                    slot.is_discarded = true;
                }
            }
            Entry::Chunk(..) | Entry::Value(..) => {}
            Entry::Commit => self.num_committed = position.len,
            Entry::End => {
                self.num_committed = position.len;
                self.state = LogState::Ended;
            }
            Entry::Deleted => self.state = LogState::Deleted,
        }

        self.slots.push(Slot {
            entry,
            hash: position.hash,
            is_discarded: false,
        });
        if self.state != LogState::Open {
            self.slots.shrink_to_fit();
        }
    }

    /// Returns one batch of the entries after `prefix`, committed or not.
    pub(super) fn export(&self, prefix: Position) -> Vec<Entry> {
        take_batch(
            self.slots[prefix.len..]
                .iter()
                .map(|slot| slot.entry.clone()),
        )
    }

    /// Returns the selected entries after `prefix`, or `None` if nothing is committed.
    pub(super) fn read(&self, prefix: Position, selection: Selection) -> Option<Page> {
        let committed = self
            .slots
            .get(..self.num_committed)
            .filter(|slots| !slots.is_empty())?;
        // Only a read of one item must count from the start.
        let first = match selection {
            Selection::Item(_) => 0,
            _ => prefix.len,
        };

        let mut num_items = 0;
        let mut len = prefix.len;
        let selected = committed
            .iter()
            .enumerate()
            .skip(first)
            .filter(|(index, slot)| {
                len = len.max(index + 1);
                let Some((section, _)) = slot.entry.data().filter(|_| !slot.is_discarded) else {
                    return false;
                };
                let is_item = matches!(section, Section::InputItem | Section::OutputItem);
                let is_selected = match selection {
                    Selection::Only(wanted) => section == wanted,
                    Selection::Conversation => is_item,
                    Selection::Item(position) => is_item && num_items == position,
                    Selection::All => true,
                };
                num_items += usize::from(is_item && matches!(slot.entry, Entry::Value(..)));
                is_selected && *index >= prefix.len
            });
        let entries = take_batch(selected.map(|(_, slot)| slot.entry.clone()));

        Some(Page {
            entries,
            next: self.position(len),
            has_more: len < committed.len(),
            is_ended: self.state == LogState::Ended,
        })
    }

    fn position(&self, len: usize) -> Position {
        let hash = len.checked_sub(1).map_or(0, |last| self.slots[last].hash);
        Position { len, hash }
    }
}

#[cfg(test)]
mod tests;
