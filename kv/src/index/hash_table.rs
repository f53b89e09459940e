//! Extendible hash table from block hash to *slot*, the block's position in the prefix index's
//! storage.
//!
//! Keys are reduced to 64-bit fingerprints. An array indexed by their top bits (the directory)
//! points to segments of 32 buckets, so a resize touches at most two segments (a merge also scans
//! the directory). A bucket is one cache line with ten entries (*ways*), each with an 8-bit tag, an
//! 8-bit fingerprint prefix and a slot. The caller verifies the full hash stored at that slot.
//!
//! An entry whose *home* bucket is full is *displaced* to a later one by linear probing. Each
//! bucket counts the entries that probed past it, so there are no tombstones and a miss usually
//! reads one cache line. With multiple segments, an entry takes 10 to 23 bytes.

use starling_ids::BlockHash;

use super::prefetch::prefetch;

/// Entries per 64-byte bucket.
const WAYS: usize = 10;
/// Buckets per segment; a single-segment table may have fewer. A split blocks lookups for about 5
/// µs.
const SEGMENT_BUCKETS: usize = 32;
const MIN_BUCKETS: usize = 8;
/// Average entries per bucket at which a segment splits. Few buckets overflow at this load.
const SPLIT_LOAD: usize = 6;
/// Maximum average entries per bucket after a merge.
const MERGE_LOAD: usize = 4;
/// A segment with fewer entries than this tries to merge with its buddy, the other half of the
/// split that created it.
const SPARSE_SEGMENT_LEN: usize = MERGE_LOAD / 2 * SEGMENT_BUCKETS;
/// Maximum segment depth. Entries that would need a deeper split go to the overflow list `stash`.
const MAX_DEPTH: u32 = 22;

/// A 64-bit mix of a block hash. High bits select the segment, low bits the bucket, and bits 16 to
/// 23 form the tag.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Fingerprint(u64);

impl Fingerprint {
    pub(super) fn from_hash(hash: BlockHash) -> Self {
        // A folded multiply distributes even sequential hashes.
        let high = (hash.0 >> 64) as u64 ^ 0x9e37_79b9_7f4a_7c15;
        let low = hash.0 as u64 ^ 0xd1b5_4a32_d192_ed03;
        let product = u128::from(high) * u128::from(low);
        Self((product >> 64) as u64 ^ product as u64)
    }

    /// Never 0, which marks a free entry.
    fn tag(self) -> u8 {
        ((self.0 >> 16) as u8).max(1)
    }

    fn bucket(self, mask: usize) -> usize {
        self.0 as u16 as usize & mask
    }
}

/// One cache line.
#[derive(Debug, Clone, Copy)]
#[repr(C, align(64))]
struct Bucket {
    /// Ten tags, ten fingerprint prefixes, the overflow count and the displaced mask.
    bytes: [u8; 24],
    slots: [u32; WAYS],
}

const PREFIX_OFFSET: usize = WAYS;
const OVERFLOW_OFFSET: usize = 2 * WAYS;
/// Offset of the bitmask of entries that overflowed from an earlier bucket.
const DISPLACED_OFFSET: usize = OVERFLOW_OFFSET + 2;
/// Leading fingerprint bits stored per entry.
const PREFIX_BITS: u32 = 8;

impl Bucket {
    const EMPTY: Self = Self {
        bytes: [0; 24],
        slots: [0; WAYS],
    };

    /// Returns the bitmask of ways with this tag.
    #[inline]
    fn match_tag(&self, tag: u8) -> u32 {
        let (head, _) = self.bytes.split_first_chunk().unwrap_or((&[0; 16], &[]));
        match_byte(head, tag) & ((1 << WAYS) - 1)
    }

    fn occupied_ways(&self) -> impl Iterator<Item = usize> + use<> {
        let bytes = self.bytes;
        (0..WAYS).filter(move |way| bytes[*way] != 0)
    }

