//! Fetches the slices of a pool over TCP, with mutual TLS unless the operator turns it off.
//!
//! The caller's [`Handshake`] proves that the peer belongs to the cluster. Tokens decide what it may
//! read.
//!
//! The client sends tokens of 16 bytes, and the server answers each with a [`Status`]. The first
//! token is that of the [`TcpOffer`]. Each later one names a published slice, whose blocks follow
//! the status. A peer can therefore read only the slices announced to it, and only until the
//! sender withdraws them.

mod client;
mod server;
mod socket;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;

pub use client::SliceClient;
use serde::{Deserialize, Serialize};
pub use server::{PublishedSlice, SliceServer, SliceTable};
pub use socket::{Handshake, Socket};

use crate::slice::Token;

/// A whole cache line, because the kernel copies the blocks after it faster if they stay aligned.
type Status = [u8; 64];

const ACCEPTED: Status = [b'Y'; _];
const UNKNOWN_TOKEN: Status = [b'N'; _];

/// How to reach a [`SliceServer`]. It has a token, so it must be sent only over links.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TcpOffer {
    /// Where peers connect.
    pub address: SocketAddr,
    token: Token,
    is_encrypted: bool,
}

impl TcpOffer {
    /// Returns whether the server requires TLS. Otherwise it accepts only plaintext.
    pub fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }
}
