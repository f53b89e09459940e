//! Text encoding of a UCX address in a region descriptor.
//!
//! The format is `<control address>/<base>/<key>/<probe base>/<probe key>`, with bases and keys in
//! hex. A typical address has a few hundred bytes.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use super::super::error::PeerRejection;

const MAX_KEY_BYTES: usize = 4 << 10;

/// A remotely accessible region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RmaWindow {
    /// Base address in the owner's process.
    pub(super) base: u64,
    /// Packed UCX remote key.
    pub(super) key: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UcxAddress {
    /// Address of the owner's data plane server.
    pub(super) control: SocketAddr,
    pub(super) window: RmaWindow,
    pub(super) probe: RmaWindow,
}

struct Hex<'a>(&'a [u8]);

impl fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Display for UcxAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.control)?;
        [&self.window, &self.probe]
            .iter()
            .try_for_each(|window| write!(f, "/{:x}/{}", window.base, Hex(&window.key)))
    }
}

fn decode_hex(text: &str) -> Option<Vec<u8>> {
    let valid_len =
        !text.is_empty() && text.len().is_multiple_of(2) && text.len() <= 2 * MAX_KEY_BYTES;
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let byte = |pair: &[u8]| u8::try_from(digit(pair[0])? << 4 | digit(pair[1])?).ok();
    if valid_len {
        text.as_bytes().chunks_exact(2).map(byte).collect()
    } else {
        None
    }
}

fn parse_address(text: &str) -> Option<UcxAddress> {
    let mut parts = text.split('/');
    let control = parts.next()?.parse().ok()?;
    let mut window = || {
        Some(RmaWindow {
            base: u64::from_str_radix(parts.next()?, 16).ok()?,
            key: decode_hex(parts.next()?)?,
        })
    };
    let (window, probe) = (window()?, window()?);
    parts.next().is_none().then_some(UcxAddress {
        control,
        window,
        probe,
    })
}

impl FromStr for UcxAddress {
    type Err = PeerRejection;

    fn from_str(text: &str) -> Result<Self, PeerRejection> {
        parse_address(text).ok_or(PeerRejection::Malformed)
    }
}
