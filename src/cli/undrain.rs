//! `starling undrain`: lets a drained worker admit requests again.

use clap::Args;

use super::admin_args::{AdminArgs, print_json};
use super::error::CliError;
use crate::admin::op;

const EXAMPLES: &str = "\
Examples:
  starling undrain host-a/0

Ends a `starling drain`. The drain of a node that is stopping, or of a worker that
the planner is removing, cannot be undone.

Exit codes: 0 success, 1 unknown worker or refused, 2 usage error, 3 no node reachable.";

/// Let a drained worker admit requests again.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct UndrainArgs {
    /// The worker, as NODE/INDEX
    worker: String,
    #[command(flatten)]
    admin: AdminArgs,
}

impl UndrainArgs {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let body = rmp_serde::to_vec(&(&self.worker, ())).map_err(CliError::failed)?;
        self.admin.call::<()>(op::UNDRAIN, body).await?;
        if self.admin.json {
            return print_json(&self.worker);
        }
        println!("{} admits requests again", self.worker);
        Ok(())
    }
}
