//! Page-aligned byte buffers for direct I/O.

use std::ops::Deref;

/// Alignment of addresses, lengths and offsets for `O_DIRECT`.
pub const DIRECT_IO_ALIGN: usize = 4_096;

/// An owned byte buffer, aligned to [`DIRECT_IO_ALIGN`] until it is narrowed.
#[derive(derive_more::Debug)]
#[debug("{} bytes", self.len())]
pub struct AlignedBuffer {
    memory: Vec<u8>,
    start: usize,
    end: usize,
}

impl AlignedBuffer {
    /// Allocates `len` aligned, zeroed bytes.
    pub fn new(len: usize) -> Self {
        let memory = vec![0; len + DIRECT_IO_ALIGN];
        let start = memory
            .as_ptr()
            .align_offset(DIRECT_IO_ALIGN)
            .min(DIRECT_IO_ALIGN);
        Self {
            memory,
            start,
            end: start + len,
        }
    }

    /// Returns the contents for writing.
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.end]
    }

    /// Restricts the buffer to `from..to` of its current contents, without copying.
    pub fn narrow(&mut self, from: usize, to: usize) {
        let end = self.start + to;
        self.start = (self.start + from).min(self.end);
        self.end = end.min(self.end);
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..self.end]
    }
}
