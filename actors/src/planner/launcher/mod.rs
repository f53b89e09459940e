//! Starts workers as child processes on request, from the profiles of `--worker-profiles`.
//!
//! Each worker runs `starling join` and is a node of its own, so it drains, fails and is removed
//! like one that an operator started. The SDK's [`starling_sdk::WorkerLauncher`] is the client.

pub mod command;
mod process;
mod profiles;
mod scaler;
mod server;
mod slots;

pub use process::ParentNode;
pub use profiles::{WorkerProfile, WorkerProfiles};
pub use scaler::ProfileScaler;
pub use server::Launcher;
