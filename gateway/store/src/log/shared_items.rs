//! Keeps one copy of each conversation item, and of each conversation prefix, of a tenant.
//!
//! A response holds its whole conversation, so it stays complete when its predecessor expires or
//! is deleted. The inputs of all responses form a prefix tree in which a log holds only its last
//! [`Link`], so a turn costs only the items that it adds. Links and items are reference-counted.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use foldhash::quality::RandomState;
use serde::{Deserialize, Serialize};

use super::{Entry, Link, Log, Position, Section};

/// The memory of a link and its index entries.
const LINK_BYTES: usize = 192;
/// The memory of an item's index entry and allocation, without its content.
const ITEM_OVERHEAD_BYTES: usize = 96;

/// Identifies an item or a link among all tenants. A link's is above those that it refers to.
pub(crate) type Key = u64;

/// The place of a link in the prefix tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Edge {
    parent: Option<Key>,
    item: ItemRef,
}

/// An entry whose content is a shared item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct ItemRef {
    key: Key,
    is_chunk: bool,
}

/// What the disk holds under a [`Key`].
#[derive(derive_more::Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Part {
    Item(#[debug(skip)] Bytes),
    Link(Edge),
}

/// An entry that follows a log's input, as the disk holds it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum StoredEntry {
    Own(Entry),
    Shared(Section, ItemRef),
}

/// The parts that the disk has yet to add, or to remove if `None`.
#[derive(Default)]
pub(crate) struct Journal {
    pub(crate) next_key: Key,
    pub(crate) changes: BTreeMap<Key, Option<Part>>,
}

impl Journal {
    fn add(&mut self, part: Part) -> Key {
        let key = self.next_key;
        self.next_key += 1;
        self.changes.insert(key, Some(part));
        key
    }
}

struct SharedItem {
    key: Key,
    /// Counts links and the logs' own entries.
    num_refs: usize,
}

struct SharedLink {
    link: Arc<Link>,
    /// Counts child links and the logs whose input ends here.
    num_refs: usize,
}

/// The items of one tenant. Sharing across tenants would let one of them test for another's text.
#[derive(Default)]
pub(crate) struct SharedItems {
    items: HashMap<Bytes, SharedItem, RandomState>,
    links: HashMap<Edge, SharedLink, RandomState>,
    /// Finds a prefix by the name under which other gateways know it.
    links_by_position: HashMap<Position, Arc<Link>, RandomState>,
    content_bytes: usize,
}

impl SharedItems {
    /// Returns the memory that is in no log's [`Log::own_size`].
    pub(crate) fn bytes(&self) -> usize {
        self.content_bytes + self.items.len() * ITEM_OVERHEAD_BYTES + self.links.len() * LINK_BYTES
    }

    /// Returns how much pushing `entries` would add to [`Self::bytes`] and [`Log::own_size`].
    pub(crate) fn added_bytes(&self, log: Option<&Log>, entries: &[Entry]) -> usize {
        let leading = entries.iter().take_while(|entry| entry.is_input());
        let takes_input = log.is_none_or(Log::takes_input);
        let (input, own) = entries.split_at(if takes_input { leading.count() } else { 0 });

        let mut parent = log.and_then(Log::input);
        let mut num_known = 0;
        while let Some(known) = (input.get(num_known)).and_then(|entry| self.child(parent, entry)) {
            parent = Some(known);
            num_known += 1;
        }

        let contents = entries[num_known..].iter().filter_map(Entry::item);
        let new_items: HashSet<_, RandomState> = contents
            .filter(|content| !self.items.contains_key(*content))
            .collect();
        let item_bytes = new_items
            .iter()
            .map(|item| ITEM_OVERHEAD_BYTES + item.len());
        (input.len() - num_known) * LINK_BYTES
            + item_bytes.sum::<usize>()
            + own.iter().map(Entry::own_size).sum::<usize>()
    }

    /// Appends `entry` to `log`, which must later be passed to [`Self::release`].
    pub(crate) fn push(&mut self, log: &mut Log, entry: Entry, journal: &mut Journal) {
        self.push_with(log, entry, |part| journal.add(part));
    }

    /// Starts an empty `log` with the first of `prefixes` that is here. Returns whether one is.
    pub(crate) fn adopt_input(&mut self, log: &mut Log, prefixes: &[Position]) -> bool {
        debug_assert!(log.is_empty());
        let known = prefixes
            .iter()
            .find_map(|it| self.links_by_position.get(it));
        let Some(link) = known.cloned() else {
            return false;
        };
        self.link_mut(&link).num_refs += 1;
        log.set_input(link);
        true
    }

    /// Frees the links and items that only `log` refers to.
    pub(crate) fn release(&mut self, log: Log, journal: &mut Journal) {
        for content in log.own_entries(0).filter_map(Entry::item) {
            self.release_item(content, journal);
        }

        let mut next = log.input();
        while let Some(link) = next {
            let shared = self.link_mut(link);
            shared.num_refs -= 1;
            if shared.num_refs > 0 {
                break;
            }

            self.links.remove(&Edge::of(link));
            self.links_by_position.remove(&link.slot.position);
            journal.changes.insert(link.key, None);
            if let Some(content) = link.entry().item() {
                self.release_item(content, journal);
            }
            next = link.parent();
        }
    }

