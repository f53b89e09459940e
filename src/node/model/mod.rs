//! Gets a node's model ready: downloads and loads it, or asks a running engine what it serves.

pub(crate) mod engine_discovery;
pub mod load_progress;
pub(crate) mod loader;
pub(crate) mod shared_models;
