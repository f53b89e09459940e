//! Bidirectional request streams with credit-based flow control.
//!
//! A client opens a stream to an endpoint with a [`Context`] and an initial body. The server
//! accepts with a reply or rejects with an error before any data flows. Both sides then send frames
//! until each ends its direction. A direction that stops without an explicit end is reported as
//! broken. Local streams have the same semantics but skip serialization.

mod endpoints;
pub(crate) mod gauges;
pub(crate) mod local;
pub(crate) mod receive_queue;
pub(crate) mod receiver;
pub(crate) mod send_credits;
pub(crate) mod sender;
pub(crate) mod upload;
pub(crate) mod window;

#[cfg(test)]
mod tests;

use bytes::Bytes;
pub use endpoints::{Acceptor, Endpoints, IncomingStream, StreamHandler};
pub use receiver::StreamRx;
pub use sender::{StreamTx, TrySendError};
pub use starling_ids::baggage::{Baggage, BaggageError};

pub use super::context::Context;
pub use crate::error::{ErrorLayer, RetryAdvice, RpcError, RpcErrorKind, StreamError};
pub use crate::limits::{STREAM_WINDOW_BYTES, STREAM_WINDOW_FRAMES};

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