    /// Reconstructs the prefix, tag and bucket bits of an entry's fingerprint, given this bucket's
    /// `index`. Returns `None` for a displaced entry, whose home bucket is unknown.
    fn fingerprint(&self, way: usize, index: usize) -> Option<Fingerprint> {
        let tag = u64::from(self.bytes[way]);
        let prefix = u64::from(self.bytes[PREFIX_OFFSET + way]);
        let is_displaced = self.read_u16(DISPLACED_OFFSET) >> way & 1 == 1;
        (!is_displaced).then_some(Fingerprint(
            prefix << (64 - PREFIX_BITS) | tag << 16 | index as u64,
        ))
    }

    #[inline]
    fn set(&mut self, way: usize, fingerprint: Fingerprint, slot: u32, is_displaced: bool) {
        self.bytes[way] = fingerprint.tag();
        self.bytes[PREFIX_OFFSET + way] = (fingerprint.0 >> (64 - PREFIX_BITS)) as u8;
        self.slots[way] = slot;
        if is_displaced {
            self.write_u16(DISPLACED_OFFSET, self.read_u16(DISPLACED_OFFSET) | 1 << way);
        }
    }

    #[inline]
    fn clear(&mut self, way: usize) {
        self.bytes[way] = 0;
        let displaced = self.read_u16(DISPLACED_OFFSET);
        if displaced != 0 {
            self.write_u16(DISPLACED_OFFSET, displaced & !(1 << way));
        }
    }

    #[inline]
    fn read_u16(&self, index: usize) -> u16 {
        u16::from_le_bytes([self.bytes[index], self.bytes[index + 1]])
    }

    #[inline]
    fn write_u16(&mut self, index: usize, value: u16) {
        [self.bytes[index], self.bytes[index + 1]] = value.to_le_bytes();
    }

    /// Number of entries that probed past this bucket. Sticks at `u16::MAX`.
    #[inline]
    fn overflow_count(&self) -> u16 {
        self.read_u16(OVERFLOW_OFFSET)
    }

    fn increment_overflow(&mut self) {
        self.write_u16(OVERFLOW_OFFSET, self.overflow_count().saturating_add(1));
    }

    /// Removes the entries that overflowed from an earlier bucket.
    fn drain_displaced(&mut self, out: &mut DisplacedSlots) {
        let displaced = self.read_u16(DISPLACED_OFFSET);
        for way in (0..WAYS).filter(|way| displaced >> way & 1 == 1) {
            self.bytes[way] = 0;
            out.push(self.slots[way]);
        }
        self.write_u16(DISPLACED_OFFSET, 0);
        self.write_u16(OVERFLOW_OFFSET, 0);
    }

    /// Moves entries with prefix bit `depth` set into a new bucket. Displaced entries must be
    /// drained first.
    fn split_off(&mut self, depth: u32) -> Self {
        let mut sibling = *self;
        let shift = PREFIX_BITS - 1 - depth;
        for way in 0..WAYS {
            let move_mask = (self.bytes[PREFIX_OFFSET + way] >> shift & 1).wrapping_neg();
            sibling.bytes[way] &= move_mask;
            self.bytes[way] &= !move_mask;
        }
        sibling
    }

    fn count(&self) -> u32 {
        WAYS as u32 - self.match_tag(0).count_ones()
    }

    fn decrement_overflow(&mut self) {
        // A saturated count is no longer exact and must not decrease.
        if (1..u16::MAX).contains(&self.overflow_count()) {
            self.write_u16(OVERFLOW_OFFSET, self.overflow_count() - 1);
        }
    }
}

/// Returns a mask with bit `i` set where `bytes[i] == needle`.
#[inline]
#[allow(
    unused_unsafe,
    reason = "compilers differ in whether the target's own features need it"
)]
fn match_byte(bytes: &[u8; 16], needle: u8) -> u32 {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_mm_cmpeq_epi8, _mm_movemask_epi8, _mm_set_epi64x, _mm_set1_epi8};
        let packed = u128::from_le_bytes(*bytes);
        let high = (packed >> 64) as i64;
        let low = packed as i64;
        // SAFETY: these instructions are part of every x86-64 processor, and they read no memory.
        let matches = unsafe {
            _mm_movemask_epi8(_mm_cmpeq_epi8(
                _mm_set_epi64x(high, low),
                _mm_set1_epi8(needle as i8),
            ))
        };
        matches as u32
    }
    #[cfg(not(target_arch = "x86_64"))]
    {
        bytes.iter().enumerate().fold(0, |found, (at, byte)| {
            found | u32::from(*byte == needle) << at
        })
    }
}

