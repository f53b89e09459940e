//! TODO: describe this module.

pub(crate) mod identity;
pub(crate) mod api_keys;
