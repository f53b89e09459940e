//! The values that parsing produces, and the options that select them.

pub mod delta;
pub mod output_options;
pub mod rollout;
pub mod usage;
