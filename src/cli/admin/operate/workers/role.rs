//! `starling workers role`: changes a worker's disaggregation role at runtime.

use clap::Args;
use starling_protocol::disagg::WorkerRole;

use crate::admin::AdminMessage;
use crate::cli::admin::args::AdminArgs;
use crate::cli::error::CliError;

const EXAMPLES: &str = "\
Examples:
  starling workers role host-a/0 prefill    run prefill for other workers
  starling workers role host-b/1 decode     decode, using remote prefill for long prompts
  starling workers role host-a/0 both       aggregated serving (the default)

`starling instances` lists workers and their roles. A change takes effect within
a second. Switching to prefill migrates running requests to another worker, if
one is available. After a process restart, --worker-role applies again.

Exit codes: 0 success, 1 unknown worker, 2 usage error, 3 no node reachable.";

/// Set a worker's role in disaggregated serving.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct RoleArgs {
    /// The worker, as NODE/INDEX
    worker: String,
    /// prefill, decode or both
    role: WorkerRole,
}

impl RoleArgs {
    pub(super) async fn run(self, admin: &AdminArgs) -> Result<(), CliError> {
        let set_role = |reply| AdminMessage::SetRole(self.worker.clone(), self.role, reply);
        let previous: WorkerRole = admin.call(set_role).await?;
        let message = format!("{}: changed from {previous} to {}", self.worker, self.role);
        admin.print_result(&previous, &message)
    }
}
