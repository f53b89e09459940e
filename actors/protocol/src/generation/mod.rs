//! One generation: its request, its streamed output, and the session and limits that it belongs to.

pub mod generate;
pub mod origin;
pub mod probe;
pub mod rate_limit;
pub mod request_kind;
pub mod session;
