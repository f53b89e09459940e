//! Types for native disaggregation, in which remote engines transfer KV blocks themselves.
//!
//! The prefill server issues request parameters with which one decode server can fetch the blocks.

use std::time::{Duration, Instant};

/// How a model's engines take part in native disaggregation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NativeDisaggSupport {
    /// Only workers of the same group are paired.
    pub group: String,
    /// How long a prefill server holds blocks for a decode server.
    pub lease: Duration,
    /// Whether a server runs only one phase, so that every request needs a remote prefill.
    pub requires_remote_prefill: bool,
}

/// Single-use transfer parameters for one prefill's KV blocks. Not `Clone`: after the first read,
/// the prefill server reuses the blocks for other prompts.
#[derive(derive_more::Debug)]
pub struct PrefillTicket {
    #[debug(skip)]
    params: String,
    expires_at: Instant,
}

impl PrefillTicket {
    /// Wraps the parameters for blocks that are held at least until `expires_at`.
    pub fn new(params: String, expires_at: Instant) -> Self {
        Self { params, expires_at }
    }

    /// Returns the earliest time at which the prefill server may free the blocks.
    pub fn expires_at(&self) -> Instant {
        self.expires_at
    }

    /// Consumes the ticket. Returns its parameters only if it is still valid at `read_by`.
    pub fn redeem(self, read_by: Instant) -> Option<String> {
        (read_by < self.expires_at).then_some(self.params)
    }
}

/// Receives the parameters of a [`PrefillTicket`]. Dropped without a call if there are none.
pub type TicketCallback = Box<dyn FnOnce(String) + Send + Sync>;

/// The part of a disaggregated sequence that an engine runs.
#[derive(derive_more::Debug)]
pub enum NativePhase {
    /// Compute the prompt and hold its blocks for a decode server.
    Prefill(#[debug(skip)] TicketCallback),
    /// Fetch the prompt's blocks and generate the whole output.
    Decode(PrefillTicket),
}
