//! Link wire protocol: frame types, codec and version negotiation.

mod codec;
mod frame;
#[cfg(test)]
pub(crate) mod fuzz;

pub use codec::Decoder;
pub use codec::WireError;
pub use codec::encode;
pub use codec::encode_data_header;
pub use codec::encode_header;
pub use frame::CloseReason;
pub use frame::FailReason;
pub use frame::Frame;
pub use frame::Hello;
pub use frame::OpenHeader;
pub use frame::PROTOCOL;
pub use frame::PeerKind;
pub use frame::StreamId;
pub use frame::negotiate_version;