/// Returns the lowest way in a [`Bucket::match_tag`] mask.
#[inline]
fn first_way(found: u32) -> usize {
    (found.trailing_zeros() as usize).min(WAYS - 1)
}

#[derive(Debug, Clone, Copy)]
struct EntryPosition {
    segment: usize,
    bucket: usize,
    way: usize,
}

#[derive(Debug)]
struct Segment {
    /// The length is the table's `mask + 1`, a power of two.
    buckets: Box<[Bucket]>,
    len: u32,
    /// Local depth: the number of leading fingerprint bits that all entries share.
    depth: u32,
}

impl Segment {
    fn new(buckets: usize, depth: u32) -> Self {
        Self {
            buckets: vec![Bucket::EMPTY; buckets].into_boxed_slice(),
            len: 0,
            depth,
        }
    }
}

/// Entries of a drained segment. Fixed-size to avoid allocating under the write lock.
struct DrainedEntries {
    fingerprints: [Option<Fingerprint>; SEGMENT_BUCKETS * WAYS],
    slots: [u32; SEGMENT_BUCKETS * WAYS],
    len: usize,
}

impl DrainedEntries {
    fn iter(&self) -> impl Iterator<Item = (Fingerprint, u32)> {
        self.fingerprints[..self.len]
            .iter()
            .flatten()
            .copied()
            .zip(self.slots[..self.len].iter().copied())
    }
}

/// Slots awaiting reinsertion. Fixed-size to avoid allocating under the write lock.
struct DisplacedSlots {
    slots: [u32; SEGMENT_BUCKETS * WAYS],
    len: usize,
}

impl DisplacedSlots {
    const EMPTY: Self = Self {
        slots: [0; SEGMENT_BUCKETS * WAYS],
        len: 0,
    };

    fn push(&mut self, slot: u32) {
        if let Some(free) = self.slots.get_mut(self.len) {
            *free = slot;
            self.len += 1;
        }
    }
}

/// Provides the full hashes, which the table does not store, for rehashing.
pub(super) trait HashSource {
    fn hash(&self, slot: u32) -> BlockHash;
    fn prefetch(&self, slot: u32);
}

/// Maps fingerprints to page slots.
#[derive(Debug)]
pub(super) struct SlotTable {
    /// Segment indices, keyed by the top `global_depth` fingerprint bits.
    directory: Vec<u32>,
    global_depth: u32,
    /// Buckets per segment minus one.
    mask: usize,
    segments: Vec<Segment>,
    /// Entries with improbably many collisions. Adversarial hashes cost a linear search here
    /// instead of unbounded directory growth.
    stash: Vec<(Fingerprint, u32)>,
    len: usize,
}

impl Default for SlotTable {
    fn default() -> Self {
        Self {
            directory: vec![0],
            global_depth: 0,
            mask: MIN_BUCKETS - 1,
            segments: vec![Segment::new(MIN_BUCKETS, 0)],
            stash: Vec::new(),
            len: 0,
        }
    }
}

impl SlotTable {
    #[inline]
    fn directory_index(&self, fingerprint: Fingerprint) -> usize {
        (fingerprint.0 >> 1 >> (63 - self.global_depth)) as usize
    }

    #[inline]
    fn segment_of(&self, fingerprint: Fingerprint) -> usize {
        self.directory[self.directory_index(fingerprint)] as usize
    }

    #[inline]
    pub(super) fn prefetch(&self, fingerprint: Fingerprint) {
        prefetch(self.home_bucket(fingerprint));
    }

    #[inline]
    fn home_bucket(&self, fingerprint: Fingerprint) -> &Bucket {
        &self.segments[self.segment_of(fingerprint)].buckets[fingerprint.bucket(self.mask)]
    }

    /// Checks only the home bucket, so `false` is inconclusive.
    #[inline]
    pub(super) fn is_definitely_absent(&self, fingerprint: Fingerprint) -> bool {
        let bucket = self.home_bucket(fingerprint);
        bucket.match_tag(fingerprint.tag()) == 0
            && bucket.overflow_count() == 0
            && self.stash.is_empty()
    }

