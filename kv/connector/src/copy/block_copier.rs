//! Copies blocks between the engine's paged KV cache and the host cache.
//!
//! A host block holds the segments of one block or part, zeros, and a trailer with the block's
//! [`BlockLabel`] and the XXH3 checksum of the bytes before the trailer. Blocks are verified when
//! they arrive from disk or a peer, so that a load has nothing to hash. A saved block is cached
//! at once, with its checksum pending: the [`ChecksumThread`] adds that, unless a disk or a peer needs
//! it first.

use std::io;
use std::sync::Arc;

use starling_ids::BlockHash;
use starling_kv::groups::CacheGroups;
use starling_kv::offload::BlockLabel;
use starling_kv::pool::BlockId;
use starling_kv_direct::{CopyKind, DirectError, HostBlock, HostCopy, HostPath};
use starling_kv_transport::{
    EngineCache, Extent, KvMemory, Pool, Segment, TRAILER_BYTES, TRAILER_CHECKSUM,
    TRAILER_IS_PENDING, page_checksum,
};
use starling_platform::thread::Thread;
use tokio::sync::mpsc::{Sender, channel};

/// Little-endian: hash (16 bytes), parent (16), checksum (8), whether there is a parent (1),
/// [`TRAILER_IS_PENDING`] (1).
type Trailer = [u8; TRAILER_BYTES as usize];

/// The engine's side of a copy.
#[derive(Debug, Clone)]
pub struct EnginePart {
    /// The cache group. Group 0 is full attention.
    pub group: usize,
    /// Which part of a sparse block that is larger than a host block.
    pub part: usize,
    /// See [`crate::session::messages::BlockEntry::ids`].
    pub ids: Vec<u32>,
}

/// A host block, and the place in the engine from or to which it is copied.
#[derive(Debug, Clone)]
pub struct BlockMapping {
    /// Identifies the block's contents.
    pub label: BlockLabel,
    /// The host cache's side of the copy.
    pub host_block: BlockId,
    /// The engine's side of the copy.
    pub engine: EnginePart,
}

/// Knows where the bytes of a host block lie in one registered engine.
pub struct BlockCopier {
    /// The host cache's memory.
    pub host: KvMemory,
    /// The ranks' memory and its layout.
    pub cache: Arc<EngineCache>,
    /// The model's cache groups.
    pub groups: CacheGroups,
    /// The segments of each part of each group. Group 0 is full attention.
    parts: Vec<Vec<Vec<Segment>>>,
    /// Its shapes are `parts`, flattened.
    pub path: Arc<HostPath>,
}

impl BlockCopier {
    pub(crate) fn new(
        host: KvMemory,
        cache: Arc<EngineCache>,
        groups: CacheGroups,
    ) -> Result<Self, DirectError> {
        let payload_bytes = (host.block_bytes - TRAILER_BYTES) as u32;
        let parts = cache.layout.groups.iter();
        let parts: Vec<_> = parts
            .map(|segments| split_into_parts(segments, payload_bytes))
            .collect();

        Ok(Self {
            path: HostPath::new(
                cache.clone(),
                &host.region,
                host.block_bytes,
                parts.concat(),
            )?,
            parts,
            host,
            cache,
            groups,
        })
    }

    /// Completes a saved block: overwrites what its previous contents left after the segments, then
    /// the trailer, whose checksum is left pending.
    pub fn seal(&self, block: &BlockMapping) -> Option<()> {
        let sizes = self.segments(block).iter().map(|segment| segment.size);
        let used_bytes = u64::from(sizes.sum::<u32>());
        let zeros = vec![0; (self.host.block_bytes - TRAILER_BYTES - used_bytes) as usize];
        if !zeros.is_empty() {
            let offset = self.host.offset(block.host_block) + used_bytes;
            self.host.region.write(offset, &zeros)?;
        }

        let mut trailer = encode_trailer(block.label, 0);
        trailer[TRAILER_IS_PENDING] = 1;
        let offset = trailer_offset(&self.host, block.host_block);
        self.host.region.write(offset, &trailer)
    }

    fn segments(&self, block: &BlockMapping) -> &[Segment] {
        &self.parts[block.engine.group][block.engine.part]
    }

    /// Describes a copy of `blocks` that begins once the engine has finished `step`.
    ///
    /// A save erases the trailers first, as [`TRAILER_IS_PENDING`] requires.
    pub fn describe(
        &self,
        kind: CopyKind,
        step: u64,
        blocks: impl IntoIterator<Item = BlockMapping>,
    ) -> HostCopy {
        let describe = |BlockMapping {
                            host_block, engine, ..
                        }| {
            if kind != CopyKind::Load {
                let offset = trailer_offset(&self.host, host_block);
                // A block that cannot be written fails the copy too.
                self.host.region.write(offset, &[0; TRAILER_BYTES as usize]);
            }

            let first_shape: usize = self.parts[..engine.group].iter().map(Vec::len).sum();
            HostBlock {
                id: host_block.0,
                shape: first_shape + engine.part,
                engine_ids: engine.ids,
            }
        };
        let blocks = blocks.into_iter().map(describe).collect();
        HostCopy { kind, step, blocks }
    }
}

