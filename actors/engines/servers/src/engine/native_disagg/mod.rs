//! Drives a server's own disaggregation.
//!
//! [`call`] enforces the leases, and [`cache_epochs`] invalidates blocks that may have been read
//! after their lease expired.

mod cache_epochs;
pub(crate) mod call;
