//! Pairs each byte of a block in the sender's cache with its place in the receiver's.
//!
//! Both sides derive the same plan from the two layouts, so a message names blocks instead of
//! listing pages. A *lane* is the part of a block that goes from one set of ranks to another.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use starling_kv_transport::{
    BlockPosition, CacheLayout, EngineBlock, Extent, MAX_BATCH_COPIES, MAX_BLOCK_BYTES, Segment,
};

use crate::buffer::{PROBE_BYTES, PROBE_DESTINATION, PROBE_PATTERN, SLOT_BYTES};
use crate::error::DirectError;

/// Limits the number of copies in a probe.
const MIN_PROBE_PAGE_BYTES: u32 = 4 << 10;

/// A rank of the sender and a rank of the receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RankPair {
    /// The sender's rank.
    pub source: usize,
    /// The receiver's rank.
    pub target: usize,
}

/// The unit of transfer: one lane of some blocks. At most 16 MiB, or one block of a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    pub(crate) lane: usize,
    /// Selects among replicas, which take turns so that all their NICs are used.
    turn: usize,
    /// The blocks in the sender's cache.
    pub(crate) blocks: Vec<EngineBlock>,
}

impl Slice {
    /// Lists the `(lane, block)` pairs that the slice carries; see [`Plan::parts`].
    pub fn parts(&self) -> impl Iterator<Item = (usize, BlockPosition)> {
        self.blocks.iter().map(|block| (self.lane, block.position))
    }
}

/// The same bytes in the sender's memory and in the receiver's.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PagePair {
    pub(crate) source: Extent,
    pub(crate) target: Extent,
}

/// The start of a byte range in every block of one cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Place {
    table: usize,
    offset: u64,
    stride: u64,
}

impl Place {
    fn of(segment: &Segment) -> Self {
        Self {
            table: segment.table,
            offset: segment.offset,
            stride: segment.stride,
        }
    }

    fn advance(self, bytes: u32) -> Self {
        let offset = self.offset.saturating_add(bytes.into());
        Self { offset, ..self }
    }

    fn locate(self, ids: &[u32], num_blocks: u32) -> Option<u64> {
        let id = ids.get(self.table).filter(|id| **id < num_blocks)?;
        self.offset
            .checked_add(self.stride.checked_mul((*id).into())?)
    }
}

/// Bytes that are contiguous in both caches.
#[derive(Debug, Clone, Copy)]
struct Piece {
    from: Place,
    to: Place,
    len: u32,
}

#[derive(Debug)]
struct Lane {
    group: usize,
    /// Replicas, of which one is read.
    sources: Vec<usize>,
    /// Replicas, of which one receives and then writes all.
    targets: Vec<usize>,
    pieces: Vec<Piece>,
    block_bytes: u32,
}

impl Lane {
    fn push(&mut self, piece: Piece) {
        self.block_bytes += piece.len;

        let continues = |last: &&mut Piece| {
            last.from.advance(last.len) == piece.from && last.to.advance(last.len) == piece.to
        };
        match self.pieces.last_mut().filter(continues) {
            Some(last) => last.len += piece.len,
            None => self.pieces.push(piece),
        }
    }

    fn num_turns(&self) -> usize {
        self.sources.len().max(self.targets.len())
    }

    fn pair(&self, turn: usize) -> RankPair {
        let turn = turn % self.num_turns();
        RankPair {
            source: self.sources[turn % self.sources.len()],
            target: self.targets[turn % self.targets.len()],
        }
    }
}

/// How blocks move from one cache to another.
#[derive(Debug)]
pub struct Plan {
    lanes: Vec<Lane>,
    num_source_blocks: u32,
    num_target_blocks: u32,
    /// Whether the plan moves a test pattern between the nodes' buffers instead of blocks.
    pub(crate) is_probe: bool,
}

impl Plan {
    /// Plans transfers between two caches, which may differ in their parallelism and page order.
    pub fn new(from: &CacheLayout, to: &CacheLayout) -> Result<Self, DirectError> {
        Self::with_lanes(from, to, SLOT_BYTES)
    }

    /// Plans transfers between two pools. They need no slots, so a slice has whole blocks.
    pub fn between_pools(from: &CacheLayout, to: &CacheLayout) -> Result<Self, DirectError> {
        Self::with_lanes(from, to, MAX_BLOCK_BYTES)
    }

    fn with_lanes(
        from: &CacheLayout,
        to: &CacheLayout,
        max_lane_bytes: u32,
    ) -> Result<Self, DirectError> {
        let size = |segments: &Vec<Segment>| -> u64 {
            segments.iter().map(|segment| u64::from(segment.size)).sum()
        };
        let mut segments = from.groups.iter().chain(&to.groups).flatten();
        if !from.groups.iter().map(size).eq(to.groups.iter().map(size))
            || segments.any(|segment| segment.ranks.is_empty() || segment.size == 0)
        {
            return Err(DirectError::LayoutMismatch);
        }

        let groups = from.groups.iter().zip(&to.groups).enumerate();
        let lanes =
            groups.flat_map(|(group, (from, to))| intersect(group, from, to, max_lane_bytes));
        Ok(Self {
            lanes: lanes.collect(),
            num_source_blocks: from.num_blocks,
            num_target_blocks: to.num_blocks,
            is_probe: false,
        })
    }

