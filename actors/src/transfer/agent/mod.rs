//! TODO: describe this module.

pub(crate) mod layout_conversion;
pub(crate) mod inflight;
pub(crate) mod connector;
