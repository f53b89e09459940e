//! The command-line interface, with one module per subcommand.
//!
//! The commands that inspect or operate a running cluster are in `admin`, those that start or check
//! a node in `node`, and those that use a model in `client`.
//!
//! Results (the `ready` line, tables, JSON, model output) go to standard output. Diagnostics go to
//! standard error.
#![expect(
    clippy::print_stdout,
    reason = "the CLI prints results to standard output"
)]

mod admin;
mod bench;
mod client;
mod completions;
mod error;
mod help;
mod node;
mod table;

use std::process::ExitCode;

use admin::inspect::{actors, instances, nodes, plan, requests, status, usage};
use admin::operate::{adapters, aliases, debug, fault, keys, quarantine, weights, workers, writer};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use client::{batch, chat, client_config, fetch};
use error::CliError;
#[cfg(feature = "kubernetes")]
use node::disown_replicas;
use node::{check_gpus, config, doctor, join, up};

const EXAMPLES: &str = "\
Examples:
  starling up                          start a gateway, a router and two workers
  starling join 127.0.0.1:7400         add a worker on the same machine
  starling up --bind 10.0.0.5:7400     start a node that other machines can join
  starling join 10.0.0.5:7400 --key-file KEY
                                       add a worker on another machine, using a
                                       copy of the first node's key file
  starling status                      show the health of the cluster
  starling chat -m 'Why is the sky blue?'
  starling bench replay TRACE          replay a trace on a simulated cluster

Exit codes:
  0  success or graceful shutdown
  1  failure; see standard error
  2  usage or configuration error
  3  no node reachable
  4  the cluster is degraded (`status` only)

Environment:
  STARLING_<FLAG>  any flag of `up` and `join`, for example STARLING_WORKERS=4
  STARLING_CONFIG  TOML configuration file, like --config
  HF_TOKEN, HF_HOME, HF_HUB_CACHE, HF_ENDPOINT, HF_HUB_OFFLINE
                   standard Hugging Face Hub settings
  NO_COLOR         disable colored logs
  XDG_DATA_HOME    parent of the data directory (default: ~/.local/share)
  Flags override environment variables, which override the configuration file.";

/// Distributed LLM inference serving.
///
/// Nodes discover each other by gossip and authenticate with a shared key. Each node runs any of
/// three roles: a gateway serves the OpenAI-compatible API, a router performs KV-aware routing, and
/// a worker runs an inference engine.
#[derive(Debug, Parser)]
#[command(name = "starling", version, after_long_help = EXAMPLES, max_term_width = 110)]
struct Cli {
    #[command(subcommand)]
    subcommand: CliCommand,
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    Up(up::UpArgs),
    Join(join::JoinArgs),
    Status(status::StatusArgs),
    Nodes(nodes::NodesArgs),
    Instances(instances::InstancesArgs),
    Workers(workers::WorkersArgs),
    Adapters(adapters::AdaptersArgs),
    Aliases(aliases::AliasesArgs),
    Weights(weights::WeightsArgs),
    Writer(writer::WriterArgs),
    Actors(actors::ActorsArgs),
    Fault(fault::FaultArgs),
    Quarantine(quarantine::QuarantineArgs),
    Requests(requests::RequestsArgs),
    Usage(usage::UsageArgs),
    Chat(chat::ChatArgs),
    Batch(batch::BatchArgs),
    ClientConfig(client_config::ClientConfigArgs),
    Fetch(fetch::FetchArgs),
    Bench(bench::BenchArgs),
    Completions(completions::CompletionsArgs),
    Config(config::ConfigArgs),
    Doctor(doctor::DoctorArgs),
    CheckGpus(check_gpus::CheckGpusArgs),
    Keys(keys::KeysArgs),
    Plan(plan::PlanArgs),
    #[command(hide = true)]
    Debug(debug::DebugArgs),
    #[cfg(feature = "kubernetes")]
    #[command(hide = true)]
    DisownReplicas(disown_replicas::DisownReplicasArgs),
}

/// Returns the definition of the command line.
pub fn command() -> clap::Command {
    help::group_subcommands(Cli::command())
}

