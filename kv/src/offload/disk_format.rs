//! On-disk format of block slots and index records.
//!
//! Integers are little-endian. Each record starts with an xxh3-64 checksum, which is verified
//! before any field is trusted.

use std::collections::HashMap;

use starling_ids::{BlockHash, TokenId};
use twox_hash::XxHash3_64;

use super::aligned_buffer::{AlignedBuffer, DIRECT_IO_ALIGN};
use super::tier_slots::{SlotEntry, SlotId};
use super::{OffloadBlockSpec, OffloadedBlock};
use crate::hash::BuildFoldHasher;

/// Size of an index record and of the index header.
pub(super) const RECORD_BYTES: usize = 64;
const BLOCK_HEADER_BYTES: usize = 64;
const INDEX_MAGIC: [u8; 8] = *b"starkv-1";
const BLOCK_MAGIC: [u8; 4] = *b"skvb";

/// Returns the size of a slot: header, tokens and KV data, padded for direct I/O.
pub(super) fn slot_bytes(spec: &OffloadBlockSpec) -> usize {
    (BLOCK_HEADER_BYTES + 4 * spec.block_size + spec.block_bytes).next_multiple_of(DIRECT_IO_ALIGN)
}

fn write_bytes(bytes: &mut [u8], offset: usize, value: &[u8]) {
    bytes[offset..offset + value.len()].copy_from_slice(value);
}

fn read_array<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    let mut value = [0; N];
    if let Some(found) = bytes.get(offset..offset + N) {
        value.copy_from_slice(found);
    }
    value
}

fn write_parent(bytes: &mut [u8], parent: Option<BlockHash>) {
    write_bytes(bytes, 32, &parent.map_or(0, |hash| hash.0).to_le_bytes());
}

fn write_checksum(bytes: &mut [u8]) -> u64 {
    let checksum = XxHash3_64::oneshot(&bytes[8..]);
    write_bytes(bytes, 0, &checksum.to_le_bytes());
    checksum
}

/// Serializes a block into `buffer`. Returns its checksum, or `None` if it does not match `spec`.
pub(super) fn encode_block(
    block: &OffloadedBlock,
    spec: &OffloadBlockSpec,
    buffer: &mut AlignedBuffer,
) -> Option<u64> {
    let fits = block.bytes.len() == spec.block_bytes && block.tokens.len() == spec.block_size;
    let out = buffer.as_mut_slice();
    if !fits || out.len() < slot_bytes(spec) {
        return None;
    }

    write_bytes(out, 8, &BLOCK_MAGIC);
    write_bytes(out, 12, &u32::from(block.parent.is_some()).to_le_bytes());
    write_bytes(out, 16, &block.hash.0.to_le_bytes());
    write_parent(out, block.parent);
    write_bytes(out, 48, &(block.tokens.len() as u32).to_le_bytes());
    write_bytes(out, 52, &(block.bytes.len() as u32).to_le_bytes());
    write_bytes(out, 56, &spec.layout_digest.to_le_bytes());

    for (index, token) in block.tokens.iter().enumerate() {
        write_bytes(out, BLOCK_HEADER_BYTES + 4 * index, &token.to_le_bytes());
    }
    let offset = BLOCK_HEADER_BYTES + 4 * block.tokens.len();
    write_bytes(out, offset, &block.bytes);

    let end = offset + block.bytes.len();
    out[end..].fill(0);
    Some(write_checksum(&mut out[..end]))
}

