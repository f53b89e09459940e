//! Cluster-wide rate limiting in tokens per minute per tenant.
//!
//! Each gateway's [`limiter`] charges requests against a local lease, which it renews from the
//! [`actor`] on the router node that owns the tenant. [`quota`] contains the I/O-free token buckets
//! of both sides.

pub(crate) mod actor;
pub(crate) mod limiter;
pub mod quota;
#[cfg(test)]
mod tests;
