//! What stands on a link, byte by byte: frames, their codec, the limits, and the version handshake.
//!
//! All of it is pure; [`super::link`] feeds it from sockets.

mod codec;
mod frame;
#[cfg(test)]
pub(crate) mod fuzz;

pub use codec::Decoder;
pub use codec::WireError;
pub use codec::encode;
pub use codec::encode_data_head;
pub use codec::encode_head;
pub use frame::Closing;
pub use frame::FailWhy;
pub use frame::Frame;
pub use frame::Hello;
pub use frame::OpenHead;
pub use frame::PROTOCOL;
pub use frame::Party;
pub use frame::StreamId;
pub use frame::settle;
