//! The decode side of disaggregated serving, and pulls of prefixes cached on other workers.

mod direct_prefill;
pub(crate) mod native;
mod outcome;
pub(crate) mod remote_prefill;
