//! A stored response. Every part is kept serialized, so reads copy and parse nothing.

use std::ops::Range;

use bytes::Bytes;

/// Conversation items in JSON Lines format.
#[derive(Clone, Default)]
pub(crate) struct ItemLog {
    lines: Vec<u8>,
    /// The offset at which each item starts.
    starts: Vec<usize>,
}

impl ItemLog {
    /// Appends an item that is serialized on one line.
    pub(crate) fn push(&mut self, json: &[u8]) {
        self.starts.push(self.lines.len());
        self.lines.extend_from_slice(json);
        self.lines.push(b'\n');
    }

    pub(crate) fn len(&self) -> usize {
        self.starts.len()
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.lines.capacity() + self.starts.capacity() * size_of::<usize>()
    }
}

/// A response with its whole conversation, so that it does not depend on earlier responses.
pub(crate) struct StoredResponse {
    pub(super) document: Bytes,
    pub(super) conversation: Bytes,
    starts: Box<[usize]>,
    pub(super) num_inputs: usize,
}

impl StoredResponse {
    /// `items` holds `num_inputs` input items, followed by the output items.
    pub(crate) fn new(document: &[u8], items: ItemLog, num_inputs: usize) -> Self {
        Self {
            document: Bytes::copy_from_slice(document),
            conversation: items.lines.into_boxed_slice().into(),
            starts: items.starts.into(),
            num_inputs,
        }
    }

    /// Returns the items in `range`, or `None` if it starts after the last item.
    pub(super) fn items(&self, range: Range<usize>) -> Option<Bytes> {
        let start = *self.starts.get(range.start)?;
        let end = self.starts.get(range.end).copied();
        Some(
            self.conversation
                .slice(start..end.unwrap_or(self.conversation.len())),
        )
    }

    pub(super) fn size(&self) -> usize {
        /// The record itself and its index entries.
        const OVERHEAD_BYTES: usize = 384;
        OVERHEAD_BYTES + self.document.len() + self.conversation.len() + size_of_val(&*self.starts)
    }
}
