//! An inbox for tests.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use starling_ids::NodeId;

use super::message::encode_message;
use super::{EncodedReply, Inbox, MAX_MESSAGE_BYTES, RemoteMessage, Reply};
use crate::error::RpcError;

#[derive(Serialize, Deserialize)]
pub(crate) enum TestMessage {
    /// Replies `SENDER: TEXT`, and rejects an empty text.
    Echo(String, Reply<String>),
    /// Replies with the number of bytes.
    Measure(ByteBuf, Reply<usize>),
    /// Replies with this many bytes.
    Produce(usize, Reply<ByteBuf>),
    Hang(Reply<()>),
}

impl RemoteMessage for TestMessage {
    const ACTOR: &'static str = "test";
}

/// A message for an actor that no node runs.
#[derive(Serialize, Deserialize)]
pub(crate) struct ForMissingActor(pub(crate) Reply<()>);

impl RemoteMessage for ForMissingActor {
    const ACTOR: &'static str = "missing";
}

pub(crate) struct TestInbox;

impl Inbox for TestInbox {
    type Message = TestMessage;

    const MAX_IN_FLIGHT: usize = 32;

    async fn receive(&self, from: NodeId, message: TestMessage) -> Result<EncodedReply, RpcError> {
        match message {
            TestMessage::Echo(text, _) if text.is_empty() => {
                Err(RpcError::invalid(format!("empty text from {from}")))
            }
            TestMessage::Echo(text, reply) => reply.with(&format!("{from}: {text}")),
            TestMessage::Measure(bytes, reply) => reply.with(&bytes.len()),
            TestMessage::Produce(length, reply) => reply.with(&ByteBuf::from(vec![0; length])),
            TestMessage::Hang(_) => std::future::pending().await,
        }
    }
}

pub(crate) fn echo(text: &str) -> impl FnOnce(Reply<String>) -> TestMessage + use<> {
    let text = text.to_owned();
    move |reply| TestMessage::Echo(text, reply)
}

pub(super) fn measure(length: usize) -> impl FnOnce(Reply<usize>) -> TestMessage {
    move |reply| TestMessage::Measure(ByteBuf::from(vec![7; length]), reply)
}

pub(super) fn produce(length: usize) -> impl FnOnce(Reply<ByteBuf>) -> TestMessage {
    move |reply| TestMessage::Produce(length, reply)
}

/// Returns the lengths at which [`measure`]'s message and [`produce`]'s reply reach the limit.
pub(super) fn largest_lengths() -> (usize, usize) {
    let message = encode_message(measure(MAX_MESSAGE_BYTES)).unwrap();
    let reply = rmp_serde::to_vec(&ByteBuf::from(vec![0; MAX_MESSAGE_BYTES])).unwrap();
    let without_overhead = |encoded: Vec<u8>| 2 * MAX_MESSAGE_BYTES - encoded.len();
    (without_overhead(message), without_overhead(reply))
}
