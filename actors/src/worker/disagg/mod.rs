//! The decode side of disaggregated serving, and pulls of prefixes cached on other workers.

pub(crate) mod native;
pub(crate) mod remote_prefill;
