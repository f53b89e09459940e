//! Tests that span several actors.

mod simulation;
