//! What an actor declares in order to receive messages from other nodes.

use std::fmt;
use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use starling_ids::NodeId;

use crate::error::RpcError;

/// The usual [`RemoteMessage::MAX_BYTES`].
pub const MAX_MESSAGE_BYTES: usize = 256 << 10;
/// The highest [`RemoteMessage::MAX_BYTES`] that a session carries.
pub const LARGE_MESSAGE_BYTES: usize = 8 << 20;

/// The messages that one actor accepts from other nodes. Each ends in a [`Reply`].
pub trait RemoteMessage: Serialize + DeserializeOwned + Send + 'static {
    /// The receiver's name, which is unique on its node.
    const ACTOR: &'static str;
    /// Limits a message between nodes, and its reply. A session is a single ordered stream, so a
    /// large message delays all others.
    const MAX_BYTES: usize = MAX_MESSAGE_BYTES;
    /// Whether fields are encoded by position instead of by name. That is smaller, but rules out
    /// `skip_serializing_if` and `flatten`.
    const COMPACT: bool = false;
}

/// Receives an actor's [`RemoteMessage`]s. It handles them itself, or passes them to the mailbox
/// of the actor that has the state.
pub trait Inbox: Send + Sync + 'static {
    /// The messages that it accepts.
    type Message: RemoteMessage;

    /// Messages beyond this many unanswered ones are rejected as overloaded. Mailboxes are
    /// unbounded, so this is what keeps peers from flooding the owner's.
    const MAX_IN_FLIGHT: usize = 256;

    /// Handles a message from the node `from`. The future is dropped at the sender's deadline, or
    /// once the sender drops its call.
    fn receive(
        &self,
        from: NodeId,
        message: Self::Message,
    ) -> impl Future<Output = Result<EncodedReply, RpcError>> + Send;
}

/// Declares that a message's reply is a `T`. The sender infers its result type from it, and
/// the receiver needs it to make an [`EncodedReply`], so the compiler checks that both agree.
pub struct Reply<T>(PhantomData<fn() -> T>);

/// The encoded reply to a message.
pub struct EncodedReply(pub(super) Vec<u8>);

impl<T: Serialize> Reply<T> {
    /// Replies with `value`.
    pub fn with(self, value: &T) -> Result<EncodedReply, RpcError> {
        encode(value, false).map(EncodedReply)
    }

    /// Like [`Self::with`], but [compact](RemoteMessage::COMPACT).
    pub fn with_compact(self, value: &T) -> Result<EncodedReply, RpcError> {
        encode(value, true).map(EncodedReply)
    }
}

// Deriving these traits would require them of `T`.
impl<T> Clone for Reply<T> {
    fn clone(&self) -> Self {
        Self(PhantomData)
    }
}

impl<T> PartialEq for Reply<T> {
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}

impl<T> Eq for Reply<T> {}

impl<T> fmt::Debug for Reply<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reply")
    }
}

impl<T> Serialize for Reply<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_unit()
    }
}

impl<'de, T> Deserialize<'de> for Reply<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <()>::deserialize(deserializer).map(|()| Self(PhantomData))
    }
}

/// Omits the contents, which may be cluster keys.
impl fmt::Debug for EncodedReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EncodedReply({} bytes)", self.0.len())
    }
}

pub(crate) fn encode_message<M: RemoteMessage, T>(
    message: impl FnOnce(Reply<T>) -> M,
) -> Result<Vec<u8>, RpcError> {
    encode(&message(Reply(PhantomData)), M::COMPACT)
}

pub(crate) fn decode_reply<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, RpcError> {
    starling_codec::decode(bytes).map_err(|error| {
        RpcError::internal(format!(
            "cannot read the reply; the node may run another release: {error}"
        ))
    })
}

pub(super) fn encode(value: &impl Serialize, is_compact: bool) -> Result<Vec<u8>, RpcError> {
    let encoded = if is_compact {
        rmp_serde::to_vec(value)
    } else {
        rmp_serde::to_vec_named(value)
    };
    encoded.map_err(|error| RpcError::internal(error.to_string()))
}