    /// Returns the first slot with a matching tag in the home bucket. May be a false positive.
    #[inline]
    pub(super) fn probe_unverified(&self, fingerprint: Fingerprint) -> Option<u32> {
        let bucket = self.home_bucket(fingerprint);
        let found = bucket.match_tag(fingerprint.tag());
        (found != 0).then(|| bucket.slots[first_way(found)])
    }

    /// Returns the first candidate slot that satisfies `is_match`.
    #[inline]
    pub(super) fn probe(
        &self,
        fingerprint: Fingerprint,
        is_match: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        if let Some(found) = self.find(fingerprint, &is_match) {
            return Some(self.segments[found.segment].buckets[found.bucket].slots[found.way]);
        }
        self.stash
            .iter()
            .find(|(other, slot)| *other == fingerprint && is_match(*slot))
            .map(|(_, slot)| *slot)
    }

    #[inline]
    fn find(
        &self,
        fingerprint: Fingerprint,
        is_match: impl Fn(u32) -> bool,
    ) -> Option<EntryPosition> {
        let segment = self.segment_of(fingerprint);
        let buckets = &self.segments[segment].buckets;
        let mut index = fingerprint.bucket(self.mask);

        for _ in 0..=self.mask {
            let bucket = &buckets[index];
            let mut found = bucket.match_tag(fingerprint.tag());
            while found != 0 {
                let way = first_way(found);
                if is_match(bucket.slots[way]) {
                    return Some(EntryPosition {
                        segment,
                        bucket: index,
                        way,
                    });
                }
                found &= found - 1;
            }

            if bucket.overflow_count() == 0 {
                return None;
            }
            index = (index + 1) & self.mask;
        }

        None
    }

    /// Inserts an entry, which must not already be present.
    #[inline]
    pub(super) fn insert(&mut self, fingerprint: Fingerprint, slot: u32, hashes: &impl HashSource) {
        self.len += 1;
        let index = self.segment_of(fingerprint);
        let mask = self.mask;
        let segment = &mut self.segments[index];
        let bucket = &mut segment.buckets[fingerprint.bucket(mask)];
        let free = bucket.match_tag(0);
        if free != 0 && segment.len as usize <= SPLIT_LOAD * mask {
            segment.len += 1;
            return bucket.set(first_way(free), fingerprint, slot, false);
        }
        self.insert_slow(fingerprint, slot, hashes);
    }

    /// Handles a full home bucket or segment.
    #[cold]
    fn insert_slow(&mut self, fingerprint: Fingerprint, slot: u32, hashes: &impl HashSource) {
        let mut segment = self.segment_of(fingerprint);
        while self.segments[segment].len as usize > SPLIT_LOAD * self.mask {
            if !self.grow(segment, fingerprint, hashes) {
                self.stash.push((fingerprint, slot));
                return;
            }
            segment = self.segment_of(fingerprint);
        }
        self.insert_into_segment(segment, fingerprint, slot);
    }

    /// The segment must have a free entry.
    #[inline]
    fn insert_into_segment(&mut self, segment: usize, fingerprint: Fingerprint, slot: u32) {
        let segment = &mut self.segments[segment];
        segment.len += 1;
        let home = fingerprint.bucket(self.mask);
        let mut index = home;
        loop {
            let bucket = &mut segment.buckets[index];
            let free = bucket.match_tag(0);
            if free != 0 {
                return bucket.set(first_way(free), fingerprint, slot, index != home);
            }
            bucket.increment_overflow();
            index = (index + 1) & self.mask;
        }
    }

    /// Removes an entry if present.
    #[inline]
    pub(super) fn remove(&mut self, fingerprint: Fingerprint, slot: u32, hashes: &impl HashSource) {
        let index = self.segment_of(fingerprint);
        let mask = self.mask;
        let segment = &mut self.segments[index];
        let bucket = &mut segment.buckets[fingerprint.bucket(mask)];
        let found = bucket.match_tag(fingerprint.tag());
        let way = first_way(found);
        if found != 0 && bucket.slots[way] == slot && segment.len as usize > SPARSE_SEGMENT_LEN {
            bucket.clear(way);
            segment.len -= 1;
            self.len -= 1;
            return;
        }
        self.remove_slow(fingerprint, slot, hashes);
    }

