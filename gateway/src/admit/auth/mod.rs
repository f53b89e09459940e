//! API key authentication and tenant identity.

pub(crate) mod allowlist;
pub(crate) mod api_keys;
pub(crate) mod error;
pub(crate) mod identity;
pub(crate) mod visibility;