    /// Plans to send an 8 MiB pattern between each of `pairs`, in pages of about `page_bytes`. Its
    /// blocks are those of [`Plan::probe_blocks`].
    pub fn probe(pairs: &[RankPair], page_bytes: u32) -> Self {
        let len = 1 << page_bytes.clamp(MIN_PROBE_PAGE_BYTES, PROBE_BYTES).ilog2();
        let place = |area: Extent, index: u32| Place {
            table: 0,
            offset: area.offset + u64::from(index * len),
            stride: 0,
        };
        // In descending order, so that the pages are not merged.
        let pieces = (0..PROBE_BYTES / len).rev().map(|index| Piece {
            from: place(PROBE_PATTERN, index),
            to: place(PROBE_DESTINATION, index),
            len,
        });

        let lane = |pair: &RankPair| Lane {
            group: 0,
            sources: vec![pair.source],
            targets: vec![pair.target],
            pieces: pieces.clone().collect(),
            block_bytes: PROBE_BYTES,
        };
        Self {
            lanes: pairs.iter().map(lane).collect(),
            num_source_blocks: 1,
            num_target_blocks: 1,
            is_probe: true,
        }
    }

    /// Returns the blocks with which a probe sends its pattern `num_rounds` times.
    pub fn probe_blocks(num_rounds: usize) -> Vec<EngineBlock> {
        let block = |end| EngineBlock {
            position: BlockPosition { group: 0, end },
            ids: vec![0],
        };
        (0..num_rounds).map(block).collect()
    }

    /// Lists the pairs of ranks between which slices move.
    pub fn pairs(&self) -> Vec<RankPair> {
        let lanes = self.lanes.iter();
        let pairs = lanes.flat_map(|lane| (0..lane.num_turns()).map(|turn| lane.pair(turn)));
        pairs.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Lists the receiver's ranks to which its rank `target` may write.
    pub(crate) fn replicas_of(&self, target: usize) -> impl Iterator<Item = usize> {
        let lanes = self.lanes.iter();
        let lanes = lanes.filter(move |lane| lane.targets.contains(&target));
        lanes.flat_map(|lane| lane.targets.iter().copied())
    }

    /// Returns the mean size of a contiguous range of a full-attention block.
    pub fn page_bytes(&self) -> u32 {
        let lanes = self.lanes.iter().filter(|lane| lane.group == 0);
        let bytes: u64 = lanes.clone().map(|lane| u64::from(lane.block_bytes)).sum();
        let num_pieces: usize = lanes.map(|lane| lane.pieces.len()).sum();
        (bytes / num_pieces.max(1) as u64) as u32
    }

    /// Lists the `(lane, block)` pairs that must arrive for `block` to be complete.
    pub fn parts(&self, block: BlockPosition) -> impl Iterator<Item = (usize, BlockPosition)> {
        let lanes = self.lanes.iter().enumerate();
        lanes.filter_map(move |(index, lane)| (lane.group == block.group).then_some((index, block)))
    }

    /// Cuts `blocks` into slices, ordered so that consecutive ones use different ranks. Replicas
    /// take turns from `first_turn` on.
    pub fn slices(&self, blocks: &[EngineBlock], first_turn: usize) -> Vec<Slice> {
        let max_bytes = if self.is_probe {
            PROBE_BYTES
        } else {
            SLOT_BYTES
        };

        let mut slices = Vec::new();
        for (index, lane) in self.lanes.iter().enumerate() {
            let in_group = |block: &&EngineBlock| block.position.group == lane.group;
            let blocks: Vec<_> = blocks.iter().filter(in_group).cloned().collect();
            // One batch per slice, so that each batch is sampled.
            let batch_blocks = MAX_BATCH_COPIES / (lane.pieces.len() * lane.targets.len());
            let chunks = blocks.chunks(
                batch_blocks
                    .min((max_bytes / lane.block_bytes) as usize)
                    .max(1),
            );
            slices.extend(chunks.zip(first_turn..).map(|(blocks, turn)| Slice {
                lane: index,
                turn,
                blocks: blocks.to_vec(),
            }));
        }

        slices.sort_by_key(|slice| slice.turn);
        slices
    }

    /// Returns the ranks that send and receive `slice`.
    pub fn pair(&self, slice: &Slice) -> Result<RankPair, DirectError> {
        Ok(self.lane(slice)?.pair(slice.turn))
    }

    /// Returns the size of `slice`, counting replicated bytes once.
    pub fn num_bytes(&self, slice: &Slice) -> Result<u32, DirectError> {
        let bytes = u64::from(self.lane(slice)?.block_bytes) * slice.blocks.len() as u64;
        let bytes = u32::try_from(bytes)
            .ok()
            .filter(|bytes| *bytes <= SLOT_BYTES || slice.blocks.len() == 1);
        bytes.ok_or(DirectError::InvalidSlice)
    }

    /// Returns the receiver's ranks that get a copy of `slice`.
    pub(crate) fn replicas(&self, slice: &Slice) -> Result<&[usize], DirectError> {
        Ok(&self.lane(slice)?.targets)
    }

    /// Lists the pages of `slice` in the sender's memory.
    pub fn source_extents(&self, slice: &Slice) -> Result<Vec<Extent>, DirectError> {
        self.extents(
            slice,
            |block| Some(&block.ids),
            self.num_source_blocks,
            |piece| piece.from,
        )
    }

    /// Lists the corresponding pages in the receiver's memory, given the IDs of its blocks.
    pub(crate) fn target_extents<'a>(
        &self,
        slice: &'a Slice,
        ids: impl Fn(BlockPosition) -> Option<&'a [u32]>,
    ) -> Result<Vec<Extent>, DirectError> {
        self.extents(
            slice,
            |block| ids(block.position),
            self.num_target_blocks,
            |piece| piece.to,
        )
    }