    /// Handles displaced or stashed entries and merges sparse segments.
    #[cold]
    fn remove_slow(&mut self, fingerprint: Fingerprint, slot: u32, hashes: &impl HashSource) {
        let Some(found) = self.find(fingerprint, |other| other == slot) else {
            if let Some(index) = self.find_in_stash(fingerprint, slot) {
                self.stash.swap_remove(index);
                self.len -= 1;
            }
            return;
        };
        let segment = &mut self.segments[found.segment];
        segment.buckets[found.bucket].clear(found.way);
        let mut index = fingerprint.bucket(self.mask);
        while index != found.bucket {
            segment.buckets[index].decrement_overflow();
            index = (index + 1) & self.mask;
        }
        self.len -= 1;
        segment.len -= 1;
        if segment.depth > 0 && (segment.len as usize) < SPARSE_SEGMENT_LEN {
            self.merge(found.segment, fingerprint, hashes);
        } else if self.len == 0 {
            *self = Self::default();
        }
    }

    /// Repoints an entry from slot `old` to slot `new`.
    pub(super) fn relocate(&mut self, fingerprint: Fingerprint, old: u32, new: u32) {
        if let Some(found) = self.find(fingerprint, |slot| slot == old) {
            self.segments[found.segment].buckets[found.bucket].slots[found.way] = new;
        } else if let Some(index) = self.find_in_stash(fingerprint, old) {
            self.stash[index].1 = new;
        }
    }

    fn find_in_stash(&self, fingerprint: Fingerprint, slot: u32) -> Option<usize> {
        let wanted = (fingerprint, slot);
        self.stash.iter().position(|entry| *entry == wanted)
    }

    /// Splits a full segment, or doubles it if it has fewer than `SEGMENT_BUCKETS` buckets. Returns
    /// `false` if the segment has split far more often than the table's size explains, which
    /// indicates colliding hashes.
    #[cold]
    fn grow(&mut self, segment: usize, fingerprint: Fingerprint, hashes: &impl HashSource) -> bool {
        if self.mask + 1 < SEGMENT_BUCKETS {
            // Doubling adds a bit to the bucket index. Entries do not store that bit, so recompute
            // their fingerprints from the full hashes.
            let entries = self.drain_segment(segment, false, hashes);
            self.mask = 2 * self.mask + 1;
            self.segments[segment] = Segment::new(self.mask + 1, 0);
            entries.iter().for_each(|(fingerprint, slot)| {
                self.insert_into_segment(segment, fingerprint, slot)
            });
            return true;
        }

        let depth = self.segments[segment].depth;
        if depth >= ((self.len / (SPLIT_LOAD * SEGMENT_BUCKETS) + 1).ilog2() + 4).min(MAX_DEPTH) {
            return false;
        }

        if depth == self.global_depth {
            let doubled = self.directory.iter().flat_map(|segment| [*segment; 2]);
            self.directory = doubled.collect();
            self.global_depth += 1;
        }

        let other = self.segments.len();
        self.segments.push(Segment::new(SEGMENT_BUCKETS, depth + 1));
        let span = 1usize << (self.global_depth - depth);
        let start = self.directory_index(fingerprint) & !(span - 1);
        self.directory[start + span / 2..start + span].fill(other as u32);

        if depth < PREFIX_BITS {
            self.split(segment, other, hashes);
        } else {
            let entries = self.drain_segment(segment, false, hashes);
            self.segments[segment].depth = depth + 1;
            for (fingerprint, slot) in entries.iter() {
                self.insert_into_segment(self.segment_of(fingerprint), fingerprint, slot);
            }
        }
        true
    }

