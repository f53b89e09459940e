//! `starling workers`: lists workers, and has the subcommands that act on them.

mod drain;
mod kv;
mod launcher;
mod list;
mod role;

use clap::{Args, Subcommand};

use crate::cli::admin::args::AdminArgs;
use crate::cli::error::CliError;

/// List, start, stop and drain workers, set their roles and show their KV caches.
///
/// Without a command, lists the phase, latency, errors and ejection state of each worker.
#[derive(Debug, Args)]
#[command(after_long_help = list::EXAMPLES)]
pub(crate) struct WorkersArgs {
    #[command(subcommand)]
    command: Option<WorkersCommand>,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Subcommand)]
enum WorkersCommand {
    /// Show the KV caches of every worker: pools, tiers, hit rates, bandwidths.
    #[command(after_long_help = kv::EXAMPLES)]
    Kv,
    Drain(drain::DrainArgs),
    Role(role::RoleArgs),
    /// List the nodes' worker profiles, and the workers started from them.
    #[command(after_long_help = launcher::EXAMPLES)]
    Profiles,
    Start(launcher::StartWorkerArgs),
    Stop(launcher::StopWorkerArgs),
}

impl WorkersArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let admin = &self.admin;
        match self.command {
            None => list::list_workers(admin).await,
            Some(WorkersCommand::Kv) => kv::list_caches(admin).await,
            Some(WorkersCommand::Drain(drain)) => drain.run(admin).await,
            Some(WorkersCommand::Role(role)) => role.run(admin).await,
            Some(WorkersCommand::Profiles) => launcher::list_profiles(admin).await,
            Some(WorkersCommand::Start(start)) => start.run(admin).await,
            Some(WorkersCommand::Stop(stop)) => stop.run(admin).await,
        }
    }
}
