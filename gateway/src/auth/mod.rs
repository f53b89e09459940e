//! API key authentication and tenant identity.

pub(crate) mod identity;
pub(crate) mod api_keys;
