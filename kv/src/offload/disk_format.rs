//! On-disk format of block slots and index records.
//!
//! Integers are little-endian. Each record starts with an xxh3-64 checksum, which is verified
//! before any field is trusted.

use starling_ids::{BlockHash, TokenId};
use twox_hash::XxHash3_64;

use super::aligned_buffer::{AlignedBuffer, DIRECT_IO_ALIGN};
use super::tier_slots::{SlotEntry, SlotId};
use super::{BlockLabel, BlockWrite, OffloadBlockSpec, OffloadedBlock};

/// Size of an index record and of the index header.
pub(super) const RECORD_BYTES: usize = 64;
const BLOCK_HEADER_BYTES: usize = 64;
const INDEX_MAGIC: [u8; 8] = *b"starkv-2";
const BLOCK_MAGIC: [u8; 4] = *b"skvb";
/// The kind of the index records that describe a write. Others are skipped.
const WRITE_RECORD: u8 = 1;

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

/// Serializes a block into `buffer`, which is one slot long. Returns its checksum, or `None` if it
/// does not match `spec` or its source has lost it.
pub(super) fn encode_block(
    block: BlockWrite,
    spec: &OffloadBlockSpec,
    buffer: &mut AlignedBuffer,
) -> Option<u64> {
    let tokens_end = BLOCK_HEADER_BYTES + 4 * spec.block_size;
    let out = &mut buffer.as_mut_slice()[..tokens_end + spec.block_bytes];
    if block.tokens.len() != spec.block_size || !(block.source)(&mut out[tokens_end..]) {
        return None;
    }

    let BlockLabel { hash, parent } = block.label;
    write_bytes(out, 8, &BLOCK_MAGIC);
    write_bytes(out, 12, &u32::from(parent.is_some()).to_le_bytes());
    write_bytes(out, 16, &hash.0.to_le_bytes());
    write_parent(out, parent);
    write_bytes(out, 48, &(spec.block_size as u32).to_le_bytes());
    write_bytes(out, 52, &(spec.block_bytes as u32).to_le_bytes());
    write_bytes(out, 56, &spec.layout_digest.to_le_bytes());

    for (index, token) in block.tokens.iter().enumerate() {
        write_bytes(out, BLOCK_HEADER_BYTES + 4 * index, &token.to_le_bytes());
    }
    Some(write_checksum(out))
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
    let (tokens, _) = bytes[BLOCK_HEADER_BYTES..tokens_end].as_chunks();
    let tokens = tokens.iter().copied().map(TokenId::from_le_bytes).collect();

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

/// Serializes the index record of a block's write.
pub(super) fn encode_record(hash: BlockHash, entry: SlotEntry) -> [u8; RECORD_BYTES] {
    let mut record = [0; RECORD_BYTES];
    record[8] = WRITE_RECORD;
    record[9] = u8::from(entry.parent.is_some());
    write_bytes(&mut record, 12, &entry.slot.to_le_bytes());
    write_bytes(&mut record, 16, &hash.0.to_le_bytes());
    write_parent(&mut record, entry.parent);
    write_bytes(&mut record, 48, &entry.checksum.to_le_bytes());
    write_checksum(&mut record);
    record
}

fn decode_record(record: &[u8]) -> Option<(BlockHash, SlotEntry)> {
    if record.len() != RECORD_BYTES
        || u64::from_le_bytes(read_array(record, 0)) != XxHash3_64::oneshot(&record[8..])
        || record[8] != WRITE_RECORD
    {
        return None;
    }

    let hash_at = |offset| BlockHash(u128::from_le_bytes(read_array(record, offset)));
    let entry = SlotEntry {
        slot: SlotId::from_le_bytes(read_array(record, 12)),
        parent: (record[9] == 1).then(|| hash_at(32)),
        checksum: u64::from_le_bytes(read_array(record, 48)),
    };
    Some((hash_at(16), entry))
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ParsedIndex {
    /// Valid records in log order.
    pub(super) records: Vec<(BlockHash, SlotEntry)>,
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
        match decode_record(record) {
            Some(record) => parsed.records.push(record),
            None => parsed.corrupt_records += 1,
        }
    }
    Some(parsed)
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

    fn block() -> BlockWrite {
        BlockWrite {
            label: BlockLabel {
                hash: BlockHash(5),
                parent: Some(BlockHash(4)),
            },
            tokens: vec![1, 2, 3].into(),
            source: Box::new(|bytes: &mut [u8]| {
                bytes.copy_from_slice(&Vec::from_iter(0..100u8));
                true
            }),
        }
    }

    fn encoded_block() -> (AlignedBuffer, u64) {
        let mut buffer = AlignedBuffer::new(slot_bytes(&SPEC));
        let checksum = encode_block(block(), &SPEC, &mut buffer).expect("block matches the spec");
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
        let decoded = decode_block(buffer, &SPEC, BlockHash(5), checksum).expect("block is intact");
        assert_eq!(decoded.hash, BlockHash(5));
        assert_eq!(decoded.parent, Some(BlockHash(4)));
        assert_eq!(*decoded.tokens, [1, 2, 3]);
        assert_eq!(decoded.bytes.to_vec(), Vec::from_iter(0..100u8));

        let other = BlockWrite {
            tokens: vec![1].into(),
            ..block()
        };
        assert_eq!(
            encode_block(other, &SPEC, &mut AlignedBuffer::new(DIRECT_IO_ALIGN)),
            None
        );
    }

    #[test]
    fn wrong_hash_checksum_or_length_is_rejected() {
        let (buffer, checksum) = encoded_block();
        assert!(decode_block(buffer, &SPEC, BlockHash(6), checksum).is_none());
        let (buffer, checksum) = encoded_block();
        assert!(decode_block(buffer, &SPEC, BlockHash(5), checksum ^ 1).is_none());
        assert!(decode_block(AlignedBuffer::new(10), &SPEC, BlockHash(5), checksum).is_none());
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

    fn record() -> impl Strategy<Value = (BlockHash, SlotEntry)> {
        any::<(u128, Option<u128>, u32, u64)>().prop_map(|(hash, parent, slot, checksum)| {
            let entry = SlotEntry {
                slot,
                parent: parent.map(BlockHash),
                checksum,
            };
            (BlockHash(hash), entry)
        })
    }

    proptest! {
        #[test]
        fn truncated_index_loses_only_the_torn_record(records in prop::collection::vec(record(), 0..8), cut in 0usize..RECORD_BYTES * 9) {
            let mut bytes = index_header(&SPEC).to_vec();
            records.iter().for_each(|(hash, entry)| bytes.extend(encode_record(*hash, *entry)));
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
            prop_assert!(decode_block(buffer, &SPEC, BlockHash(5), checksum).is_none());
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let complete = [index_header(&SPEC).as_slice(), &bytes].concat();
            prop_assert!(parse_index(&complete, &SPEC).is_some());
            prop_assert!(parse_index(&bytes, &SPEC).is_none());
        }
    }

    #[test]
    fn block_and_index_equal_the_frozen_sample() {
        let (buffer, checksum) = encoded_block();
        let entry = SlotEntry {
            slot: 1,
            parent: Some(BlockHash(4)),
            checksum,
        };
        let index = [index_header(&SPEC), encode_record(BlockHash(5), entry)];
        let sample = starling_golden::stored_sample("disk-tier", 2);
        let read = |name| std::fs::read(sample.path().join(name)).unwrap();

        // The rest of the slot is padding.
        assert_eq!(read("block"), &buffer[..256]);
        assert_eq!(read("index"), index.concat());
        let parsed = parse_index(&read("index"), &SPEC).unwrap();
        assert_eq!(parsed.records, [(BlockHash(5), entry)]);
    }
}
