//! Cluster-wide rate limiting in tokens per minute per tenant.
//!
//! One router node keeps each tenant's token bucket, in its [`actor`]. Each gateway's [`limiter`]
//! leases batches of tokens from that bucket and charges requests against them locally. [`quota`]
//! contains the I/O-free logic of both sides.

pub(crate) mod actor;
pub(crate) mod limiter;
pub mod quota;
#[cfg(test)]
mod tests;
