//! The streams of a running request: its calls to the backend, their output, and its events.

pub(crate) mod batch;
pub(crate) mod call;
pub(crate) mod encoder;
pub(crate) mod output_stream;
pub(crate) mod read_ahead;
pub(crate) mod recording;
pub(crate) mod sse;
pub(crate) mod waiting_stream;
