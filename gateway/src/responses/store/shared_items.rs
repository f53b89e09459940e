//! Keeps one copy of each conversation item that several of a tenant's responses contain.
//!
//! A response holds its whole conversation, so it stays complete when its predecessor expires or
//! is deleted. Sharing makes a turn cost only the items that it adds.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use foldhash::quality::RandomState;

use super::log::{Entry, Section};

/// An item up to this size takes no more than its entries in the tables would.
const MIN_SHARED_BYTES: usize = 96;

/// The items of one tenant. Sharing across tenants would let one of them test for another's text.
#[derive(Default)]
pub(super) struct SharedItems {
    items: HashSet<Bytes, RandomState>,
    /// By the item's address, so that removing a response does not hash its whole conversation.
    ref_counts: HashMap<(usize, usize), usize, RandomState>,
    saved_bytes: usize,
}

impl SharedItems {
    /// Returns the part of the entries' sizes that sharing saves.
    pub(super) fn saved_bytes(&self) -> usize {
        self.saved_bytes
    }

    /// Makes `entry` refer to the shared copy of its item, if there is one.
    pub(super) fn resolve(&self, entry: &mut Entry) {
        if let Some(item) = shareable_item(entry)
            && let Some(shared) = self.items.get(item)
        {
            *item = shared.clone();
        }
    }

    /// Returns the bytes that resolved `entries` would share.
    pub(super) fn savings_for(&self, entries: &mut [Entry]) -> usize {
        let items = entries.iter_mut().filter_map(shareable_item);
        let shared = items.filter(|item| self.ref_counts.contains_key(&address(item)));
        shared.map(|item| item.len()).sum()
    }

    /// Returns an equal entry that holds a reference to the shared copy of its item.
    pub(super) fn acquire(&mut self, mut entry: Entry) -> Entry {
        self.resolve(&mut entry);
        if let Some(item) = shareable_item(&mut entry) {
            if let Some(count) = self.ref_counts.get_mut(&address(item)) {
                *count += 1;
                self.saved_bytes += item.len();
            } else {
                // A copy has an address of its own, and keeps no larger buffer alive.
                *item = Bytes::copy_from_slice(item);
                self.items.insert(item.clone());
                self.ref_counts.insert(address(item), 1);
            }
        }
        entry
    }

    /// Undoes [`Self::acquire`].
    pub(super) fn release(&mut self, mut entry: Entry) {
        let Some(item) = shareable_item(&mut entry) else {
            return;
        };

        match self.ref_counts.get_mut(&address(item)) {
            Some(count) if *count > 1 => {
                *count -= 1;
                self.saved_bytes -= item.len();
            }
            _ => {
                self.ref_counts.remove(&address(item));
                self.items.remove(item);
            }
        }
    }
}

fn shareable_item(entry: &mut Entry) -> Option<&mut Bytes> {
    let (Entry::Chunk(section, bytes) | Entry::Value(section, bytes)) = entry else {
        return None;
    };
    let is_item = matches!(section, Section::InputItem | Section::OutputItem);
    (is_item && bytes.len() > MIN_SHARED_BYTES).then_some(bytes)
}

/// The length is part of the address, because a slice of an item can start where the item does.
fn address(item: &Bytes) -> (usize, usize) {
    (item.as_ptr().addr(), item.len())
}
