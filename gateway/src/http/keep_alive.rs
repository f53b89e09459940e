//! What an idle event stream sends. A comment keeps proxies and read timeouts from ending the stream,
//! but clients that time the gaps between events never see one.

use bytes::BytesMut;

use crate::error::ApiError;

pub(crate) const KEEP_ALIVE_COMMENT: &[u8] = b": keep-alive\n\n";

/// An API's events for a stream whose headers were sent before a worker accepted it.
pub(crate) trait WaitingEvents: Send + Sync {
    fn write_keep_alive(&self, out: &mut BytesMut);

    /// Writes the events that end the stream.
    fn write_refusal(&self, error: &ApiError, out: &mut BytesMut);
}

/// For the APIs that stream chunks. They have no event for a keep-alive: clients index the choices
/// of every chunk, and benchmarks take the first chunk with a choice for the first token.
pub(crate) struct WaitingChunks;

impl WaitingEvents for WaitingChunks {
    fn write_keep_alive(&self, out: &mut BytesMut) {
        out.extend_from_slice(KEEP_ALIVE_COMMENT);
    }

    fn write_refusal(&self, error: &ApiError, out: &mut BytesMut) {
        error.write_event(out);
    }
}
