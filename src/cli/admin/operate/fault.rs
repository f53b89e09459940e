//! `starling fault`: injects a fault into a running simulated engine.

use clap::Args;
use starling_engine::simulated::faults::InjectedFault;

use crate::admin::AdminMessage;
use crate::cli::admin::args::AdminArgs;
use crate::cli::error::CliError;

const EXAMPLES: &str = "\
Examples:
  starling fault host-a/0 hang           block the next engine step
  starling fault host-a/0 none           clear the fault
  starling fault host-a/1 crash          panic once; the worker restarts
  starling fault host-a/1 poison=77      panic on every prompt of 77 tokens
  starling fault host-b/0 slow=5         multiply step latency by 5 (at most 1000)
  starling fault host-b/0 reject         reject new requests as overloaded
  starling fault host-b/0 weights=1      reload with other weights, until weights=0
  starling fault host-b/1 wrong-events   publish incorrect KV cache events
  starling fault host-b/1 output=39,72   respond with these token IDs

The worker's node needs --engine simulated and --enable-debug-commands. A fault
lasts until it is replaced or the process exits. Use --fault to inject one at
startup.

Exit codes: 0 success, 1 unknown worker or refused, 2 usage error, 3 no node reachable.";

/// Inject a fault into a simulated engine.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct FaultArgs {
    /// The worker, as NODE/INDEX
    worker: String,
    /// none, hang, crash, fail, pause, poison=LENGTH, slow=FACTOR, reject, weights=NUMBER, wrong-events or output=IDS
    fault: InjectedFault,
    #[command(flatten)]
    admin: AdminArgs,
}

impl FaultArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let inject =
            |reply| AdminMessage::InjectFault(self.worker.clone(), self.fault.clone(), reply);
        let previous: InjectedFault = self.admin.call(inject).await?;
        let message = format!("{}: changed from {previous} to {}", self.worker, self.fault);
        self.admin.print_result(&previous, &message)
    }
}
