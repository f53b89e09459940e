//! Wire format of KV transfers. Integers are little-endian, and lengths are validated on decode.
//!
//! A request lists *pages* (byte ranges of a server memory region) and carries the token of a
//! *grant*, the permission to access them for a limited time (the *lease*). In a *one-sided*
//! transfer, the client accesses the memory itself, through shared memory or UCX.
//!
//! A request has a zero-padded 64-byte header: magic u32, version u16, operation u8, zero u8,
//! region u32, page count u32, token (16 bytes), timeout in ms u32, checksum count u32, pages per
//! checksum group u32 (0 for per-page checksums). The body lists each page's offset u64 and length
//! u32, then the u64 checksums.
//!
//! A response has 16 bytes: magic u32, status u8, three zero bytes, page u32, value u32.

use crate::batch::{Checksums, MAX_PAGES, RegionId};
use crate::descriptor::PROTOCOL_VERSION;
use crate::error::{PeerRejection, TransferError};
use crate::grant::GrantToken;

const MAGIC: u32 = u32::from_le_bytes(*b"SKV1");
pub(crate) const HEADER_BYTES: usize = 64;
pub(crate) const RESPONSE_BYTES: usize = 16;
const PAGE_ENTRY_BYTES: usize = 12;
/// Size limit for a UCX worker address, which takes a few dozen bytes per network device.
pub(crate) const MAX_ADDRESS_BYTES: usize = 16 << 10;

/// Request opcode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::FromRepr)]
#[repr(u8)]
pub(crate) enum Op {
    /// Streams pages from the server.
    Pull = 1,
    /// Streams pages to the server once it accepts the request.
    Push = 2,
    /// Requests a read-only file descriptor for the region.
    Map = 3,
    /// Requests a writable file descriptor. Requires a push grant.
    MapWritable = 4,
    /// Authorizes a one-sided read.
    BeginPull = 5,
    /// Authorizes a one-sided write.
    BeginPush = 6,
    /// Ends a one-sided transfer. The server checks the lease and the checksums of pushed pages.
    End = 7,
    /// Creates a server-side UCX worker and returns its address. The timeout field carries the
    /// length of the client's worker address, which follows and is empty in one-sided mode.
    OpenWorker = 8,
    /// Queries the remaining lease time of the current one-sided transfer.
    CheckLease = 9,
    /// Pulls pages as UCX active messages.
    MessagePull = 10,
    /// Pushes pages as UCX active messages once the server accepts the request.
    MessagePush = 11,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) op: Op,
    pub(crate) region: RegionId,
    pub(crate) token: GrantToken,
    pub(crate) timeout_ms: u32,
    /// Pages as (offset, length).
    pub(crate) pages: Vec<(u64, u32)>,
    pub(crate) checksums: Checksums,
}

/// Fixed-size request header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Header {
    op: Op,
    region: RegionId,
    token: GrantToken,
    timeout_ms: u32,
    num_pages: usize,
    num_checksums: usize,
    group_size: u32,
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

impl Request {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (group_size, checksums): (u32, &[u64]) = match &self.checksums {
            Checksums::None => (0, &[]),
            Checksums::Pages(checksums) => (0, checksums),
            Checksums::Groups { pages, checksums } => (*pages, checksums),
        };
        let mut out = Vec::with_capacity(
            HEADER_BYTES + self.pages.len() * PAGE_ENTRY_BYTES + checksums.len() * 8,
        );
        out.extend_from_slice(&MAGIC.to_le_bytes());
        out.extend_from_slice(&PROTOCOL_VERSION.to_le_bytes());
        out.extend_from_slice(&[self.op as u8, 0]);
        out.extend_from_slice(&self.region.0.to_le_bytes());
        out.extend_from_slice(&(self.pages.len() as u32).to_le_bytes());
        out.extend_from_slice(&self.token.0);
        for value in [self.timeout_ms, checksums.len() as u32, group_size] {
            out.extend_from_slice(&value.to_le_bytes());
        }
        out.resize(HEADER_BYTES, 0);
        for (offset, len) in &self.pages {
            out.extend_from_slice(&offset.to_le_bytes());
            out.extend_from_slice(&len.to_le_bytes());
        }
        checksums
            .iter()
            .for_each(|checksum| out.extend_from_slice(&checksum.to_le_bytes()));
        out
    }
}