/// Parses the command line, runs the subcommand and returns its exit code.
pub fn run() -> ExitCode {
    match parse().and_then(execute) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("starling: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}

fn parse() -> Result<Cli, CliError> {
    Cli::from_arg_matches(&command().get_matches()).map_err(CliError::usage)
}

fn execute(cli: Cli) -> Result<(), CliError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        // Spares each rendering of a chat template the switch to a temporary stack.
        .thread_stack_size(starling_gateway::chat::render::chat_template::STACK_BYTES + (1 << 20))
        .build()
        .map_err(|error| CliError::Failed(format!("failed to start the async runtime: {error}")))?;
    let result = runtime.block_on(dispatch(cli.subcommand));

    // Dropping the runtime would wait for blocking tasks, and a read of standard input may never
    // return.
    runtime.shutdown_background();
    result
}

async fn dispatch(subcommand: CliCommand) -> Result<(), CliError> {
    match subcommand {
        CliCommand::Up(up) => Box::pin(up.run()).await,
        CliCommand::Join(join) => Box::pin(join.run()).await,
        CliCommand::Status(status) => status.run().await,
        CliCommand::Nodes(nodes) => nodes.run().await,
        CliCommand::Instances(instances) => instances.run().await,
        CliCommand::Workers(workers) => workers.run().await,
        CliCommand::Adapters(adapters) => adapters.run().await,
        CliCommand::Aliases(aliases) => aliases.run().await,
        CliCommand::Weights(weights) => weights.run().await,
        CliCommand::Writer(writer) => writer.run().await,
        CliCommand::Actors(actors) => actors.run().await,
        CliCommand::Fault(fault) => fault.run().await,
        CliCommand::Quarantine(quarantine) => quarantine.run().await,
        CliCommand::Requests(requests) => requests.run().await,
        CliCommand::Usage(usage) => usage.run().await,
        CliCommand::Bench(bench) => bench.run(),
        CliCommand::Fetch(fetch) => fetch.run().await,
        CliCommand::Chat(chat) => Box::pin(chat.run()).await,
        CliCommand::Batch(batch) => Box::pin(batch.run()).await,
        CliCommand::ClientConfig(config) => config.run().await,
        CliCommand::Completions(completions) => completions.run(Cli::command()),
        CliCommand::Config(config) => config.run(),
        CliCommand::Doctor(doctor) => doctor.run().await,
        CliCommand::CheckGpus(check) => check.run().await,
        CliCommand::Keys(keys) => keys.run().await,
        CliCommand::Plan(plan) => plan.run().await,
        CliCommand::Debug(debug) => debug.run().await,
        #[cfg(feature = "kubernetes")]
        CliCommand::DisownReplicas(disown) => disown.run().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn short_help_of_a_node_fits_in_50_lines_and_long_help_has_every_setting() {
        for name in ["up", "join"] {
            let command = Cli::command().find_subcommand(name).unwrap().clone();
            let mut command = command.term_width(80);

            let short = command.render_help().to_string();
            assert!(short.lines().count() <= 50, "{short}");

            let long = command.render_long_help().to_string();
            for setting in crate::config::settings::SETTINGS {
                assert!(
                    long.contains(&format!("  --{}", setting.name)),
                    "{setting:?}"
                );
            }
        }
    }

    #[test]
    fn every_subcommand_is_in_one_help_group() {
        let command = Cli::command();
        let visible = command.get_subcommands().filter(|each| !each.is_hide_set());
        let grouped = help::GROUPS.iter().flat_map(|(_, names)| *names);

        itertools::assert_equal(
            itertools::sorted(visible.map(clap::Command::get_name)),
            itertools::sorted(grouped.copied()),
        );
    }

    #[test]
    fn every_subcommand_help_has_examples() {
        let mut command = Cli::command();
        for subcommand in command
            .get_subcommands_mut()
            .filter(|subcommand| !subcommand.is_hide_set())
        {
            let help = subcommand.render_long_help().to_string();
            assert!(
                help.contains("Example"),
                "{} has no example",
                subcommand.get_name()
            );
        }
    }

    #[test]
    fn every_plain_example_in_the_help_parses() {
        for subcommand in Cli::command().get_subcommands() {
            let help = subcommand.get_after_long_help().map(ToString::to_string);
            let examples = help.iter().flat_map(|help| help.lines());
            let is_plain = |line: &&str| !line.contains(['\\', '|', '>', '$', '#', '\'', '"']);

            for line in examples
                .filter(|line| line.starts_with("  starling "))
                .filter(is_plain)
            {
                // A description may follow after two spaces.
                let command = line.trim().split("  ").next().unwrap();
                if let Err(error) = Cli::try_parse_from(command.split(' ')) {
                    panic!("{line}: {error}");
                }
            }
        }
    }

    #[test]
    fn served_model_names_may_be_separated_by_spaces_except_before_seeds() {
        let names = |line: &str| {
            let matches = Cli::command()
                .try_get_matches_from(line.split(' '))
                .unwrap();
            let (_, flags) = matches.subcommand().unwrap();
            let names = flags.get_many::<String>("served-model-name").unwrap();
            names.cloned().collect::<Vec<_>>()
        };

        assert_eq!(names("s up --served-model-name a b -- vllm"), ["a", "b"]);
        assert_eq!(names("s doctor --served-model-name a host:1"), ["a"]);
        assert_eq!(
            names("s join --served-model-name a --served-model-name b host:1"),
            ["a", "b"]
        );
    }

    #[test]
    fn former_flag_names_are_hidden_aliases() {
        for setting in crate::config::settings::SETTINGS {
            if let Some(alias) = setting.alias {
                let mut up = Cli::command().find_subcommand("up").unwrap().clone();
                assert!(
                    !up.render_long_help()
                        .to_string()
                        .contains(&format!("--{alias} ")),
                    "{alias}"
                );
                let matches = up
                    .try_get_matches_from(["up", &format!("--{alias}"), "77"])
                    .unwrap();
                assert_eq!(matches.get_one::<String>(setting.name).unwrap(), "77");
            }
        }
    }
}
