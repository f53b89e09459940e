//! The append-only log that holds one response.
//!
//! Each entry has a hash that covers all entries before it. An append names the [`Position`] that it
//! follows, so it fails if another writer came first, and has no effect if it is repeated. Readers
//! see only committed entries.
//!
//! A log starts with its input, which it shares with other logs. A log that ends with a summary is
//! compacted, which changes none of its remaining positions.

pub(crate) mod shared_items;

use std::hash::Hasher;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, NodeId};
use twox_hash::XxHash3_64;

/// Longer values are split, so that every message stays far below the frame limit.
const MAX_CHUNK_BYTES: usize = 256 << 10;
/// A batch of entries ends once it has this size.
const BATCH_BYTES: usize = 512 << 10;

/// The kind of a value. Items and documents are JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Section {
    /// What another gateway needs to continue a background response.
    Request,
    /// A batch of events, and the worker's frames that produced them. Its last part also commits,
    /// because a separate entry would take more than the usual batch.
    Progress,
    /// An item of the conversation that the response continues.
    InputItem,
    /// An item that the model generated.
    OutputItem,
    /// All server-sent events so far.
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
    /// The entries from here on replace all earlier ones but the input, once the log has ended.
    Summary,
    /// Stands for the entries that compaction has dropped, which ended at this position.
    Skip(Position),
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

    /// Returns the memory that the entry takes in a log that shares nothing.
    pub(crate) fn size(&self) -> usize {
        size_of::<Slot>() + self.data().map_or(0, |(_, bytes)| bytes.len())
    }

    /// Like [`Self::size`], without the content of an item.
    pub(super) fn own_size(&self) -> usize {
        self.size() - self.item().map_or(0, Bytes::len)
    }

    pub(super) fn is_input(&self) -> bool {
        matches!(self.data(), Some((Section::InputItem, _)))
    }

    /// Returns the content, if it is a conversation item or a part of one.
    pub(super) fn item(&self) -> Option<&Bytes> {
        let (section, bytes) = self.data()?;
        section.is_item().then_some(bytes)
    }

    pub(super) fn item_mut(&mut self) -> Option<&mut Bytes> {
        match self {
            Self::Chunk(section, bytes) | Self::Value(section, bytes) => {
                section.is_item().then_some(bytes)
            }
            _ => None,
        }
    }

    pub(super) fn data(&self) -> Option<(Section, &Bytes)> {
        match self {
            Self::Chunk(section, bytes) | Self::Value(section, bytes) => Some((*section, bytes)),
            _ => None,
        }
    }
}