    /// Splits `segment` into the empty segment `other` using the stored prefixes. Entries keep
    /// their bucket and way; only displaced ones are rehashed.
    fn split(&mut self, segment: usize, other: usize, hashes: &impl HashSource) {
        let depth = self.segments[segment].depth;
        let mut displaced = DisplacedSlots::EMPTY;
        let (before, after) = self.segments.split_at_mut(other);
        let (Some(from), Some(to)) = (before.get_mut(segment), after.first_mut()) else {
            return;
        };
        for (bucket, sibling) in from.buckets.iter_mut().zip(&mut to.buckets) {
            if bucket.read_u16(DISPLACED_OFFSET) | bucket.overflow_count() != 0 {
                bucket.drain_displaced(&mut displaced);
            }
            *sibling = bucket.split_off(depth);
            to.len += sibling.count();
        }
        from.len -= to.len + displaced.len as u32;
        from.depth = depth + 1;
        let displaced = &displaced.slots[..displaced.len];
        displaced.iter().for_each(|slot| hashes.prefetch(*slot));
        for slot in displaced {
            let fingerprint = Fingerprint::from_hash(hashes.hash(*slot));
            self.insert_into_segment(self.segment_of(fingerprint), fingerprint, *slot);
        }
    }

    /// Removes and returns a segment's entries. With `allow_partial`, only the prefix, tag and
    /// bucket bits of each fingerprint are valid, which avoids most rehashing.
    fn drain_segment(
        &mut self,
        segment: usize,
        allow_partial: bool,
        hashes: &impl HashSource,
    ) -> DrainedEntries {
        let Segment { buckets, len, .. } = &mut self.segments[segment];
        let mut drained = DrainedEntries {
            fingerprints: [None; SEGMENT_BUCKETS * WAYS],
            slots: [0; SEGMENT_BUCKETS * WAYS],
            len: 0,
        };

        for (index, bucket) in buckets.iter().enumerate() {
            for way in bucket.occupied_ways() {
                drained.fingerprints[drained.len] =
                    bucket.fingerprint(way, index).filter(|_| allow_partial);
                drained.slots[drained.len] = bucket.slots[way];
                drained.len += 1;
            }
        }

        let needs_rehash = |index: &usize| drained.fingerprints[*index].is_none();
        (0..drained.len)
            .filter(needs_rehash)
            .for_each(|index| hashes.prefetch(drained.slots[index]));
        for index in 0..drained.len {
            drained.fingerprints[index]
                .get_or_insert_with(|| Fingerprint::from_hash(hashes.hash(drained.slots[index])));
        }

        buckets.fill(Bucket::EMPTY);
        *len = 0;
        drained
    }

    /// Merges a segment with its buddy if both are sparse.
    #[cold]
    fn merge(&mut self, segment: usize, fingerprint: Fingerprint, hashes: &impl HashSource) {
        let depth = self.segments[segment].depth;
        let span = 1usize << (self.global_depth - depth);
        let start = self.directory_index(fingerprint) & !(span - 1);
        let other = self.directory[start ^ span] as usize;
        let combined_len = (self.segments[segment].len + self.segments[other].len) as usize;
        if self.segments[other].depth != depth || combined_len > MERGE_LOAD * SEGMENT_BUCKETS {
            return;
        }
        let entries = self.drain_segment(other, true, hashes);
        let merged_start = start & !(2 * span - 1);
        self.directory[merged_start..merged_start + 2 * span].fill(segment as u32);
        self.segments[segment].depth = depth - 1;
        entries
            .iter()
            .for_each(|(fingerprint, slot)| self.insert_into_segment(segment, fingerprint, slot));
        self.drop_segment(other);
        self.shrink_directory();
    }

    /// Swap-removes an empty segment and updates the directory.
    fn drop_segment(&mut self, empty: usize) {
        let last = self.segments.len() - 1;
        self.directory
            .iter_mut()
            .filter(|segment| **segment == last as u32)
            .for_each(|segment| *segment = empty as u32);
        self.segments.swap_remove(empty);
    }

