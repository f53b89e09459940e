//! The command-line interface, with one module per subcommand.
//!
//! Results (the `ready` line, tables, JSON, model output) go to standard output. Diagnostics go to
//! standard error.
#![expect(
    clippy::print_stdout,
    reason = "the CLI prints results to standard output"
)]

mod actors;
mod admin_args;
mod bench_replay;
mod chat;
mod check_gpus;
mod client_config;
mod completions;
mod config;
mod debug_panic;
mod doctor;
mod drain;
mod error;
mod fault;
mod fetch;
mod gateway_client;
mod gateway_tls;
mod instances;
mod join;
mod keys;
mod kv;
mod launcher;
mod node_flags;
mod nodes;
mod plan;
mod quarantine;
mod requests;
mod role;
mod table;
mod undrain;
mod up;
mod why;
mod workers;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use error::CliError;

const EXAMPLES: &str = "\
Examples:
  starling up                          start a gateway, a router and two workers
  starling join 127.0.0.1:7400         add a worker on the same machine
  starling up --bind 10.0.0.5:7400     start a node that other machines can join
  starling join 10.0.0.5:7400 --key-file KEY
                                       add a worker on another machine, using a
                                       copy of the first node's key file
  starling nodes                       list cluster members
  starling chat -m 'Why is the sky blue?'
  starling bench replay TRACE          replay a trace on a simulated cluster

Exit codes:
  0  success or graceful shutdown
  1  failure; see standard error
  2  usage or configuration error
  3  no node reachable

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
    Nodes(nodes::NodesArgs),
    Instances(instances::InstancesArgs),
    Workers(workers::WorkersArgs),
    Actors(actors::ActorsArgs),
    Role(role::RoleArgs),
    Fault(fault::FaultArgs),
    Drain(drain::DrainArgs),
    Undrain(undrain::UndrainArgs),
    Quarantine(quarantine::QuarantineArgs),
    Requests(requests::RequestsArgs),
    Why(why::WhyArgs),
    Chat(chat::ChatArgs),
    ClientConfig(client_config::ClientConfigArgs),
    Fetch(fetch::FetchArgs),
    Bench(bench_replay::BenchArgs),
    Completions(completions::CompletionsArgs),
    Config(config::ConfigArgs),
    Doctor(doctor::DoctorArgs),
    CheckGpus(check_gpus::CheckGpusArgs),
    Keys(keys::KeysArgs),
    Kv(kv::KvArgs),
    Plan(plan::PlanArgs),
    Profiles(launcher::ProfilesArgs),
    StartWorker(launcher::StartWorkerArgs),
    StopWorker(launcher::StopWorkerArgs),
    #[command(hide = true)]
    Debug(debug_panic::DebugArgs),
}

/// Parses the command line, runs the subcommand and returns its exit code.
pub fn run() -> ExitCode {
    let cli = Cli::parse();
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("starling: failed to start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(dispatch(cli.subcommand));
    // Dropping the runtime would wait for blocking tasks, and a read of standard input may never
    // return.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("starling: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}

async fn dispatch(subcommand: CliCommand) -> Result<(), CliError> {
    match subcommand {
        CliCommand::Up(up) => Box::pin(up.run()).await,
        CliCommand::Join(join) => Box::pin(join.run()).await,
        CliCommand::Nodes(nodes) => nodes.run().await,
        CliCommand::Instances(instances) => instances.run().await,
        CliCommand::Workers(workers) => workers.run().await,
        CliCommand::Actors(actors) => actors.run().await,
        CliCommand::Role(role) => role.run().await,
        CliCommand::Fault(fault) => fault.run().await,
        CliCommand::Drain(drain) => drain.run().await,
        CliCommand::Undrain(undrain) => undrain.run().await,
        CliCommand::Quarantine(quarantine) => quarantine.run().await,
        CliCommand::Requests(requests) => requests.run().await,
        CliCommand::Why(why) => why.run().await,
        CliCommand::Bench(bench) => bench.run(),
        CliCommand::Fetch(fetch) => fetch.run().await,
        CliCommand::Chat(chat) => Box::pin(chat.run()).await,
        CliCommand::ClientConfig(config) => config.run().await,
        CliCommand::Completions(completions) => completions.run(Cli::command()),
        CliCommand::Config(config) => config.run(),
        CliCommand::Doctor(doctor) => doctor.run().await,
        CliCommand::CheckGpus(check) => check.run().await,
        CliCommand::Keys(keys) => keys.run().await,
        CliCommand::Kv(kv) => kv.run().await,
        CliCommand::Plan(plan) => plan.run().await,
        CliCommand::Profiles(profiles) => profiles.run().await,
        CliCommand::StartWorker(start) => start.run().await,
        CliCommand::StopWorker(stop) => stop.run().await,
        CliCommand::Debug(debug) => debug.run().await,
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
