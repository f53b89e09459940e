//! A recorded sequence of index lookups and KV events, and its file format.
//!
//! A block ID identifies a block's content together with its prefix. Each index derives its own
//! hashes from the IDs.

use std::io;
use std::io::{Read, Write};
use std::ops::Range;

/// First bytes of a log file.
const MAGIC: u64 = 0x3130_474f_4c58_4449;

/// An index operation. Ranges refer to [`OperationLog::blocks`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Looks up each worker's overlap with a prompt.
    Find {
        /// The prompt's blocks.
        chain: Range<usize>,
    },
    /// A worker cached consecutive blocks of a prompt.
    Store {
        /// Worker index.
        worker: u32,
        /// The block preceding the stored blocks, or `None` at the start of a prompt.
        parent: Option<u32>,
        /// The stored blocks, in prefix order.
        chain: Range<usize>,
    },
    /// A worker removed blocks.
    Remove {
        /// Worker index.
        worker: u32,
        /// The blocks, in eviction order.
        blocks: Range<usize>,
    },
}

impl Op {
    /// Returns the number of blocks. Throughput is measured in these block operations.
    pub fn len(&self) -> usize {
        match self {
            Self::Find { chain } | Self::Store { chain, .. } => chain.len(),
            Self::Remove { blocks, .. } => blocks.len(),
        }
    }

    /// Returns whether the operation has no blocks.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A replayable sequence of index operations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OperationLog {
    /// Number of workers.
    pub workers: u32,
    /// Operations in replay order.
    pub ops: Vec<Op>,
    /// Block IDs of all operations, concatenated.
    pub blocks: Vec<u32>,
}

impl OperationLog {
    /// Appends blocks and returns their range.
    pub fn push_blocks(&mut self, blocks: impl IntoIterator<Item = u32>) -> Range<usize> {
        let start = self.blocks.len();
        self.blocks.extend(blocks);
        start..self.blocks.len()
    }

    /// Returns the numbers of blocks queried, stored and removed.
    pub fn totals(&self) -> (usize, usize, usize) {
        let mut totals = (0, 0, 0);
        for op in &self.ops {
            match op {
                Op::Find { .. } => totals.0 += op.len(),
                Op::Store { .. } => totals.1 += op.len(),
                Op::Remove { .. } => totals.2 += op.len(),
            }
        }
        totals
    }

    /// Serializes the log.
    ///
    /// # Errors
    /// Propagates I/O errors.
    pub fn write(&self, writer: &mut impl Write) -> io::Result<()> {
        let mut write_u64 = |value: u64| writer.write_all(&value.to_le_bytes());
        for value in [
            MAGIC,
            u64::from(self.workers),
            self.ops.len() as u64,
            self.blocks.len() as u64,
        ] {
            write_u64(value)?;
        }

        for op in &self.ops {
            let (kind, worker, parent, range) = match op {
                Op::Find { chain } => (0, 0, None, chain),
                Op::Store {
                    worker,
                    parent,
                    chain,
                } => (1, *worker, *parent, chain),
                Op::Remove { worker, blocks } => (2, *worker, None, blocks),
            };

            write_u64(kind)?;
            write_u64(u64::from(worker))?;
            write_u64(parent.map_or(u64::MAX, u64::from))?;
            write_u64(range.start as u64)?;
            write_u64(range.end as u64)?;
        }

        self.blocks
            .iter()
            .try_for_each(|block| writer.write_all(&block.to_le_bytes()))
    }

    /// Deserializes a log written by [`Self::write`].
    ///
    /// # Errors
    /// Fails on I/O errors or malformed input.
    pub fn read(reader: &mut impl Read) -> io::Result<Self> {
        let invalid = || io::Error::new(io::ErrorKind::InvalidData, "not an operation log");
        let mut read_u64 = || {
            let mut bytes = [0; 8];
            reader
                .read_exact(&mut bytes)
                .map(|()| u64::from_le_bytes(bytes))
        };
        let to_u32 = |value: u64| u32::try_from(value).map_err(|_| invalid());

        if read_u64()? != MAGIC {
            return Err(invalid());
        }

        let workers = to_u32(read_u64()?)?;
        let ops = read_u64()? as usize;
        let blocks = read_u64()? as usize;
        let mut log = Self {
            workers,
            ops: Vec::with_capacity(ops),
            blocks: Vec::with_capacity(blocks),
        };

        for _ in 0..ops {
            let kind = read_u64()?;
            let worker = to_u32(read_u64()?)?;
            let parent = read_u64()?;
            let range = read_u64()? as usize..read_u64()? as usize;
            log.ops.push(match kind {
                0 => Op::Find { chain: range },
                1 => Op::Store {
                    worker,
                    parent: u32::try_from(parent).ok(),
                    chain: range,
                },
                2 => Op::Remove {
                    worker,
                    blocks: range,
                },
                _ => return Err(invalid()),
            });
        }

        let mut bytes = vec![0; blocks * 4];
        reader.read_exact(&mut bytes)?;
        let (ids, _) = bytes.as_chunks();
        log.blocks
            .extend(ids.iter().copied().map(u32::from_le_bytes));
        Ok(log)
    }
}

/// Hashes a block ID with SplitMix64.
pub fn mix(seed: u64, value: u32) -> u64 {
    let mut x = seed.wrapping_add(u64::from(value).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
