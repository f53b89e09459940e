//! TODO: describe this module.

pub(crate) mod actor;
pub mod quota;