    /// Appends the pages of one block of `group`, given its IDs in both caches. Only lanes whose
    /// receiving ranks satisfy `is_selected` count.
    pub(crate) fn list_pages(
        &self,
        group: usize,
        source_ids: &[u32],
        target_ids: &[u32],
        is_selected: impl Fn(&[usize]) -> bool,
        pages: &mut Vec<PagePair>,
    ) -> Option<()> {
        let lanes = self.lanes.iter();
        for lane in lanes.filter(|lane| lane.group == group && is_selected(&lane.targets)) {
            for &Piece { from, to, len } in &lane.pieces {
                let extent = |offset| Extent { offset, len };
                pages.push(PagePair {
                    source: extent(from.locate(source_ids, self.num_source_blocks)?),
                    target: extent(to.locate(target_ids, self.num_target_blocks)?),
                });
            }
        }
        Some(())
    }

    fn extents<'a>(
        &self,
        slice: &'a Slice,
        ids: impl Fn(&'a EngineBlock) -> Option<&'a [u32]>,
        num_blocks: u32,
        place: fn(&Piece) -> Place,
    ) -> Result<Vec<Extent>, DirectError> {
        let lane = self.lane(slice)?;
        self.num_bytes(slice)?;

        let mut extents = Vec::with_capacity(slice.blocks.len() * lane.pieces.len());
        for block in &slice.blocks {
            let ids = ids(block).filter(|_| block.position.group == lane.group);
            for piece in &lane.pieces {
                let offset = ids.and_then(|ids| place(piece).locate(ids, num_blocks));
                extents.push(Extent {
                    offset: offset.ok_or(DirectError::InvalidSlice)?,
                    len: piece.len,
                });
            }
        }
        Ok(extents)
    }

    fn lane(&self, slice: &Slice) -> Result<&Lane, DirectError> {
        let lane = self
            .lanes
            .get(slice.lane)
            .filter(|_| !slice.blocks.is_empty());
        lane.ok_or(DirectError::InvalidSlice)
    }
}

/// Walks two segment lists of equal total size in step, and sorts the overlaps into lanes.
fn intersect(group: usize, from: &[Segment], to: &[Segment], max_lane_bytes: u32) -> Vec<Lane> {
    let mut lanes: Vec<Lane> = Vec::new();
    let mut sources = SegmentCursor::new(from);
    let mut targets = SegmentCursor::new(to);

    while let Some((source, target)) = sources.segments.first().zip(targets.segments.first()) {
        let len = sources
            .remaining()
            .min(targets.remaining())
            .min(max_lane_bytes);
        let piece = Piece {
            from: sources.take(len),
            to: targets.take(len),
            len,
        };

        let has_room = |lane: &Lane| {
            lane.sources == source.ranks
                && lane.targets == target.ranks
                && lane.block_bytes + len <= max_lane_bytes
        };
        let index = lanes.iter().rposition(has_room).unwrap_or_else(|| {
            lanes.push(Lane {
                group,
                sources: source.ranks.clone(),
                targets: target.ranks.clone(),
                pieces: Vec::new(),
                block_bytes: 0,
            });
            lanes.len() - 1
        });
        lanes[index].push(piece);
    }
    lanes
}

/// A position in a block: `offset` bytes into the first of `segments`.
struct SegmentCursor<'a> {
    segments: &'a [Segment],
    offset: u32,
}

impl<'a> SegmentCursor<'a> {
    fn new(segments: &'a [Segment]) -> Self {
        Self {
            segments,
            offset: 0,
        }
    }

    fn remaining(&self) -> u32 {
        self.segments[0].size - self.offset
    }

    /// Returns the current place and moves on by at most [`Self::remaining`] bytes.
    fn take(&mut self, len: u32) -> Place {
        let place = Place::of(&self.segments[0]).advance(self.offset);
        self.offset += len;
        if self.remaining() == 0 {
            *self = Self::new(&self.segments[1..]);
        }
        place
    }
}

#[cfg(test)]
mod tests;
