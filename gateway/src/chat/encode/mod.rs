//! Encode: writes parsed output as chat and text completions, whole or in chunks.

pub mod completion_writer;
pub mod json_writer;
pub mod logprobs;
pub(crate) mod usage;
