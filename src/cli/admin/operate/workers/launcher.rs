//! `starling workers profiles`, `start` and `stop`: run workers on nodes that offer profiles.

use std::time::{Duration, Instant};

use clap::Args;
use itertools::Itertools;
use starling_actors::planner::launcher::command::{LauncherCommand, LauncherReport};
use starling_ids::NodeId;
use starling_sdk::{LaunchedWorker, WorkerState};

use crate::admin::AdminMessage;
use crate::cli::admin::args::{AdminArgs, print_json};
use crate::cli::error::CliError;
use crate::cli::table;

pub(super) const EXAMPLES: &str = "\
Examples:
  starling join SEED --role none --worker-profiles profiles.toml
                                    offer this machine
  starling workers profiles         list what can be started, and what runs
  starling workers start qwen --select zone=north
  starling workers stop gpu-1-w0

A worker restarts if it crashes, and stops with the node that started it. With
`--planner act`, the planner starts and stops workers in the same way.

Exit codes: 0 success, 1 failure, 2 usage error, 3 no node reachable.";

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Start a worker on a node that offers a profile.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct StartWorkerArgs {
    /// The profile's name
    profile: String,
    /// Consider only nodes with matching labels, such as `zone=north,!spot`
    #[arg(long, value_name = "SELECTOR")]
    select: Option<String>,
    /// Maximum time to wait for the worker to be ready; 0 returns once its process runs
    // Outlasts the default `start-timeout-secs`, so that the caller learns why a worker failed.
    #[arg(long, default_value_t = 1900, value_name = "SECS")]
    wait: u64,
}

/// Drain and stop a worker that was started from a profile.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct StopWorkerArgs {
    /// The worker's node name, as `starling workers profiles` shows it
    #[arg(value_name = "NODE")]
    worker: NodeId,
}

pub(super) async fn list_profiles(admin: &AdminArgs) -> Result<(), CliError> {
    let report = execute(admin, LauncherCommand::List).await?;
    for (node, reason) in &report.missing {
        eprintln!("no response from {node}: {reason}");
    }
    if admin.json {
        return print_json(&report.launchers);
    }

    let mut rows = table::with_columns(&["node", "profile", "model", "role", "room", "workers"]);
    for launcher in &report.launchers {
        for profile in &launcher.profiles {
            let workers = launcher
                .workers
                .iter()
                .filter(|worker| worker.profile == profile.name);
            let workers = workers
                .map(|worker| format!("{} ({})", worker.node, worker.state))
                .join(", ");
            rows.add_row([
                launcher.node.to_string(),
                profile.name.clone(),
                profile.model.clone(),
                profile.role.clone(),
                profile.available.to_string(),
                table::text_or_dash(&workers),
            ]);
        }
    }
    table::print(rows);
    Ok(())
}

impl StartWorkerArgs {
    pub(super) async fn run(self, admin: &AdminArgs) -> Result<(), CliError> {
        // Waits here instead of on the node, to show progress.
        let start = LauncherCommand::Start {
            profile: self.profile.clone(),
            selector: self.select.clone(),
            wait_ms: 0,
        };
        let started = execute(admin, start).await?.started;
        let mut worker = started.ok_or_else(|| CliError::failed("the node started no worker"))?;
        if self.wait > 0 {
            worker = self.wait_until_ready(admin, worker).await?;
        }

        let message = format!("{} is {} on {}", worker.node, worker.state, worker.launcher);
        admin.print_result(&worker, &message)
    }

    async fn wait_until_ready(
        &self,
        admin: &AdminArgs,
        mut worker: LaunchedWorker,
    ) -> Result<LaunchedWorker, CliError> {
        let started = Instant::now();
        let mut next_progress = Duration::ZERO;
        while worker.state == WorkerState::Starting && started.elapsed().as_secs() < self.wait {
            if started.elapsed() >= next_progress {
                eprintln!(
                    "waiting for {} ({} s)",
                    worker.node,
                    next_progress.as_secs()
                );
                next_progress += PROGRESS_INTERVAL;
            }
            tokio::time::sleep(POLL_INTERVAL).await;

            let launchers = execute(admin, LauncherCommand::List).await?.launchers;
            let mut workers = launchers.into_iter().flat_map(|launcher| launcher.workers);
            let gone = || {
                CliError::Failed(format!(
                    "{} has stopped, or its node is unreachable",
                    worker.node
                ))
            };
            worker = workers
                .find(|other| other.id == worker.id)
                .ok_or_else(gone)?;
        }

        match &worker.state {
            WorkerState::Ready => Ok(worker),
            state => Err(CliError::Failed(format!(
                "{} is not ready ({state}); see the log of {}",
                worker.node, worker.launcher
            ))),
        }
    }
}

impl StopWorkerArgs {
    pub(super) async fn run(self, admin: &AdminArgs) -> Result<(), CliError> {
        execute(admin, LauncherCommand::Stop(self.worker.clone())).await?;
        let message = format!("{} is draining, and then exits", self.worker);
        admin.print_result(&self.worker, &message)
    }
}

async fn execute(admin: &AdminArgs, command: LauncherCommand) -> Result<LauncherReport, CliError> {
    admin
        .call(|reply| AdminMessage::Launcher(command, reply))
        .await
}
