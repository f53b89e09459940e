//! Pass-through: requests that an engine renders, tokenizes and parses itself.

pub(crate) mod audio;
mod cohere_embed;
pub(crate) mod constraints;
pub(crate) mod fields;
mod label_scoring;
mod pooling_input;
mod preprocess;
pub(crate) mod request;
mod routing_key;
#[cfg(test)]
mod tests;

pub(crate) use preprocess::{preprocess, should_fall_back};
