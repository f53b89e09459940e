//! What workers publish about themselves: their status, role, load and KV cache events.

pub mod disagg;
pub mod load;
pub mod phase;
pub mod status;
pub mod worker_events;
