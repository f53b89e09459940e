//! TODO: describe this module.

pub(crate) mod remote_prefill;
pub(crate) mod pull_policy;
