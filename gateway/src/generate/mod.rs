//! Generate: runs a preprocessed request on the cluster and turns its output into an HTTP response.

pub(crate) mod batch;
pub(crate) mod call;
pub(crate) mod encoder;
pub(crate) mod output_stream;
pub(crate) mod read_ahead;
pub(crate) mod recording;
pub(crate) mod respond;
pub(crate) mod sse;
pub(crate) mod waiting_stream;
