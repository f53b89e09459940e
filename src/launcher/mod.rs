//! Starts workers as child processes on request, from the profiles of `--worker-profiles`.
//!
//! Each worker runs `starling join` and is a node of its own, so it drains, fails and is removed
//! like one that an operator started. The SDK's [`starling_sdk::WorkerLauncher`] is the client.

pub(crate) mod command;
mod process;
pub(crate) mod scaler;
mod server;
mod slots;

pub(crate) use process::ParentNode;
pub(crate) use server::Launcher;
