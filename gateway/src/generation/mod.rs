//! TODO: describe this module.

pub(crate) mod sse;
pub(crate) mod output_stream;
pub(crate) mod response;
pub(crate) mod read_ahead;
pub(crate) mod batch;