impl Header {
    pub(crate) fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, PeerRejection> {
        let read_u32 = |offset| u32_at(bytes, offset).ok_or(PeerRejection::Malformed);
        if read_u32(0)? != MAGIC {
            return Err(PeerRejection::Malformed);
        }
        if u16::from_le_bytes([bytes[4], bytes[5]]) != PROTOCOL_VERSION {
            return Err(PeerRejection::VersionMismatch);
        }
        let mut token = [0; 16];
        token.copy_from_slice(&bytes[16..32]);
        let header = Self {
            op: Op::from_repr(bytes[6]).ok_or(PeerRejection::Malformed)?,
            region: RegionId(read_u32(8)?),
            token: GrantToken(token),
            timeout_ms: read_u32(32)?,
            num_pages: read_u32(12)? as usize,
            num_checksums: read_u32(36)? as usize,
            group_size: read_u32(40)?,
        };
        let expected_checksums = match header.group_size {
            0 => header.num_pages,
            group_size => header.num_pages.div_ceil(group_size as usize),
        };
        let is_valid = header.num_pages <= MAX_PAGES
            && (header.num_checksums == 0 || header.num_checksums == expected_checksums);
        is_valid.then_some(header).ok_or(PeerRejection::Malformed)
    }

    pub(crate) fn body_len(&self) -> usize {
        self.num_pages * PAGE_ENTRY_BYTES + self.num_checksums * 8
    }

    pub(crate) fn decode_body(self, body: &[u8]) -> Result<Request, PeerRejection> {
        if body.len() != self.body_len() {
            return Err(PeerRejection::Malformed);
        }
        let (pages, checksums) = body.split_at(self.num_pages * PAGE_ENTRY_BYTES);
        let page = |bytes: &[u8]| Some((u64_at(bytes, 0)?, u32_at(bytes, 8)?));
        let pages: Option<Vec<(u64, u32)>> =
            pages.chunks_exact(PAGE_ENTRY_BYTES).map(page).collect();
        let checksums: Option<Vec<u64>> = checksums
            .chunks_exact(8)
            .map(|bytes| u64_at(bytes, 0))
            .collect();
        let (Some(pages), Some(checksums)) = (pages, checksums) else {
            return Err(PeerRejection::Malformed);
        };
        let checksums = match (checksums.is_empty(), self.group_size) {
            (true, _) => Checksums::None,
            (false, 0) => Checksums::Pages(checksums),
            (false, group_size) => Checksums::Groups {
                pages: group_size,
                checksums,
            },
        };
        Ok(Request {
            op: self.op,
            region: self.region,
            token: self.token,
            timeout_ms: self.timeout_ms,
            pages,
            checksums,
        })
    }
}

/// Response status for a checksum mismatch. Lower nonzero codes encode a `PeerRejection`.
const STATUS_CHECKSUM_MISMATCH: u8 = 100;

/// Returns the status code and page index for `outcome`.
fn encode_status(outcome: Result<(), &TransferError>) -> (u8, u32) {
    let page = |page: usize| u32::try_from(page).unwrap_or(u32::MAX);
    match outcome {
        Ok(()) => (0, 0),
        Err(TransferError::Rejected(reason)) => match reason {
            PeerRejection::UnknownGrant => (1, 0),
            PeerRejection::Expired => (2, 0),
            PeerRejection::WrongDirection => (3, 0),
            PeerRejection::NotGranted { page } => (4, *page),
            PeerRejection::UnknownRegion => (5, 0),
            PeerRejection::Busy => (6, 0),
            PeerRejection::VersionMismatch => (7, 0),
            PeerRejection::Malformed => (8, 0),
            PeerRejection::NotOffered => (9, 0),
        },
        Err(TransferError::Checksum { page: index }) => (STATUS_CHECKSUM_MISMATCH, page(*index)),
        Err(_) => (6, 0),
    }
}

fn decode_status(code: u8, page: u32) -> Result<(), TransferError> {
    let reason = match code {
        0 => return Ok(()),
        STATUS_CHECKSUM_MISMATCH => {
            return Err(TransferError::Checksum {
                page: page as usize,
            });
        }
        1 => PeerRejection::UnknownGrant,
        2 => PeerRejection::Expired,
        3 => PeerRejection::WrongDirection,
        4 => PeerRejection::NotGranted { page },
        5 => PeerRejection::UnknownRegion,
        6 => PeerRejection::Busy,
        7 => PeerRejection::VersionMismatch,
        9 => PeerRejection::NotOffered,
        _ => PeerRejection::Malformed,
    };
    Err(reason.into())
}

/// Encodes a response. The meaning of `value` depends on the operation.
pub(crate) fn encode_response(
    result: Result<(), &TransferError>,
    value: u32,
) -> [u8; RESPONSE_BYTES] {
    let (code, page) = encode_status(result);
    let mut out = [0; RESPONSE_BYTES];
    out[..4].copy_from_slice(&MAGIC.to_le_bytes());
    out[4] = code;
    out[8..12].copy_from_slice(&page.to_le_bytes());
    out[12..].copy_from_slice(&value.to_le_bytes());
    out
}

/// Returns the response's value, or the error the server reported.
pub(crate) fn decode_response(bytes: &[u8; RESPONSE_BYTES]) -> Result<u32, TransferError> {
    if u32_at(bytes, 0) != Some(MAGIC) {
        return Err(PeerRejection::Malformed.into());
    }
    decode_status(bytes[4], u32_at(bytes, 8).unwrap_or(0))?;
    Ok(u32_at(bytes, 12).unwrap_or(0))
}
