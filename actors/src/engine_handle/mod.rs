//! TODO: describe this module.

pub(crate) mod watchdog;
pub(crate) mod handle;
pub(crate) mod blocks;
