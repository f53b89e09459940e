//! Wire format of KV transfers. Integers are little-endian, and lengths are validated on decode.
//!
//! A request lists *pages* (byte ranges of a server memory region) and carries the token of a
//! *grant*, the permission to read them for a limited time (the *lease*). In a *one-sided*
//! transfer, the client reads the memory itself, through shared memory or UCX.
//!
//! A request has a zero-padded 64-byte header: magic u32, version u16, operation u8, zero u8,
//! region u32, page count u32, token (16 bytes), timeout in ms u32, worker address length u32. The
//! body lists each page's offset u64 and length u32, then the worker address.
//!
//! A response has 16 bytes: magic u32, status u8, three zero bytes, page u32, value u32.

use crate::batch::{MAX_PAGES, RegionId};
use crate::descriptor::PROTOCOL_VERSION;
use crate::error::PeerRejection;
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
    /// Requests a read-only file descriptor for the region.
    Map = 2,
    /// Authorizes a one-sided read and returns the remaining lease time in ms.
    BeginPull = 3,
    /// Returns the remaining lease time of the current one-sided read in ms.
    CheckLease = 4,
    /// Ends a one-sided read. Fails if the lease has ended.
    End = 5,
    /// Creates a server-side UCX worker and returns the length of its address, which follows.
    OpenWorker = 6,
    /// Pulls pages as UCX active messages.
    MessagePull = 7,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) op: Op,
    pub(crate) region: RegionId,
    pub(crate) token: GrantToken,
    pub(crate) timeout_ms: u32,
    /// Pages as (offset, length).
    pub(crate) pages: Vec<(u64, u32)>,
    /// For `OpenWorker`, the UCX worker that receives active messages. `None` in one-sided mode.
    pub(crate) worker_address: Option<Vec<u8>>,
}

/// A request whose body has not been read yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Header {
    request: Request,
    num_pages: usize,
    address_len: usize,
}

fn u32_at(bytes: &[u8], offset: usize) -> Result<u32, PeerRejection> {
    let field = bytes.get(offset..).and_then(<[u8]>::first_chunk);
    Ok(u32::from_le_bytes(*field.ok_or(PeerRejection::Malformed)?))
}

impl Request {
    /// Creates a request without a body or a timeout.
    pub(crate) fn new(op: Op, region: RegionId, token: GrantToken) -> Self {
        Self {
            op,
            region,
            token,
            timeout_ms: 0,
            pages: Vec::new(),
            worker_address: None,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let address = self.worker_address.as_deref().unwrap_or_default();
        let body_len = self.pages.len() * PAGE_ENTRY_BYTES + address.len();

        let mut out = Vec::with_capacity(HEADER_BYTES + body_len);
        out.extend_from_slice(&MAGIC.to_le_bytes());
        out.extend_from_slice(&PROTOCOL_VERSION.to_le_bytes());
        out.extend_from_slice(&[self.op as u8, 0]);
        out.extend_from_slice(&self.region.0.to_le_bytes());
        out.extend_from_slice(&(self.pages.len() as u32).to_le_bytes());
        out.extend_from_slice(&self.token.0);
        out.extend_from_slice(&self.timeout_ms.to_le_bytes());
        out.extend_from_slice(&(address.len() as u32).to_le_bytes());
        out.resize(HEADER_BYTES, 0);

        for (offset, len) in &self.pages {
            out.extend_from_slice(&offset.to_le_bytes());
            out.extend_from_slice(&len.to_le_bytes());
        }
        out.extend_from_slice(address);

        out
    }
}

impl Header {
    pub(crate) fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, PeerRejection> {
        if u32_at(bytes, 0)? != MAGIC {
            return Err(PeerRejection::Malformed);
        }
        if u16::from_le_bytes([bytes[4], bytes[5]]) != PROTOCOL_VERSION {
            return Err(PeerRejection::VersionMismatch);
        }

        let op = Op::from_repr(bytes[6]).ok_or(PeerRejection::Malformed)?;
        let mut request = Request::new(op, RegionId(u32_at(bytes, 8)?), GrantToken([0; 16]));
        request.token.0.copy_from_slice(&bytes[16..32]);
        request.timeout_ms = u32_at(bytes, 32)?;
        let header = Self {
            request,
            num_pages: u32_at(bytes, 12)? as usize,
            address_len: u32_at(bytes, 36)? as usize,
        };

        let is_valid = header.num_pages <= MAX_PAGES && header.address_len <= MAX_ADDRESS_BYTES;
        is_valid.then_some(header).ok_or(PeerRejection::Malformed)
    }

    pub(crate) fn body_len(&self) -> usize {
        self.num_pages * PAGE_ENTRY_BYTES + self.address_len
    }

    pub(crate) fn decode_body(self, body: &[u8]) -> Result<Request, PeerRejection> {
        if body.len() != self.body_len() {
            return Err(PeerRejection::Malformed);
        }

        let (pages, address) = body.split_at(self.num_pages * PAGE_ENTRY_BYTES);
        let page = |entry: &[u8]| {
            let offset = entry.first_chunk().ok_or(PeerRejection::Malformed)?;
            Ok((u64::from_le_bytes(*offset), u32_at(entry, 8)?))
        };
        let pages = pages.chunks_exact(PAGE_ENTRY_BYTES).map(page);

        Ok(Request {
            pages: pages.collect::<Result<_, PeerRejection>>()?,
            worker_address: (!address.is_empty()).then(|| address.to_vec()),
            ..self.request
        })
    }
}

/// Encodes a response. The meaning of the value depends on the operation.
pub(crate) fn encode_response(result: Result<u32, PeerRejection>) -> [u8; RESPONSE_BYTES] {
    let (status, page) = match result {
        Ok(_) => (0, 0),
        Err(PeerRejection::UnknownGrant) => (1, 0),
        Err(PeerRejection::Expired) => (2, 0),
        Err(PeerRejection::NotGranted { page }) => (4, page),
        Err(PeerRejection::UnknownRegion) => (5, 0),
        Err(PeerRejection::Busy) => (6, 0),
        Err(PeerRejection::VersionMismatch) => (7, 0),
        Err(PeerRejection::Malformed) => (8, 0),
        Err(PeerRejection::NotOffered) => (9, 0),
    };

    let mut out = [0; RESPONSE_BYTES];
    out[..4].copy_from_slice(&MAGIC.to_le_bytes());
    out[4] = status;
    out[8..12].copy_from_slice(&page.to_le_bytes());
    out[12..].copy_from_slice(&result.unwrap_or(0).to_le_bytes());
    out
}

/// Returns the response's value, or the server's rejection.
pub(crate) fn decode_response(bytes: &[u8; RESPONSE_BYTES]) -> Result<u32, PeerRejection> {
    if u32_at(bytes, 0)? != MAGIC {
        return Err(PeerRejection::Malformed);
    }

    let page = u32_at(bytes, 8)?;
    match bytes[4] {
        0 => u32_at(bytes, 12),
        1 => Err(PeerRejection::UnknownGrant),
        2 => Err(PeerRejection::Expired),
        4 => Err(PeerRejection::NotGranted { page }),
        5 => Err(PeerRejection::UnknownRegion),
        6 => Err(PeerRejection::Busy),
        7 => Err(PeerRejection::VersionMismatch),
        9 => Err(PeerRejection::NotOffered),
        _ => Err(PeerRejection::Malformed),
    }
}
