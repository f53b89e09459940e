//! `starling role`: what a worker is for, changed while it runs.

use clap::Args;
use starling_protocol::disagg::Role;

use super::error::Failure;
use super::admin_args::Inspect;
use super::admin_args::print_json;
use crate::admin::op;

const EXAMPLES: &str = "\
Examples:
  starling role host-a/0 prefill    run prefill for other workers
  starling role host-b/1 decode     decode, using remote prefill for long prompts
  starling role host-a/0 both       aggregated serving (the default)

`starling instances` lists workers and their roles. A change takes effect within
a second. Switching to prefill migrates running requests to another worker, if
one is available. After a process restart, --worker-role applies again.

Exit codes: 0 success, 1 unknown worker, 2 usage error, 3 no node reachable.";

/// Set a worker's role in disaggregated serving.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct SetRole {
    /// The worker, as NODE/INDEX
    worker: String,
    /// prefill, decode or both
    role: Role,
    #[command(flatten)]
    inspect: Inspect,
}

impl SetRole {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let body = rmp_serde::to_vec(&(&self.worker, self.role)).map_err(Failure::failed)?;
        let before: Role = self.inspect.ask(op::ROLE, body).await?;
        if self.inspect.json {
            return print_json(&before);
        }
        println!("{}: {before} before, {} now", self.worker, self.role);
        Ok(())
    }
}
