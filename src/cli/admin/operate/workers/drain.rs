//! `starling workers drain`: stops admission at a worker and migrates its running requests.

use std::time::{Duration, Instant};

use clap::Args;

use crate::admin::AdminMessage;
use crate::cli::admin::args::AdminArgs;
use crate::cli::error::CliError;

const EXAMPLES: &str = "\
Examples:
  starling workers drain host-a/0           wait until the worker is idle
  starling workers drain host-a/0 --wait 0  return immediately
  starling workers drain host-a/0 --undo    admit requests again

Running requests migrate to another worker of the same model, or finish in place
if none accepts them. A worker stays drained until --undo or until its process
restarts. A drain for a shutdown or a scale-down cannot be undone.
Naming any node of an engine group drains the group's worker.

Exit codes: 0 success, 1 timeout, unknown worker or refused, 2 usage error, 3 no node reachable.";

/// Drain a worker: stop admitting requests and migrate the running ones.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct DrainArgs {
    /// The worker, as NODE/INDEX
    worker: String,
    /// Maximum time to wait for the drain to complete
    #[arg(long, default_value_t = 30, value_name = "SECS")]
    wait: u64,
    /// Let a drained worker admit requests again
    #[arg(long, conflicts_with = "wait")]
    undo: bool,
}

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl DrainArgs {
    pub(super) async fn run(self, admin: &AdminArgs) -> Result<(), CliError> {
        if self.undo {
            let undrain = |reply| AdminMessage::Undrain(self.worker.clone(), reply);
            admin.call(undrain).await?;
            return admin.print_result(
                &self.worker,
                &format!("{} admits requests again", self.worker),
            );
        }

        let deadline = Instant::now() + Duration::from_secs(self.wait.min(86_400));
        let in_flight = loop {
            let drain = |reply| AdminMessage::Drain(self.worker.clone(), reply);
            let in_flight = admin.call(drain).await?;
            if in_flight == 0 || Instant::now() >= deadline {
                break in_flight;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };

        let message = format!(
            "{} stopped admitting requests; {in_flight} requests in flight",
            self.worker
        );
        admin.print_result(&in_flight, &message)?;

        if in_flight == 0 || self.wait == 0 {
            return Ok(());
        }
        let message = format!("{in_flight} requests are still in flight");
        Err(CliError::Failed(message))
    }
}
