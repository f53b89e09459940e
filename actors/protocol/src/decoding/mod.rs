//! How an engine chooses each token, and what it reports about the choice.

pub mod extra_params;
pub mod routed_experts;
pub mod sampling;
