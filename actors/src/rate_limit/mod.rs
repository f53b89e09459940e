//! TODO: describe this module.

#[cfg(test)]
mod tests;
pub(crate) mod limiter;
pub(crate) mod actor;
pub mod quota;
