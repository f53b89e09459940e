//! `starling drain`: stops admission at a worker and migrates its running requests.

use std::time::{Duration, Instant};

use clap::Args;

use super::admin_args::{AdminArgs, print_json};
use super::error::CliError;
use crate::admin::op;

const EXAMPLES: &str = "\
Examples:
  starling drain host-a/0           wait until the worker is idle
  starling drain host-a/0 --wait 0  return immediately

`starling instances` lists workers and their states. Running requests migrate to
another worker of the same model, or finish in place if none accepts them.
A worker stays drained until `starling undrain` or until its process restarts.
Naming any node of an engine group drains the group's worker.

Exit codes: 0 success, 1 timeout or unknown worker, 2 usage error, 3 no node reachable.";

/// Drain a worker: stop admitting requests and migrate the running ones.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct DrainArgs {
    /// The worker, as NODE/INDEX
    worker: String,
    /// Maximum time to wait for the drain to complete
    #[arg(long, default_value_t = 30, value_name = "SECS")]
    wait: u64,
    #[command(flatten)]
    admin: AdminArgs,
}

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl DrainArgs {
    pub(super) async fn run(self) -> Result<(), CliError> {
        let deadline = Instant::now() + Duration::from_secs(self.wait.min(86_400));
        let body = rmp_serde::to_vec(&(&self.worker, ())).map_err(CliError::failed)?;
        let in_flight = loop {
            let in_flight: u64 = self.admin.call(op::DRAIN, body.clone()).await?;
            if in_flight == 0 || Instant::now() >= deadline {
                break in_flight;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        if self.admin.json {
            print_json(&in_flight)?;
        } else {
            println!(
                "{} stopped admitting requests; {in_flight} requests in flight",
                self.worker
            );
        }
        if in_flight == 0 || self.wait == 0 {
            return Ok(());
        }
        let message = format!("{in_flight} requests are still in flight");
        Err(CliError::Failed(message))
    }
}
