//! Streams: the one way in which requests and answers travel, inside a process and between nodes.
//!
//! A stream is opened to an endpoint of a node in one incarnation, with a [`Context`] and a first body. The
//! other side accepts it with a reply body or rejects it with a typed reason, before any data flows. Then
//! both sides send frames under per-stream credits until each has ended. A stream that stops without an
//! end is broken, never finished. Local streams are channels with the same semantics and no serialization.

pub(crate) mod sender;
mod endpoints;
pub(crate) mod gauges;
pub(crate) mod receive_queue;
pub(crate) mod send_credits;
pub(crate) mod local;
pub(crate) mod receiver;
pub(crate) mod window;

#[cfg(test)]
mod tests;

pub use sender::StreamTx;
pub use sender::TrySendError;
pub use super::context::Context;
pub use endpoints::Acceptor;
pub use endpoints::Endpoints;
pub use endpoints::Incoming;
pub use endpoints::StreamHandler;
pub use crate::error::Advice;
pub use crate::error::Fault;
pub use crate::error::FaultKind;
pub use crate::error::Layer;
pub use crate::error::StreamError;
pub use receiver::StreamRx;
pub use starling_ids::baggage::Baggage;
pub use starling_ids::baggage::BaggageError;

pub use crate::limits::STREAM_WINDOW_BYTES;
pub use crate::limits::STREAM_WINDOW_FRAMES;

use bytes::Bytes;

/// An accepted stream, seen from the side that opened it.
#[derive(Debug)]
pub struct Opened {
    /// The body the other side accepted with.
    pub reply: Bytes,
    /// Towards the other side.
    pub tx: StreamTx,
    /// From the other side. Dropping it before its end cancels the stream.
    pub rx: StreamRx,
}