    /// Halves the directory while no segment is at the global depth.
    fn shrink_directory(&mut self) {
        while self.global_depth > 0 && self.segments.len() * 4 <= self.directory.len() {
            let is_deepest = |segment: &Segment| segment.depth == self.global_depth;
            if self.segments.iter().any(is_deepest) {
                return;
            }
            self.directory = self.directory.iter().step_by(2).copied().collect();
            self.global_depth -= 1;
        }
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = u32> {
        let buckets = self.segments.iter().flat_map(|segment| &segment.buckets);
        let occupied_slots = |bucket: &Bucket| {
            let slots = bucket.slots;
            bucket.occupied_ways().map(move |way| slots[way])
        };
        buckets
            .flat_map(occupied_slots)
            .chain(self.stash.iter().map(|(_, slot)| *slot))
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.segments.len() * (self.mask + 1) * size_of::<Bucket>()
            + self.directory.capacity() * 4
            + self.segments.capacity() * size_of::<Segment>()
            + self.stash.capacity() * size_of::<(Fingerprint, u32)>()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    fn hash(slot: u32) -> BlockHash {
        BlockHash(u128::from(slot) << 64)
    }

    fn fingerprint(slot: u32) -> Fingerprint {
        Fingerprint::from_hash(hash(slot))
    }

    /// Derives each hash from its slot.
    struct FnHashSource(fn(u32) -> BlockHash);

    impl HashSource for FnHashSource {
        fn hash(&self, slot: u32) -> BlockHash {
            (self.0)(slot)
        }

        fn prefetch(&self, _slot: u32) {}
    }

    #[test]
    fn grows_and_releases_memory() {
        let mut table = SlotTable::default();
        let empty = table.heap_bytes();

        let count = 200_000u32;
        let mut max_bytes_per_entry = 0;
        for slot in 0..count {
            table.insert(fingerprint(slot), slot, &FnHashSource(hash));
            if slot > 20_000 && slot % 1_000 == 0 {
                max_bytes_per_entry = max_bytes_per_entry.max(table.heap_bytes() / slot as usize);
            }
        }
        assert!(max_bytes_per_entry < 26, "{max_bytes_per_entry}");

        for slot in 0..count {
            assert_eq!(
                table.probe(fingerprint(slot), |found| found == slot),
                Some(slot)
            );
        }

        for slot in 0..count {
            table.remove(fingerprint(slot), slot, &FnHashSource(hash));
        }
        assert_eq!(table.len(), 0);
        assert!(
            table.heap_bytes() <= 3 * empty,
            "{} of {empty}",
            table.heap_bytes()
        );
    }

    #[test]
    fn colliding_hashes_stay_correct_with_bounded_directory() {
        let mut table = SlotTable::default();
        // Worst case: all entries share one fingerprint.
        let colliding_hashes = FnHashSource(|_| BlockHash(7));
        let fingerprint = Fingerprint::from_hash(BlockHash(7));
        for slot in 0..3_000 {
            table.insert(fingerprint, slot, &colliding_hashes);
        }
        assert!(table.directory.len() <= 256, "{}", table.directory.len());
        assert_eq!(
            table.probe(fingerprint, |found| found == 2_999),
            Some(2_999)
        );
        (0..3_000).for_each(|slot| table.remove(fingerprint, slot, &colliding_hashes));
        assert_eq!(table.len(), 0);
        assert!(table.probe(fingerprint, |_| true).is_none());
    }

    proptest! {
        #[test]
        fn matches_hash_map_model(ops in prop::collection::vec((0u32..3_000, any::<bool>()), 1..6_000)) {
            let mut table = SlotTable::default();
            // A key's slot is `key`, or `key + 10_000` after relocation.
            let mut model: HashMap<u32, u32> = HashMap::new();
            let hashes = FnHashSource(|slot| hash(slot % 10_000));
            for (key, add) in ops {
                match (model.get(&key).copied(), add) {
                    (None, true) => {
                        table.insert(fingerprint(key), key, &hashes);
                        model.insert(key, key);
                    }
                    (Some(slot), true) => {
                        let moved = (slot + 10_000) % 20_000;
                        table.relocate(fingerprint(key), slot, moved);
                        model.insert(key, moved);
                    }
                    (Some(slot), false) => {
                        table.remove(fingerprint(key), slot, &hashes);
                        model.remove(&key);
                    }
                    (None, false) => {}
                }
            }
            prop_assert_eq!(table.len(), model.len());
            for key in 0..3_000u32 {
                let found = table.probe(fingerprint(key), |slot| slot % 10_000 == key);
                prop_assert_eq!(found, model.get(&key).copied());
            }
        }
    }
}