/// Deserializes a block. Returns `None` unless it matches `spec`, `hash` and `checksum`.
pub(super) fn decode_block(
    mut buffer: AlignedBuffer,
    spec: &OffloadBlockSpec,
    hash: BlockHash,
    checksum: u64,
) -> Option<OffloadedBlock> {
    let tokens_end = BLOCK_HEADER_BYTES + 4 * spec.block_size;
    let end = tokens_end + spec.block_bytes;
    let bytes = buffer.get(..end)?;

    let is_valid = u64::from_le_bytes(read_array(bytes, 0)) == checksum
        && XxHash3_64::oneshot(&bytes[8..]) == checksum
        && read_array(bytes, 8) == BLOCK_MAGIC
        && u128::from_le_bytes(read_array(bytes, 16)) == hash.0
        && u32::from_le_bytes(read_array(bytes, 48)) as usize == spec.block_size
        && u32::from_le_bytes(read_array(bytes, 52)) as usize == spec.block_bytes
        && u64::from_le_bytes(read_array(bytes, 56)) == spec.layout_digest;
    if !is_valid {
        return None;
    }

    let parent = (read_array(bytes, 12) == 1u32.to_le_bytes())
        .then(|| BlockHash(u128::from_le_bytes(read_array(bytes, 32))));
    let tokens = bytes[BLOCK_HEADER_BYTES..tokens_end]
        .chunks_exact(4)
        .map(|token| TokenId::from_le_bytes(read_array(token, 0)))
        .collect();

    buffer.narrow(tokens_end, end);
    Some(OffloadedBlock {
        hash,
        parent,
        tokens,
        bytes: buffer,
    })
}