impl Section {
    fn is_item(self) -> bool {
        matches!(self, Self::InputItem | Self::OutputItem)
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
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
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
            Entry::Summary => hasher.write(&[5]),
            Entry::Skip(position) => return *position,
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
pub enum Selection {
    /// The values of one section.
    Only(Section),
    /// The input items followed by the output items.
    Conversation,
    /// The item at this position in the conversation.
    Item(usize),
    /// The documents, events and progress.
    Output,
    /// Every value.
    All,
}

impl Selection {
    fn includes(self, section: Section) -> bool {
        match self {
            Self::Only(wanted) => section == wanted,
            Self::Conversation | Self::Item(_) => section.is_item(),
            Self::Output => !section.is_item() && section != Section::Request,
            Self::All => true,
        }
    }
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
    /// The position after the entry.
    position: Position,
    is_discarded: bool,
}

impl Slot {
    fn after(position: Position, entry: Entry) -> Self {
        Self {
            position: position.after(&entry),
            entry,
            is_discarded: false,
        }
    }
}

/// An input entry and those before it, as a node of a prefix tree.
#[derive(derive_more::Debug)]
pub(super) struct Link {
    pub(super) key: u64,
    pub(super) item_key: u64,
    #[debug(skip)]
    parent: Option<Arc<Link>>,
    slot: Slot,
    /// The sum of the entries' sizes up to here.
    full_size: usize,
}

impl Link {
    pub(super) fn new(key: u64, item_key: u64, parent: Option<Arc<Self>>, entry: Entry) -> Self {
        let position = parent.as_ref().map(|parent| parent.slot.position);
        Self {
            key,
            item_key,
            full_size: parent.as_ref().map_or(0, |parent| parent.full_size) + entry.size(),
            slot: Slot::after(position.unwrap_or_default(), entry),
            parent,
        }
    }

    pub(super) fn entry(&self) -> &Entry {
        &self.slot.entry
    }

    pub(super) fn parent(&self) -> Option<&Arc<Self>> {
        self.parent.as_ref()
    }
}

impl Drop for Link {
    /// A recursive drop of a long conversation would overflow the stack.
    fn drop(&mut self) {
        let mut next = self.parent.take();
        while let Some(mut link) = next.and_then(Arc::into_inner) {
            next = link.parent.take();
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Log {
    /// The last of the input entries with which the log starts. No writer discards them.
    input: Option<Arc<Link>>,
    /// The later entries, which are the log's own.
    slots: Vec<Slot>,
    num_committed: usize,
    /// The index of the latest writer's `Summary`.
    summary: Option<usize>,
    own_size: usize,
    /// The content of the items in `slots`.
    item_bytes: usize,
    state: LogState,
    writer: Option<Writer>,
    num_writers: usize,
}

impl Log {
    pub(super) fn head(&self) -> Head {
        let last = self.slots.last().or_else(|| self.input_from_last().next());
        Head {
            state: self.state,
            position: last.map(|slot| slot.position).unwrap_or_default(),
        }
    }

    /// Returns the writer of a background response that has started and not ended.
    pub(super) fn running_writer(&self) -> Option<&Writer> {
        let is_running = self.state == LogState::Open && self.num_committed > 0;
        self.writer.as_ref().filter(|_| is_running)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.input.is_none() && self.slots.is_empty()
    }

    /// Returns whether the latest writer has begun its summary.
    pub(super) fn is_ending(&self) -> bool {
        self.summary.is_some()
    }

    /// Returns the memory of the log without its shared links and items.
    pub(super) fn own_size(&self) -> usize {
        self.own_size
    }

    /// Returns the sum of the entries' sizes.
    pub(super) fn full_size(&self) -> usize {
        self.own_size + self.item_bytes + self.input_size()
    }

    pub(super) fn input(&self) -> Option<&Arc<Link>> {
        self.input.as_ref()
    }

    /// Returns the sum of the input entries' sizes.
    pub(super) fn input_size(&self) -> usize {
        self.input.as_ref().map_or(0, |link| link.full_size)
    }

    /// Returns the end of the input, and the positions 1, 2, 4, 8... entries before it. So the best
    /// of these prefixes falls short by less than twice as many entries as the best of all.
    pub(super) fn input_prefixes(&self) -> Vec<Position> {
        let slots = self.input_from_last().enumerate();
        slots
            .filter(|(distance, _)| *distance == 0 || distance.is_power_of_two())
            .map(|(_, slot)| slot.position)
            .collect()
    }

    /// Returns whether the log has nothing but input so far.
    pub(super) fn takes_input(&self) -> bool {
        self.slots.is_empty()
    }

    pub(super) fn set_input(&mut self, last: Arc<Link>) {
        debug_assert!(self.takes_input());
        self.input = Some(last);
    }

    /// Returns the entries after the input, without the first `skip`.
    pub(super) fn own_entries(&self, skip: usize) -> impl Iterator<Item = &Entry> {
        self.slots.iter().skip(skip).map(|slot| &slot.entry)
    }

    /// Returns the entries up to `prefix`.
    pub(super) fn entries(&self, prefix: Position) -> impl Iterator<Item = Entry> {
        self.slots_after(Position::default())
            .take_while(move |slot| slot.position.len <= prefix.len)
            .map(|slot| slot.entry.clone())
    }

    /// Returns fewer entries with the same head, if the log has ended with a summary.
    pub(super) fn compacted(&self) -> Option<Vec<Entry>> {
        let start = self.summary.filter(|_| self.state == LogState::Ended)?;
        let (dropped, kept) = self.slots.split_at(start);
        // A `Skip` alone means that the log is compacted already.
        let last = (dropped.last()).filter(|slot| !matches!(slot.entry, Entry::Skip(_)))?;

        let input = self.input_after(Position::default());
        let mut entries: Vec<_> = input.map(|slot| slot.entry.clone()).collect();
        entries.push(Entry::Skip(last.position));
        entries.extend(kept.iter().map(|slot| slot.entry.clone()));
        Some(entries)
    }

    pub(super) fn num_writers(&self) -> usize {
        self.num_writers
    }

    /// Returns false for a position among the entries that compaction has dropped.
    pub(super) fn has_prefix(&self, position: Position) -> bool {
        if position == Position::default() {
            return true;
        }
        let own = self.slots[..self.index_after(position)].last();
        let is_reached = |slot: &&Slot| slot.position.len <= position.len;
        let last = own.or_else(|| self.input_from_last().find(is_reached));
        last.is_some_and(|slot| slot.position == position)
    }

    /// Adds an entry of the log's own.
    pub(super) fn push(&mut self, entry: Entry) {
        let index = self.slots.len();
        let slot = Slot::after(self.head().position, entry);
        match &slot.entry {
            Entry::Begin(writer, _) => {
                self.writer = Some(writer.clone());
                self.num_writers += 1;
                self.summary = None;
                for slot in &mut self.slots[self.num_committed..] {
                    slot.is_discarded = true;
                }
            }
            Entry::Commit | Entry::Value(Section::Progress, _) => self.num_committed = index + 1,
            Entry::Chunk(..) | Entry::Value(..) | Entry::Skip(_) => {}
            Entry::Summary => self.summary = Some(index),
            Entry::End => {
                self.num_committed = index + 1;
                self.state = LogState::Ended;
            }
            Entry::Deleted => self.state = LogState::Deleted,
        }

        self.own_size += slot.entry.own_size();
        self.item_bytes += slot.entry.item().map_or(0, Bytes::len);
        self.slots.push(slot);
        if self.state != LogState::Open {
            self.slots.shrink_to_fit();
        }
    }

    /// Returns one batch of the entries after `prefix`, committed or not.
    pub(super) fn export(&self, prefix: Position) -> Vec<Entry> {
        take_batch(self.slots_after(prefix).map(|slot| slot.entry.clone()))
    }

    /// Returns the selected entries after `prefix`, or `None` if nothing is committed.
    pub(super) fn read(&self, prefix: Position, selection: Selection) -> Option<Page> {
        let committed = &self.slots[..self.num_committed];
        let end = committed.last()?.position;
        // Only a read of one item must count from the start.
        let start = match selection {
            Selection::Item(_) => Position::default(),
            _ => prefix,
        };
        let input = (selection.includes(Section::InputItem)).then(|| self.input_after(start));
        let own = committed.iter().skip(self.index_after(start));

        let mut num_items = 0;
        let mut next = prefix;
        let selected = input.into_iter().flatten().chain(own).filter(|slot| {
            next = next.max(slot.position);
            let Some((section, _)) = slot.entry.data().filter(|_| !slot.is_discarded) else {
                return false;
            };
            let is_other_item = matches!(selection, Selection::Item(item) if item != num_items);
            num_items += usize::from(section.is_item() && matches!(slot.entry, Entry::Value(..)));
            selection.includes(section) && !is_other_item && slot.position.len > prefix.len
        });
        let entries = take_batch(selected.map(|slot| slot.entry.clone()));

        Some(Page {
            entries,
            next,
            has_more: next.len < end.len,
            is_ended: self.state == LogState::Ended,
        })
    }

    /// Returns the index in `slots` of the first entry after `position`.
    fn index_after(&self, position: Position) -> usize {
        (self.slots).partition_point(|slot| slot.position.len <= position.len)
    }

    fn slots_after(&self, position: Position) -> impl Iterator<Item = &Slot> {
        let own = &self.slots[self.index_after(position)..];
        self.input_after(position).chain(own)
    }

    fn input_after(&self, position: Position) -> impl Iterator<Item = &Slot> {
        let is_later = |slot: &&Slot| slot.position.len > position.len;
        let slots: Vec<_> = self.input_from_last().take_while(is_later).collect();
        slots.into_iter().rev()
    }

    fn input_from_last(&self) -> impl Iterator<Item = &Slot> {
        let links = std::iter::successors(self.input.as_deref(), |link| link.parent.as_deref());
        links.map(|link| &link.slot)
    }
}

#[cfg(test)]
mod tests;
