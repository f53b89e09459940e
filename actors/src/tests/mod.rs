//! Tests that span several actors.

mod engine_changes;
pub(crate) mod harness;
mod scripted_engine;
