//! Wire protocol of links (multiplexed connections between nodes): frame types, codec and version
//! negotiation.

mod codec;
mod frame;
#[cfg(test)]
pub(crate) mod fuzz_seeds;

pub use codec::{Decoder, WireError, encode, encode_data_header, encode_header};
pub use frame::{
    CloseReason, FailReason, Frame, Hello, NegotiationError, OpenHeader, PROTOCOL, PeerKind,
    StreamId, common_version, negotiate_version,
};
