//! TODO: describe this module.

pub(crate) mod inbound;
pub(crate) mod outbound;
