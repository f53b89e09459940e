//! Keeps one copy of each conversation item that several of a tenant's responses contain.
//!
//! A response holds its whole conversation, so it stays complete when its predecessor expires or
//! is deleted. Sharing makes a turn cost only the items that it adds.

use std::collections::HashMap;

use bytes::Bytes;

use super::log::{Entry, Section};

/// An item up to this size takes no more than its entry in the map would.
const MIN_SHARED_BYTES: usize = 96;

/// The items of one tenant, with their reference counts. Sharing across tenants would let one of
/// them test for another's text.
#[derive(Default)]
pub(super) struct SharedItems {
    ref_counts: HashMap<Bytes, usize>,
    saved_bytes: usize,
}

impl SharedItems {
    /// Returns the part of the entries' sizes that sharing saves.
    pub(super) fn saved_bytes(&self) -> usize {
        self.saved_bytes
    }

    /// Returns how much of their size `entries` would save, given the present items.
    pub(super) fn savings_for(&self, entries: &[Entry]) -> usize {
        let items = entries.iter().filter_map(shareable_item);
        let present = items.filter(|item| self.ref_counts.contains_key(*item));
        present.map(Bytes::len).sum()
    }

    /// Returns an equal entry that refers to the shared copy of its item.
    pub(super) fn acquire(&mut self, entry: Entry) -> Entry {
        let Some(item) = shareable_item(&entry) else {
            return entry;
        };

        let shared = match self.ref_counts.get_key_value(item) {
            Some((shared, _)) => {
                self.saved_bytes += item.len();
                shared.clone()
            }
            // The item may be a slice of a larger buffer, which must not outlive its response.
            None => Bytes::copy_from_slice(item),
        };
        *self.ref_counts.entry(shared.clone()).or_default() += 1;

        match entry {
            Entry::Chunk(section, _) => Entry::Chunk(section, shared),
            Entry::Value(section, _) => Entry::Value(section, shared),
            other => other,
        }
    }

    /// Undoes [`Self::acquire`].
    pub(super) fn release(&mut self, entry: &Entry) {
        let Some(item) = shareable_item(entry) else {
            return;
        };

        match self.ref_counts.get_mut(item) {
            Some(count) if *count > 1 => {
                *count -= 1;
                self.saved_bytes -= item.len();
            }
            _ => _ = self.ref_counts.remove(item),
        }
    }
}

fn shareable_item(entry: &Entry) -> Option<&Bytes> {
    let (section, bytes) = entry.data()?;
    let is_item = matches!(section, Section::InputItem | Section::OutputItem);
    (is_item && bytes.len() > MIN_SHARED_BYTES).then_some(bytes)
}
