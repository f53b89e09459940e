//! TODO: describe this module.

pub(crate) mod response_stream;
pub(crate) mod generate;
