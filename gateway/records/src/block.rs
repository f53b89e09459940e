//! Packs records into compressed blocks, each with a small index. Does no I/O.
//!
//! A row and its B-tree entries for each request would cost more CPU time than a twentieth of a short
//! request does. So a block is one row, and a search reads every block's index: the sorted hashes of
//! its IDs, tenants, keys and models, and the extremes of its times.

use jiff::Timestamp;
use starling_ids::RequestId;
use starling_protocol::decision::AttemptStatus;
use twox_hash::XxHash3_64;

use crate::record::RequestRecord;

/// A search decodes a whole block to return one of its records.
const MAX_BLOCK_BYTES: usize = 256 << 10;
const COMPRESSION_LEVEL: i32 = 1;

/// The hash of something that a record has. A collision only makes a search decode a block in vain.
/// Stored indexes hold these values, so they must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Term([u8; 4]);

impl Term {
    pub(crate) const FAILED: Self = Self([0; 4]);

    pub(crate) fn request(id: RequestId) -> Self {
        Self::hash(1, &id.0.to_le_bytes())
    }

    pub(crate) fn other_id(id: &str) -> Self {
        Self::hash(2, id.to_ascii_lowercase().as_bytes())
    }

    pub(crate) fn tenant(name: &str) -> Self {
        Self::hash(3, name.as_bytes())
    }

    pub(crate) fn key(name: &str) -> Self {
        Self::hash(4, name.as_bytes())
    }

    pub(crate) fn model(name: &str) -> Self {
        Self::hash(5, name.as_bytes())
    }

    fn hash(kind: u64, bytes: &[u8]) -> Self {
        Self((XxHash3_64::oneshot_with_seed(kind, bytes) as u32).to_be_bytes())
    }
}

/// What a search knows of a block without decoding it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BlockIndex<'a> {
    pub(crate) first_arrival: Timestamp,
    pub(crate) last_arrival: Timestamp,
    pub(crate) max_duration_ms: f64,
    pub(crate) max_ttft_ms: f64,
    /// Sorted [`Term`]s.
    pub(crate) terms: &'a [u8],
}

impl BlockIndex<'_> {
    pub(crate) fn has(&self, term: Term) -> bool {
        self.terms.as_chunks().0.binary_search(&term.0).is_ok()
    }
}

/// A block that is being filled.
#[derive(Debug)]
pub(crate) struct OpenBlock {
    /// Each record as MessagePack, after its length as four little-endian bytes.
    records: Vec<u8>,
    /// Big-endian, so that they sort as their bytes do, but faster.
    terms: Vec<u32>,
    first_arrival: Timestamp,
    last_arrival: Timestamp,
    max_duration_ms: f64,
    max_ttft_ms: f64,
}

/// A block as the file holds it.
#[derive(Debug)]
pub(crate) struct SealedBlock {
    /// Without its records.
    open: OpenBlock,
    terms: Vec<u8>,
    pub(crate) compressed: Vec<u8>,
}

/// A stored block does not hold what was written.
#[derive(Debug)]
pub(crate) struct DamagedBlock;

impl OpenBlock {
    pub(crate) fn new() -> Self {
        Self {
            records: Vec::new(),
            terms: Vec::new(),
            first_arrival: Timestamp::MAX,
            last_arrival: Timestamp::MIN,
            max_duration_ms: 0.0,
            max_ttft_ms: 0.0,
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.records.len() >= MAX_BLOCK_BYTES
    }

    pub(crate) fn push(&mut self, record: &RequestRecord) {
        let start = self.records.len();
        self.records.extend([0; 4]);
        rmp_serde::encode::write(&mut self.records, record).expect("a vector takes any record");
        let (length, encoded) = self.records[start..].split_at_mut(4);
        length.copy_from_slice(&(encoded.len() as u32).to_le_bytes());

        let terms = [
            Some(Term::request(record.request)),
            record.client_request_id.as_deref().map(Term::other_id),
            record.response_id.as_deref().map(Term::other_id),
            Some(Term::tenant(&record.tenant)),
            Some(Term::key(&record.key)),
            Some(Term::model(
                record.model.as_ref().map_or("", |id| id.as_str()),
            )),
            (record.status == AttemptStatus::Failed).then_some(Term::FAILED),
        ];
        let terms = terms.into_iter().flatten();
        self.terms
            .extend(terms.map(|term| u32::from_be_bytes(term.0)));

        self.first_arrival = self.first_arrival.min(record.arrived_at);
        self.last_arrival = self.last_arrival.max(record.arrived_at);
        self.max_duration_ms = self.max_duration_ms.max(record.duration_ms);
        self.max_ttft_ms = self.max_ttft_ms.max(record.silence_ms());
    }

    pub(crate) fn seal(mut self) -> SealedBlock {
        let records = std::mem::take(&mut self.records);
        let mut compressed = Vec::with_capacity(zstd_safe::compress_bound(records.len()));
        zstd_safe::compress(&mut compressed, &records, COMPRESSION_LEVEL)
            .expect("the buffer has the size of the worst case");

        let mut terms = std::mem::take(&mut self.terms);
        terms.sort_unstable();
        terms.dedup();
        SealedBlock {
            open: self,
            terms: terms.into_iter().flat_map(u32::to_be_bytes).collect(),
            compressed,
        }
    }
}

impl SealedBlock {
    pub(crate) fn index(&self) -> BlockIndex<'_> {
        BlockIndex {
            first_arrival: self.open.first_arrival,
            last_arrival: self.open.last_arrival,
            max_duration_ms: self.open.max_duration_ms,
            max_ttft_ms: self.open.max_ttft_ms,
            terms: &self.terms,
        }
    }
}

/// Returns the records in [`SealedBlock::compressed`].
pub(crate) fn decode(compressed: &[u8]) -> Result<Vec<RequestRecord>, DamagedBlock> {
    // The last record may take a block past its size, but never to twice that.
    let mut bytes = Vec::with_capacity(2 * MAX_BLOCK_BYTES);
    zstd_safe::decompress(&mut bytes, compressed).map_err(|_| DamagedBlock)?;

    let mut records = Vec::new();
    let mut rest = bytes.as_slice();
    while let Some((length, after)) = rest.split_first_chunk() {
        let length = u32::from_le_bytes(*length) as usize;
        let (encoded, after) = after.split_at_checked(length).ok_or(DamagedBlock)?;
        records.push(starling_codec::decode(encoded).map_err(|_| DamagedBlock)?);
        rest = after;
    }
    Ok(records)
}
