//! `starling drain`: a worker takes nothing new and what runs there goes on elsewhere.

use std::time::Duration;
use std::time::Instant;

use clap::Args;

use super::error::Failure;
use super::admin_args::Inspect;
use super::admin_args::print_json;
use crate::admin::op;

const EXAMPLES: &str = "\
Examples:
  starling drain host-a/0           wait until the worker is idle
  starling drain host-a/0 --wait 0  return immediately

`starling instances` lists workers and their states. Running requests migrate to
another worker of the same model, or finish in place if none accepts them.
A worker stays drained until its process restarts.

Exit codes: 0 success, 1 timeout or unknown worker, 2 usage error, 3 no node reachable.";

/// Drain a worker: stop admitting requests and migrate the running ones.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct Drain {
    /// The worker, as NODE/INDEX
    worker: String,
    /// Maximum time to wait for the drain to complete
    #[arg(long, default_value_t = 30, value_name = "SECS")]
    wait: u64,
    #[command(flatten)]
    inspect: Inspect,
}

/// How often the worker is asked.
const ASK_EVERY: Duration = Duration::from_millis(100);

impl Drain {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let until = Instant::now() + Duration::from_secs(self.wait.min(86_400));
        let body = rmp_serde::to_vec(&(&self.worker, ())).map_err(Failure::failed)?;
        let left = loop {
            let left: u64 = self.inspect.ask(op::DRAIN, body.clone()).await?;
            if left == 0 || Instant::now() >= until {
                break left;
            }
            tokio::time::sleep(ASK_EVERY).await;
        };
        if self.inspect.json {
            print_json(&left)?;
        } else {
            println!("{} takes nothing new; {left} requests in flight", self.worker);
        }
        let done = left == 0 || self.wait == 0;
        if done { Ok(()) } else { Err(Failure::failed(format!("{left} requests are still in flight"))) }
    }
}