    /// Returns the last link of the log's input, and the later entries without the first `skip`.
    pub(crate) fn stored(&self, log: &Log, skip: usize) -> (Option<Key>, Vec<StoredEntry>) {
        let store = |entry: &Entry| match (entry.data(), self.find_item(entry)) {
            (Some((section, _)), Some(item)) => StoredEntry::Shared(section, item),
            _ => StoredEntry::Own(entry.clone()),
        };
        let entries = log.own_entries(skip).map(store).collect();
        (log.input().map(|link| link.key), entries)
    }

    /// The inverse of [`Self::stored`]. Returns `None`, with no effect, if a part is missing.
    pub(crate) fn restore(
        &mut self,
        input: Option<Key>,
        entries: Vec<StoredEntry>,
        parts: &HashMap<Key, Part>,
    ) -> Option<Log> {
        let load = |section, item: ItemRef| match parts.get(&item.key)? {
            Part::Item(content) if item.is_chunk => Some(Entry::Chunk(section, content.clone())),
            Part::Item(content) => Some(Entry::Value(section, content.clone())),
            Part::Link(_) => None,
        };

        // Each entry comes with the keys of its item and its link, where it has them.
        let mut loaded = Vec::new();
        let mut known = None;
        let mut next = input;
        while let Some(key) = next {
            let edge = match parts.get(&key)? {
                Part::Link(edge) if edge.parent < Some(key) => edge,
                _ => return None,
            };
            known = self.links.get(edge).map(|shared| shared.link.clone());
            if known.is_some() {
                break;
            }
            loaded.push((load(Section::InputItem, edge.item)?, edge.item.key, key));
            next = edge.parent;
        }
        loaded.reverse();
        for entry in entries {
            loaded.push(match entry {
                StoredEntry::Own(entry) => (entry, 0, 0),
                StoredEntry::Shared(section, item) => (load(section, item)?, item.key, 0),
            });
        }

        let mut log = Log::default();
        if let Some(link) = known {
            self.link_mut(&link).num_refs += 1;
            log.set_input(link);
        }
        for (entry, item_key, link_key) in loaded {
            self.push_with(&mut log, entry, |part| match part {
                Part::Item(_) => item_key,
                Part::Link(_) => link_key,
            });
        }
        Some(log)
    }

    /// `add` returns the key for a new part.
    fn push_with(&mut self, log: &mut Log, mut entry: Entry, mut add: impl FnMut(Part) -> Key) {
        if !(entry.is_input() && log.takes_input()) {
            self.acquire_item(&mut entry, &mut add);
            return log.push(entry);
        }

        let parent = log.input().cloned();
        if let Some(known) = self.child(parent.as_ref(), &entry).cloned() {
            // The parent keeps the reference from `known`.
            self.link_mut(&known).num_refs += 1;
            if let Some(parent) = &parent {
                self.link_mut(parent).num_refs -= 1;
            }
            return log.set_input(known);
        }

        // The log's reference to the parent passes to the new link.
        let item = self.acquire_item(&mut entry, &mut add);
        let edge = Edge {
            parent: parent.as_ref().map(|parent| parent.key),
            item: item.expect("an input entry holds an item"),
        };
        let link = Arc::new(Link::new(
            add(Part::Link(edge)),
            edge.item.key,
            parent,
            entry,
        ));
        log.set_input(link.clone());
        self.links_by_position
            .insert(link.slot.position, link.clone());
        self.links.insert(edge, SharedLink { link, num_refs: 1 });
    }

    /// Makes `entry` refer to the shared copy of its item, if it holds one.
    fn acquire_item(
        &mut self,
        entry: &mut Entry,
        add: &mut impl FnMut(Part) -> Key,
    ) -> Option<ItemRef> {
        let is_chunk = matches!(entry, Entry::Chunk(..));
        let content = entry.item_mut()?;
        *content = match self.items.get_key_value(&*content) {
            Some((shared, _)) => shared.clone(),
            // A copy keeps no larger buffer alive.
            None => Bytes::copy_from_slice(content),
        };

        let item = self.items.entry(content.clone()).or_insert_with(|| {
            self.content_bytes += content.len();
            SharedItem {
                key: add(Part::Item(content.clone())),
                num_refs: 0,
            }
        });
        item.num_refs += 1;
        Some(ItemRef {
            key: item.key,
            is_chunk,
        })
    }

    fn release_item(&mut self, content: &Bytes, journal: &mut Journal) {
        let item = (self.items.get_mut(content)).expect("a log's items are shared until released");
        item.num_refs -= 1;
        if item.num_refs == 0 {
            journal.changes.insert(item.key, None);
            self.items.remove(content);
            self.content_bytes -= content.len();
        }
    }

    fn find_item(&self, entry: &Entry) -> Option<ItemRef> {
        Some(ItemRef {
            key: self.items.get(entry.item()?)?.key,
            is_chunk: matches!(entry, Entry::Chunk(..)),
        })
    }

    fn child(&self, parent: Option<&Arc<Link>>, entry: &Entry) -> Option<&Arc<Link>> {
        let edge = Edge {
            parent: parent.map(|parent| parent.key),
            item: self.find_item(entry)?,
        };
        Some(&self.links.get(&edge)?.link)
    }

    fn link_mut(&mut self, link: &Link) -> &mut SharedLink {
        let shared = self.links.get_mut(&Edge::of(link));
        shared.expect("a log's links are shared until released")
    }
}

impl Edge {
    fn of(link: &Link) -> Self {
        Self {
            parent: link.parent().map(|parent| parent.key),
            item: ItemRef {
                key: link.item_key,
                is_chunk: matches!(link.entry(), Entry::Chunk(..)),
            },
        }
    }
}

#[cfg(test)]
mod tests;
