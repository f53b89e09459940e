//! The bytes of a file, as immutable chunks in a folder of the store.
//!
//! Each writer names its chunks with a random number of its own. A writer that has been replaced
//! can therefore overwrite nothing, and its later chunks belong to no [`Content`].

use bytes::{Buf, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use starling_sdk::{StateStore, StoreError, StoreFolder};

/// The largest chunk. It fits in one frame between nodes.
pub(crate) const CHUNK_BYTES: usize = 2 << 20;

/// Lists the chunks of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Content {
    folder: String,
    /// Each writer, with the number of its chunks.
    writers: Vec<(u64, u32)>,
    pub(crate) num_bytes: u64,
}

impl Content {
    pub(crate) fn empty(folder: String) -> Self {
        Self {
            folder,
            writers: Vec::new(),
            num_bytes: 0,
        }
    }

    pub(crate) fn num_chunks(&self) -> usize {
        self.writers.iter().map(|(_, count)| *count as usize).sum()
    }

    /// Reads the chunk at `index`, which must be below [`Self::num_chunks`].
    pub(crate) async fn read(&self, store: &StateStore, index: usize) -> Result<Bytes, StoreError> {
        let writers = self.writers.iter();
        let mut chunks = writers.flat_map(|&(writer, count)| (0..count).map(move |n| (writer, n)));
        let (writer, number) = chunks.nth(index).unwrap_or_default();
        self.folder(store).get(&chunk_name(writer, number)).await
    }

    /// Removes the chunks of all writers.
    pub(crate) async fn remove(&self, store: &StateStore) -> Result<(), StoreError> {
        self.folder(store).remove().await
    }

    fn folder(&self, store: &StateStore) -> StoreFolder {
        store.folder(&self.folder)
    }
}

fn chunk_name(writer: u64, number: u32) -> String {
    format!("{writer:x}-{number}")
}

/// Appends to a [`Content`]. Its methods may be cancelled or repeated without losing a byte.
#[derive(derive_more::Debug)]
pub(crate) struct ContentWriter {
    store: StateStore,
    content: Content,
    /// `None` after a write whose outcome is unknown, because that chunk's name may be taken.
    writer: Option<u64>,
    #[debug(skip)]
    buffer: BytesMut,
}

impl ContentWriter {
    pub(crate) fn new(store: StateStore, content: Content) -> Self {
        Self {
            store,
            content,
            writer: None,
            buffer: BytesMut::new(),
        }
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the size, with what has not been written yet.
    pub(crate) fn num_bytes(&self) -> u64 {
        self.content.num_bytes + self.buffer.len() as u64
    }

    /// Writes as many whole chunks as have been pushed.
    pub(crate) async fn write_chunks(&mut self) -> Result<(), StoreError> {
        while self.buffer.len() >= CHUNK_BYTES {
            self.write_chunk().await?;
        }
        Ok(())
    }

    /// Writes all that has been pushed.
    pub(crate) async fn flush(&mut self) -> Result<Content, StoreError> {
        while !self.buffer.is_empty() {
            self.write_chunk().await?;
        }
        Ok(self.content.clone())
    }

    async fn write_chunk(&mut self) -> Result<(), StoreError> {
        let previous = self.writer.take().and(self.content.writers.last().copied());
        let (writer, number) = previous.unwrap_or_else(|| (rand::random(), 0));
        let size = self.buffer.len().min(CHUNK_BYTES);

        let chunk = Bytes::copy_from_slice(&self.buffer[..size]);
        let folder = self.content.folder(&self.store);
        folder.put(&chunk_name(writer, number), chunk).await?;

        if previous.is_some() {
            self.content.writers.pop();
        }
        self.content.writers.push((writer, number + 1));
        self.content.num_bytes += size as u64;
        self.buffer.advance(size);
        self.writer = Some(writer);
        Ok(())
    }
}
