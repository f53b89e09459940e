//! `starling weights`: updates a model's weights while it serves.

use std::time::{Duration, Instant};

use clap::Args;
use starling_actors::reconciler::UpdateStatus;
use starling_protocol::weights::WeightsTag;

use crate::admin::{AdminCommand, COMMAND_TIMEOUT, UpdateRef, WeightsCommand};
use crate::cli::admin::args::AdminArgs;
use crate::cli::error::CliError;
use crate::cli::table;

const EXAMPLES: &str = "\
Examples:
  starling weights update qwen /models/step-100
  starling weights status qwen

`update` and `reset` wait for the workers, and exit with 1 if the update
fails. Interrupting the wait does not stop the update; `abort` does.";

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Update a model's weights without a restart.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct WeightsArgs {
    #[command(subcommand)]
    command: WeightsCommand,
    #[command(flatten)]
    admin: AdminArgs,
}

impl WeightsArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        use WeightsCommand::{Abort, Status, Update};

        let Self { mut command, admin } = self;
        if let Update { checkpoint, .. } = &mut command {
            *checkpoint = std::path::absolute(checkpoint.as_path()).map_err(CliError::usage)?;
        }
        let model = command.model().clone();
        let should_wait = !matches!(command, Status(_));
        let must_succeed = !matches!(command, Status(_) | Abort(_));

        let mut status: UpdateStatus = admin.send(AdminCommand::Weights(command)).await?;
        let id = status.update.as_ref().map(|update| update.id);
        let update = UpdateRef { model, id };

        let mut progressed_at = Instant::now();
        while should_wait && !status.is_settled {
            tokio::time::sleep(POLL_INTERVAL).await;
            let query = AdminCommand::Weights(Status(update.clone()));
            let latest: UpdateStatus = admin.send(query).await?;
            if !latest.is_settled && summarize(&latest) != summarize(&status) {
                eprintln!("{}", summarize(&latest));
                progressed_at = Instant::now();
            } else if progressed_at.elapsed() > COMMAND_TIMEOUT {
                return Err(CliError::failed("the update has stalled; abort it"));
            }
            status = latest;
        }

        admin.print_result(&status, &render(&status))?;
        match status.update.and_then(|update| update.error) {
            Some(error) if must_succeed => Err(CliError::Failed(error)),
            _ => Ok(()),
        }
    }
}

fn summarize(status: &UpdateStatus) -> String {
    let Some(update) = &status.update else {
        return "never updated".to_owned();
    };

    let failure = update.error.as_ref().map(|why| format!("failed: {why}"));
    let tags = status.workers.iter().filter_map(|worker| worker.tag);
    format!(
        "version {} is on {} of {} workers: {}",
        update.target.tag.version,
        tags.filter(|tag| *tag == update.target.tag).count(),
        status.workers.len(),
        failure.unwrap_or(update.stage.to_string())
    )
}

fn render(status: &UpdateStatus) -> String {
    let mut out = table::with_columns(&["worker", "phase", "version", "error"]);
    for progress in &status.workers {
        let tag = progress.tag.filter(|tag| *tag != WeightsTag::UNKNOWN);
        out.add_row([
            progress.worker.to_string(),
            progress.phase.to_string(),
            table::or_dash(tag.map(|tag| tag.version)),
            table::or_dash(progress.error.as_ref()),
        ]);
    }
    format!("{}\n\n{}", summarize(status), table::render(out))
}
