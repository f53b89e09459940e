//! Tests that span several actors.

mod engine_changes;
mod scripted_engine;