/// Hashes saved blocks soon after their save, so that a later change to their bytes is detected.
pub(crate) struct ChecksumThread(Sender<BlockId>);

impl ChecksumThread {
    /// The thread exits when the handle is dropped.
    pub(crate) fn start(host: &KvMemory) -> io::Result<Self> {
        let (sender, mut queue) = channel(host.region.len() / host.block_bytes as usize);
        let host = host.clone();
        Thread::spawn("kv-checksum".to_owned(), async move || {
            while let Some(block_id) = queue.recv().await {
                complete_checksum(&host, block_id);
            }
        })?;
        Ok(Self(sender))
    }

    /// Skips the blocks that do not fit in the queue. They are hashed if they leave.
    pub(crate) fn submit(&self, block_ids: impl Iterator<Item = BlockId>) {
        for block_id in block_ids {
            self.0.try_send(block_id).ok();
        }
    }

    pub(crate) fn has_panicked(&self) -> bool {
        self.0.is_closed()
    }
}

fn locate(host: &KvMemory, block_id: BlockId) -> (Pool, Extent) {
    let pool = Pool {
        region: host.region.clone(),
        block_bytes: host.block_bytes,
        has_trailers: true,
    };
    let block = Extent {
        offset: host.offset(block_id),
        len: host.block_bytes as u32,
    };
    (pool, block)
}

/// Hashes a block if its checksum is pending.
pub(crate) fn complete_checksum(host: &KvMemory, block_id: BlockId) {
    let (pool, block) = locate(host, block_id);
    pool.checksum(block);
}

/// Returns whether a cached block has changed since it was first hashed.
pub(crate) fn is_corrupt(host: &KvMemory, block_id: BlockId) -> bool {
    let (pool, block) = locate(host, block_id);
    pool.is_corrupt(block)
}

/// Cuts `segments` into parts of `part_bytes`. Only the last part can be shorter.
pub(crate) fn split_into_parts(segments: &[Segment], part_bytes: u32) -> Vec<Vec<Segment>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut room = part_bytes;

    for mut rest in segments.iter().cloned() {
        while rest.size > 0 {
            let size = rest.size.min(room);
            part.push(Segment {
                size,
                ..rest.clone()
            });
            rest.offset += u64::from(size);
            rest.size -= size;

            room -= size;
            if room == 0 {
                parts.push(std::mem::take(&mut part));
                room = part_bytes;
            }
        }
    }

    parts.extend((!part.is_empty()).then_some(part));
    parts
}

/// Reads a host block's label without verifying the block.
pub(crate) fn read_label(host: &KvMemory, block_id: BlockId) -> Option<BlockLabel> {
    let trailer = read_trailer(host, block_id)?;
    let hash_at = |start: usize| {
        Some(BlockHash(u128::from_le_bytes(
            *trailer[start..].first_chunk()?,
        )))
    };

    Some(BlockLabel {
        hash: hash_at(0)?,
        parent: hash_at(16).filter(|_| trailer[40] == 1),
    })
}

/// Copies a host block to `buffer`. Returns whether it holds the data of the block with `label`.
pub(crate) fn read_verified(
    host: &KvMemory,
    block_id: BlockId,
    label: BlockLabel,
    buffer: &mut [u8],
) -> bool {
    complete_checksum(host, block_id);
    host.region.read(host.offset(block_id), buffer).is_some() && is_intact(buffer, label)
}

/// Returns whether `bytes` are a host block that matches `label` and its checksum.
pub(crate) fn is_intact(bytes: &[u8], label: BlockLabel) -> bool {
    let parts = bytes.split_last_chunk();
    parts.is_some_and(|(payload, trailer): (_, &Trailer)| {
        *trailer == encode_trailer(label, page_checksum(payload))
    })
}

fn trailer_offset(host: &KvMemory, block_id: BlockId) -> u64 {
    host.offset(block_id) + host.block_bytes - TRAILER_BYTES
}

fn read_trailer(host: &KvMemory, block_id: BlockId) -> Option<Trailer> {
    let mut trailer: Trailer = [0; _];
    host.region
        .read(trailer_offset(host, block_id), &mut trailer)?;
    Some(trailer)
}

fn encode_trailer(label: BlockLabel, checksum: u64) -> Trailer {
    let parent = label.parent.map_or(0, |parent| parent.0);

    let mut trailer: Trailer = [0; _];
    trailer[..16].copy_from_slice(&label.hash.0.to_le_bytes());
    trailer[16..32].copy_from_slice(&parent.to_le_bytes());
    trailer[TRAILER_CHECKSUM].copy_from_slice(&checksum.to_le_bytes());
    trailer[40] = label.parent.is_some().into();
    trailer
}
