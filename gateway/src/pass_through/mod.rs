//! Builds the requests that an engine renders, tokenizes and parses itself.

mod content;
mod fields;
pub(crate) mod request;
mod routing_key;
#[cfg(test)]
mod tests;