pub(super) fn index_header(spec: &OffloadBlockSpec) -> [u8; RECORD_BYTES] {
    let mut record = [0; RECORD_BYTES];
    write_bytes(&mut record, 8, &INDEX_MAGIC);
    write_bytes(&mut record, 16, &spec.layout_digest.to_le_bytes());
    write_bytes(&mut record, 24, &spec.seed.0.to_le_bytes());
    write_bytes(&mut record, 40, &(spec.block_size as u64).to_le_bytes());
    write_bytes(&mut record, 48, &(spec.block_bytes as u64).to_le_bytes());
    write_checksum(&mut record);
    record
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IndexRecord {
    Put(BlockHash, SlotEntry),
    Remove(BlockHash),
}

impl IndexRecord {
    pub(super) fn to_bytes(self) -> [u8; RECORD_BYTES] {
        let mut record = [0; RECORD_BYTES];
        match self {
            Self::Put(hash, stored) => {
                record[8] = 1;
                record[9] = u8::from(stored.parent.is_some());
                write_bytes(&mut record, 12, &stored.slot.to_le_bytes());
                write_bytes(&mut record, 16, &hash.0.to_le_bytes());
                write_parent(&mut record, stored.parent);
                write_bytes(&mut record, 48, &stored.checksum.to_le_bytes());
            }
            Self::Remove(hash) => {
                record[8] = 2;
                write_bytes(&mut record, 16, &hash.0.to_le_bytes());
            }
        }
        write_checksum(&mut record);
        record
    }

    fn from_bytes(record: &[u8]) -> Option<Self> {
        if record.len() != RECORD_BYTES
            || u64::from_le_bytes(read_array(record, 0)) != XxHash3_64::oneshot(&record[8..])
        {
            return None;
        }
        let hash = BlockHash(u128::from_le_bytes(read_array(record, 16)));
        match record[8] {
            1 => {
                let parent = (record[9] == 1)
                    .then(|| BlockHash(u128::from_le_bytes(read_array(record, 32))));
                let entry = SlotEntry {
                    slot: SlotId::from_le_bytes(read_array(record, 12)),
                    parent,
                    checksum: u64::from_le_bytes(read_array(record, 48)),
                };
                Some(Self::Put(hash, entry))
            }
            2 => Some(Self::Remove(hash)),
            _ => None,
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ParsedIndex {
    /// Valid records in log order.
    pub(super) records: Vec<IndexRecord>,
    /// Number of torn or corrupt records skipped.
    pub(super) corrupt_records: usize,
}

/// Parses an index file, skipping corrupt records. Returns `None` if the header does not match
/// `spec`.
pub(super) fn parse_index(bytes: &[u8], spec: &OffloadBlockSpec) -> Option<ParsedIndex> {
    let (header, rest) = bytes.split_at_checked(RECORD_BYTES)?;
    if header != index_header(spec) {
        return None;
    }
    let mut parsed = ParsedIndex::default();
    for record in rest.chunks(RECORD_BYTES) {
        match IndexRecord::from_bytes(record) {
            Some(record) => parsed.records.push(record),
            None => parsed.corrupt_records += 1,
        }
    }
    Some(parsed)
}

/// Returns the live entries, oldest first. The last write wins, both per slot and per block.
pub(super) fn replay_records(records: &[IndexRecord]) -> Vec<(BlockHash, SlotEntry)> {
    let mut live: HashMap<BlockHash, (usize, SlotEntry), BuildFoldHasher> = HashMap::default();
    let mut owners: HashMap<SlotId, BlockHash> = HashMap::new();

    for (seq, record) in records.iter().enumerate() {
        match record {
            IndexRecord::Put(hash, stored) => {
                if let Some(previous) = owners
                    .insert(stored.slot, *hash)
                    .filter(|previous| previous != hash)
                {
                    live.remove(&previous);
                }
                if let Some((_, moved)) = live.insert(*hash, (seq, *stored))
                    && moved.slot != stored.slot
                {
                    owners.remove(&moved.slot);
                }
            }
            IndexRecord::Remove(hash) => {
                if let Some((_, removed)) = live.remove(hash) {
                    owners.remove(&removed.slot);
                }
            }
        }
    }

    let mut live: Vec<_> = live.into_iter().collect();
    live.sort_unstable_by_key(|(_, (seq, _))| *seq);
    live.into_iter()
        .map(|(hash, (_, stored))| (hash, stored))
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::hash::HashSeed;

    const SPEC: OffloadBlockSpec = OffloadBlockSpec {
        block_bytes: 100,
        block_size: 3,
        layout_digest: 7,
        seed: HashSeed(9),
    };

    fn block() -> OffloadedBlock {
        let bytes: Vec<u8> = (0..100).collect();
        let hash = BlockHash(5);
        let parent = Some(BlockHash(4));
        OffloadedBlock {
            hash,
            parent,
            tokens: vec![1, 2, 3].into(),
            bytes: bytes.into(),
        }
    }

    fn encoded_block() -> (AlignedBuffer, u64) {
        let mut buffer = AlignedBuffer::new(slot_bytes(&SPEC));
        let checksum = encode_block(&block(), &SPEC, &mut buffer).expect("block matches the spec");
        (buffer, checksum)
    }

    #[test]
    fn block_round_trips() {
        let (buffer, checksum) = encoded_block();
        assert_eq!(buffer.len(), DIRECT_IO_ALIGN);
        assert_eq!(
            checksum, 3_715_720_889_340_810_495,
            "the disk format changed; bump its version"
        );
        assert_eq!(
            decode_block(buffer, &SPEC, BlockHash(5), checksum),
            Some(block())
        );
        let other = OffloadedBlock {
            tokens: vec![1].into(),
            ..block()
        };
        assert_eq!(
            encode_block(&other, &SPEC, &mut AlignedBuffer::new(DIRECT_IO_ALIGN)),
            None
        );
    }

    #[test]
    fn wrong_hash_checksum_or_length_is_rejected() {
        let (buffer, checksum) = encoded_block();
        assert_eq!(decode_block(buffer, &SPEC, BlockHash(6), checksum), None);
        let (buffer, checksum) = encoded_block();
        assert_eq!(
            decode_block(buffer, &SPEC, BlockHash(5), checksum ^ 1),
            None
        );
        assert_eq!(
            decode_block(AlignedBuffer::new(10), &SPEC, BlockHash(5), checksum),
            None
        );
    }

    #[test]
    fn index_with_different_spec_is_rejected() {
        let header = index_header(&SPEC);
        assert_eq!(parse_index(&header, &SPEC), Some(ParsedIndex::default()));
        assert_eq!(
            parse_index(
                &header,
                &OffloadBlockSpec {
                    layout_digest: 8,
                    ..SPEC
                }
            ),
            None
        );
        assert_eq!(parse_index(&header[..63], &SPEC), None);
    }

    #[test]
    fn last_record_wins_per_slot_and_block() {
        let put = |hash, slot| {
            IndexRecord::Put(
                BlockHash(hash),
                SlotEntry {
                    slot,
                    parent: None,
                    checksum: 0,
                },
            )
        };
        let remove = |hash| IndexRecord::Remove(BlockHash(hash));
        let replayed = |records: &[IndexRecord]| -> Vec<(u128, SlotId)> {
            replay_records(records)
                .into_iter()
                .map(|(hash, stored)| (hash.0, stored.slot))
                .collect()
        };

        assert_eq!(
            replayed(&[put(1, 2), put(2, 0), put(3, 2), put(2, 1)]),
            [(3, 2), (2, 1)]
        );
        assert_eq!(
            replayed(&[put(1, 0), remove(1), put(2, 0), remove(1), remove(7)]),
            [(2, 0)]
        );
        assert_eq!(
            replayed(&[put(1, 0), put(1, 1), put(2, 0), put(3, 1)]),
            [(2, 0), (3, 1)]
        );
    }

    fn record() -> impl Strategy<Value = IndexRecord> {
        let put = (
            any::<u128>(),
            any::<Option<u128>>(),
            any::<u32>(),
            any::<u64>(),
        )
            .prop_map(|(hash, parent, slot, checksum)| {
                IndexRecord::Put(
                    BlockHash(hash),
                    SlotEntry {
                        slot,
                        parent: parent.map(BlockHash),
                        checksum,
                    },
                )
            });
        prop_oneof![
            put,
            any::<u128>().prop_map(|hash| IndexRecord::Remove(BlockHash(hash)))
        ]
    }

    proptest! {
        #[test]
        fn truncated_index_loses_only_the_torn_record(records in prop::collection::vec(record(), 0..8), cut in 0usize..RECORD_BYTES * 9) {
            let mut bytes = index_header(&SPEC).to_vec();
            records.iter().for_each(|record| bytes.extend(record.to_bytes()));
            bytes.truncate(cut.max(RECORD_BYTES));
            let complete = bytes.len() / RECORD_BYTES - 1;
            let read = parse_index(&bytes, &SPEC).expect("header matches the spec");
            prop_assert_eq!(&read.records, &records[..complete]);
            prop_assert_eq!(read.corrupt_records, usize::from(!bytes.len().is_multiple_of(RECORD_BYTES)));
        }

        #[test]
        fn bit_flip_is_detected(offset in 0usize..176, bit in 0u8..8) {
            let (mut buffer, checksum) = encoded_block();
            buffer.as_mut_slice()[offset] ^= 1 << bit;
            prop_assert_eq!(decode_block(buffer, &SPEC, BlockHash(5), checksum), None);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let complete = [index_header(&SPEC).as_slice(), &bytes].concat();
            prop_assert!(parse_index(&complete, &SPEC).is_some());
            prop_assert!(parse_index(&bytes, &SPEC).is_none());
        }
    }

    #[test]
    fn golden_block_and_index() {
        let (buffer, checksum) = encoded_block();
        let entry = SlotEntry {
            slot: 1,
            parent: Some(BlockHash(4)),
            checksum,
        };
        let index = [
            index_header(&SPEC),
            IndexRecord::Put(BlockHash(5), entry).to_bytes(),
            IndexRecord::Remove(BlockHash(6)).to_bytes(),
        ];
        starling_golden::Fixtures::check("disk_tier", |fixtures| {
            // The rest of the slot is padding.
            fixtures.exact("block", &buffer[..256]);
            fixtures.exact("index", index.concat());
        });
    }
}
