//! Bidirectional request streams with credit-based flow control.
//!
//! A client opens a stream to an endpoint with a [`Context`] and an initial body. The server
//! accepts with a reply or rejects with an error before any data flows. Both sides then send frames
//! until each ends its direction. A direction that stops without an explicit end is reported as
//! broken. Local streams have the same semantics but skip serialization.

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
pub use endpoints::IncomingStream;
pub use endpoints::StreamHandler;
pub use crate::error::RetryAdvice;
pub use crate::error::RpcError;
pub use crate::error::RpcErrorKind;
pub use crate::error::ErrorLayer;
pub use crate::error::StreamError;
pub use receiver::StreamRx;
pub use starling_ids::baggage::Baggage;
pub use starling_ids::baggage::BaggageError;

pub use crate::limits::STREAM_WINDOW_BYTES;
pub use crate::limits::STREAM_WINDOW_FRAMES;

use bytes::Bytes;

/// Client side of an accepted stream.
#[derive(Debug)]
pub struct OpenedStream {
    /// Reply body sent by the server on accept.
    pub reply: Bytes,
    /// Sends frames to the server.
    pub tx: StreamTx,
    /// Receives frames from the server. Dropping it early cancels the server's sender.
    pub rx: StreamRx,
}
