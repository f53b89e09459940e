//! The command line: one file a verb, each turning its arguments into one call and its result into an exit code.
//!
//! Called by `main`. Standard output carries only what scripts read (the `ready` line, tables, JSON, the text of an
//! answer); everything else goes to standard error.
#![expect(clippy::print_stdout, reason = "the command line is the part that prints")]

mod error;
mod actors;
mod bench;
mod chat;
mod config;
mod debug;
mod drain;
mod fault;
mod fetch;
mod node_flags;
mod admin_args;
mod instances;
mod join;
mod keys;
mod kv;
mod nodes;
mod plan;
mod requests;
mod role;
mod table;
mod up;
mod why;

use error::Failure;
use std::process::ExitCode;

use clap::Parser;
use clap::Subcommand;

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
/// Nodes discover each other by gossip and authenticate with a shared key. Each node runs any of three roles: a gateway
/// serves the OpenAI-compatible API, a router performs KV-aware routing, and a worker runs an inference engine.
#[derive(Debug, Parser)]
#[command(name = "starling", version, after_long_help = EXAMPLES, max_term_width = 110)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Up(up::Up),
    Join(join::Join),
    Nodes(nodes::Nodes),
    Instances(instances::Instances),
    Actors(actors::Actors),
    Role(role::SetRole),
    Fault(fault::SetFault),
    Drain(drain::Drain),
    Requests(requests::Requests),
    Why(why::Why),
    Chat(chat::Chat),
    Fetch(fetch::Fetch),
    Bench(bench::Bench),
    Config(config::ShowConfig),
    Keys(keys::Keys),
    Kv(kv::Kv),
    Plan(plan::ShowPlan),
    #[command(hide = true)]
    Debug(debug::Debug),
}




/// Reads the command line, runs the verb, reports its failure in one line.
#[must_use]
pub fn run() -> ExitCode {
    let cli = Cli::parse();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("starling: no threads to run on: {error}");
            return ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(dispatch(cli.verb));
    // A blocked read of standard input must not hold the process up.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("starling: {failure}");
            ExitCode::from(failure.code())
        }
    }
}

async fn dispatch(verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Up(up) => Box::pin(up.run()).await,
        Verb::Join(join) => Box::pin(join.run()).await,
        Verb::Nodes(nodes) => nodes.run().await,
        Verb::Instances(instances) => instances.run().await,
        Verb::Actors(actors) => actors.run().await,
        Verb::Role(role) => role.run().await,
        Verb::Fault(fault) => fault.run().await,
        Verb::Drain(drain) => drain.run().await,
        Verb::Requests(requests) => requests.run().await,
        Verb::Why(why) => why.run().await,
        Verb::Bench(bench) => bench.run(),
        Verb::Fetch(fetch) => fetch.run().await,
        Verb::Chat(chat) => Box::pin(chat.run()).await,
        Verb::Config(config) => config.run(),
        Verb::Keys(keys) => keys.run().await,
        Verb::Kv(kv) => kv.run().await,
        Verb::Plan(plan) => plan.run().await,
        Verb::Debug(debug) => debug.run().await,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_verb_has_a_long_help_with_examples() {
        let mut command = Cli::command();
        for verb in command.get_subcommands_mut().filter(|verb| !verb.is_hide_set()) {
            let help = verb.render_long_help().to_string();
            assert!(help.contains("Example"), "{} has no example", verb.get_name());
        }
    }

    #[test]
    fn former_flag_names_are_hidden_aliases() {
        for setting in crate::config::settings::SETTINGS {
            for alias in setting.aliases() {
                let mut up = Cli::command().find_subcommand("up").unwrap().clone();
                assert!(!up.render_long_help().to_string().contains(&format!("--{alias} ")), "{alias}");
                let matches = up.try_get_matches_from(["up", &format!("--{alias}"), "77"]).unwrap();
                assert_eq!(matches.get_one::<String>(setting.name).unwrap(), "77");
            }
        }
    }
}
