//! TODO: describe this module.

pub mod link;
pub mod stream;
pub mod wire;
