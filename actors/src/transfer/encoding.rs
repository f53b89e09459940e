//! Encodes the messages that workers send to other nodes.

use bytes::Bytes;
use serde::Serialize;

/// Encodes a message as MessagePack. It must have no field whose serialization can fail.
pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    let bytes = rmp_serde::to_vec(message).expect("a message has no fallible fields");
    bytes.into()
}
