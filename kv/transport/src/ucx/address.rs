//! Text encoding of a UCX address in a region descriptor.
//!
//! The format is `<control address>/<base>/<key>/<probe base>/<probe key>`. Each base address and
//! UCX remote key, in hex, locates a memory region: first the KV memory, then the scratch region
//! for bandwidth probes. A typical address has a few hundred bytes.

use std::net::SocketAddr;
use std::str::FromStr;

use crate::error::PeerRejection;

const MAX_KEY_BYTES: usize = 4 << 10;

/// A remotely accessible region.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{base:x}/{}", hex::encode(key))]
pub(super) struct RmaWindow {
    /// Base address in the owner's process.
    pub(super) base: u64,
    /// Packed UCX remote key.
    pub(super) key: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{control}/{window}/{probe}")]
pub(super) struct UcxAddress {
    /// Address of the owner's data plane server.
    pub(super) control: SocketAddr,
    pub(super) window: RmaWindow,
    pub(super) probe: RmaWindow,
}

fn decode_key(text: &str) -> Option<Vec<u8>> {
    if text.is_empty() || text.len() > 2 * MAX_KEY_BYTES {
        return None;
    }
    hex::decode(text).ok()
}

fn parse_address(text: &str) -> Option<UcxAddress> {
    let mut parts = text.split('/');
    let control = parts.next()?.parse().ok()?;
    let mut window = || {
        Some(RmaWindow {
            base: u64::from_str_radix(parts.next()?, 16).ok()?,
            key: decode_key(parts.next()?)?,
        })
    };
    let address = UcxAddress {
        control,
        window: window()?,
        probe: window()?,
    };
    parts.next().is_none().then_some(address)
}

impl FromStr for UcxAddress {
    type Err = PeerRejection;

    fn from_str(text: &str) -> Result<Self, PeerRejection> {
        parse_address(text).ok_or(PeerRejection::Malformed)
    }
}
