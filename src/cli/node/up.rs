//! `starling up`: runs a gateway, a router and workers in one process.

use std::collections::BTreeMap;

use clap::Args;
use futures::FutureExt;

use starling_actors::node_status::update_node_status;
use starling_backend_remote::PlanError;
use starling_cluster::discovery::InstanceKind;
use starling_sdk::Mesh;
use tokio::sync::oneshot;

use super::node_flags::NodeFlags;
use super::{dry_run, engine_flags};
use crate::cli::error::CliError;
use crate::cli::table;
use crate::config::{
    Config, EngineKind, MergedSettings, launch_options, warn_of_unknown_variables,
};
use crate::node::process::shutdown_signals::ShutdownSignals;
use crate::node::process::systemd;
use crate::node::telemetry::logging::{self, LogGuard};
use crate::node::{ExitReason, Node, StartError, predict_address};
use starling_managed_engine::{EngineLaunch, LaunchError, ManagedEngine, RunOptions};

const SHORT_EXAMPLE: &str = "\
Example: starling up -- vllm serve ORG/NAME
Add nodes with `starling join`.";

const EXAMPLES: &str = "\
Examples:
  starling up
  starling up -- vllm serve ORG/NAME
      start and supervise vLLM; SGLang, TensorRT-LLM and llama.cpp work the same way
  starling up --http 0.0.0.0:8000 --api-keys-file KEYS --bind 10.0.0.5:7400
      accept remote clients and nodes
  starling up --model HuggingFaceTB/SmolLM2-360M-Instruct
      serve a model from the Hugging Face Hub
  starling up --model ~/models/Llama-3.2-1B --workers 1 --kv-cache-memory-mib 2048
  starling up --kv-host-size 1GiB --kv-disk-dir /var/cache/starling --kv-disk-size 50GiB
      offload the KV cache to host memory and disk
  starling up --engine-url http://127.0.0.1:8001 \\
      --kv-events-endpoint ipc:///run/vllm/events --kv-events-replay-endpoint ipc:///run/vllm/replay
      route to a running vLLM server
  starling up --engine-url http://gpu-1:8000,http://gpu-2:8000
  starling up --engine-url dns+http://vllm.example.com:8000
      route to several servers, or to all addresses of a name
  starling up --engine simulated --http 127.0.0.1:0
      run without a model, on a free port

When ready, the node prints one line to standard output:
  ready name=NAME node=HOST:PORT http=HOST:PORT model=MODEL workers=N

Ctrl-C or SIGTERM drains in-flight requests for up to --drain-timeout-secs and
then leaves the cluster. A second signal exits immediately.

Exit codes: 0 graceful shutdown, 1 failure, 2 usage or configuration error.";

/// Start the first node of a cluster, with a gateway, a router and workers.
///
/// Generates the cluster key on first start (`cluster.key` in the data directory), loads the model
/// and serves the OpenAI API on 127.0.0.1:8000. Add nodes with `starling join`.
#[derive(Debug, Args)]
#[command(after_help = SHORT_EXAMPLE, after_long_help = EXAMPLES)]
pub(crate) struct UpArgs {
    #[command(flatten)]
    engine: EngineArgs,
    #[command(flatten)]
    flags: NodeFlags<false>,
}

#[derive(Debug, Args)]
pub(crate) struct EngineArgs {
    /// Engine to start and supervise, such as `vllm serve ORG/NAME`
    #[arg(last = true, value_name = "ENGINE_COMMAND")]
    engine_command: Vec<String>,
    /// Print the engine's final command and the model's capabilities, and start nothing
    #[arg(long, requires = "engine_command")]
    dry_run: bool,
}

impl UpArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let settings = Config::layers(false, self.flags.file, &self.flags.values)?;
        run(false, settings, self.engine).await
    }
}

/// Maximum number of times that one process starts its node. A node that lost its persisted boot
/// counter (its incarnation) looks to its peers like an older process, so it must restart with a
/// higher counter. One restart normally suffices.
const MAX_START_ATTEMPTS: usize = 3;

/// Runs a node until shutdown, together with its engine if there is a command.
pub(crate) async fn run(
    join: bool,
    settings: MergedSettings,
    engine: EngineArgs,
) -> Result<(), CliError> {
    let EngineArgs {
        engine_command,
        dry_run,
    } = engine;

    if engine_command.is_empty() {
        let options = launch_options(&settings)?;
        let config = Config::from_layers(join, &settings)?.validate()?;
        if options.group.is_some() {
            return Err(CliError::usage(PlanError::GroupUnsupported));
        }
        if config.shared_devices.is_some() && config.engine != EngineKind::Simulated {
            return Err(CliError::usage(PlanError::SharingUnsupported));
        }

        let (_log, mut signals) = init_process(&config)?;
        return exit_result(run_node(&config, None, &BTreeMap::new(), &mut signals).await?);
    }

    let (mut launch, config) = prepare_launch(join, &settings, engine_command).await?;
    if !launch.plan().address_variables.is_empty()
        && let Some(address) = predict_address(&config).await
    {
        launch.set_node_address(address);
    }
    if dry_run {
        table::print_line(&dry_run::render(&config, &launch));
        return Ok(());
    }

    let (_log, mut signals) = init_process(&config)?;

    let options = RunOptions {
        start_timeout: config.engine_start_timeout,
        stall_timeout: config.engine_stall_timeout,
        shared_devices: config.shared_devices.clone(),
    };
    let flags = engine_flags::summarize(launch.plan().argv.iter().map(|it| launch.redact(it)));
    let mut engine = launch.start(options).await.map_err(CliError::failed)?;
    let result = run_node(&config, Some(&mut engine), &flags, &mut signals).await;

    if !matches!(result, Ok(ExitReason::Forced)) {
        tokio::select! {
            () = engine.stop() => {}
            _ = signals.recv() => return exit_result(ExitReason::Forced),
        }
    }
    exit_result(result?)
}

/// Plans the engine's launch. An engine that asks for the node's HTTP port gets another address, so
/// that its clients reach the gateway.
async fn prepare_launch(
    join: bool,
    settings: &MergedSettings,
    command: Vec<String>,
) -> Result<(EngineLaunch, Config), CliError> {
    let prepare = async |command| {
        let launch = EngineLaunch::prepare(command, launch_options(settings)?).await;
        let launch = launch.map_err(CliError::usage)?;
        let config = Config::for_launch(join, settings.clone(), &launch)?.validate()?;
        Ok::<_, CliError>((launch, config))
    };

    let (launch, config) = prepare(command.clone()).await?;
    let Some(http) = config.http.filter(|http| launch.has_port(http.port())) else {
        return Ok((launch, config));
    };
    drop(launch);

    let (mut launch, config) = prepare(without_address(command)).await?;
    if launch.has_port(http.port()) {
        return Err(CliError::usage(LaunchError::AddressInUse(http.to_string())));
    }
    launch.warn("the node listens on the port in the engine's command, so the engine's --host and --port are omitted; use --http to choose the address that clients reach");
    Ok((launch, config))
}

fn without_address(command: Vec<String>) -> Vec<String> {
    let mut kept = Vec::new();
    let mut words = command.into_iter();
    while let Some(word) = words.next() {
        match word.split_once('=') {
            Some(("--host" | "--port", _)) => {}
            None if word == "--host" || word == "--port" => drop(words.next()),
            _ => kept.push(word),
        }
    }
    kept
}

/// Installs the logger and the signal handlers.
fn init_process(config: &Config) -> Result<(LogGuard, ShutdownSignals), CliError> {
    let log = logging::init(config).map_err(CliError::failed)?;
    warn_of_unknown_variables();
    Ok((log, ShutdownSignals::listen().map_err(CliError::failed)?))
}

async fn run_node(
    config: &Config,
    mut engine: Option<&mut ManagedEngine>,
    flags: &BTreeMap<String, String>,
    signals: &mut ShutdownSignals,
) -> Result<ExitReason, CliError> {
    for _ in 1..MAX_START_ATTEMPTS {
        match run_once(config, engine.as_deref_mut(), flags, signals).await? {
            ExitReason::StaleIncarnation => tracing::warn!(
                "boot counter was lost; restarting the node with a higher incarnation"
            ),
            reason => return Ok(reason),
        }
    }
    run_once(config, engine, flags, signals).await
}

async fn run_once(
    config: &Config,
    mut engine: Option<&mut ManagedEngine>,
    flags: &BTreeMap<String, String>,
    signals: &mut ShutdownSignals,
) -> Result<ExitReason, CliError> {
    let show_banner = !config.join;
    let publish = engine.as_ref().map(|engine| engine.worker_publisher());
    let set_workers = |workers: &[_]| {
        if let Some(publish) = &publish {
            publish(workers);
        }
    };

    let group = engine.as_ref().and_then(|engine| engine.group());
    let mut cancelled = None;
    let (request_cancel, cancel_requested) = oneshot::channel();
    let cancel = cancel_requested.map(drop);
    let interrupt = async {
        tokio::select! {
            Some(error) = async { engine.as_mut()?.next_escalation().await } => {
                cancelled = Some(Err(CliError::failed(error)));
            }
            _ = signals.recv() => {
                tracing::info!("startup interrupted by a signal");
                cancelled = Some(Ok(ExitReason::Graceful));
            }
        }
        request_cancel.send(()).ok();

        // A node that already serves now drains, which another signal cuts short.
        signals.recv().await;
    };
    let node = tokio::select! {
        node = Box::pin(Node::start_with_group(config.clone(), group, set_workers, cancel)) => node,
        () = interrupt => return Ok(ExitReason::Forced),
        never = systemd::extend_start_timeout() => match never {},
    };

    let node = match (node, cancelled) {
        (Err(StartError::Cancelled | StartError::StaleIncarnation(_)), Some(result)) => {
            return result;
        }
        // Startup finished before it noticed the request.
        (Ok(node), Some(result)) => {
            Box::pin(node.shutdown()).await;
            return result;
        }
        (Err(StartError::StaleIncarnation(_)), None) => return Ok(ExitReason::StaleIncarnation),
        (node, _) => node.map_err(CliError::failed)?,
    };

    update_node_status(node.mesh(), |status| status.engine_flags.clone_from(flags));

    let summary = node.summary();
    // `println!` panics if standard output is closed or full, and that would skip the drain.
    if show_banner {
        table::print_line(&summary.banner());
    }
    table::print_line(&summary.ready_line());
    systemd::notify_ready(&summary.ready_line());

    let (mesh, replaced) = (node.mesh().clone(), node.engine_replaced());
    let engine_failure = wait_for_engine_failure(config, summary.workers, mesh, engine, replaced);
    let mut engine_error = None;
    let failure = async { engine_error = Some(engine_failure.await) };
    let reason = Box::pin(node.run_until_failure(signals, failure)).await;

    set_workers(&[]);
    if !matches!(reason, ExitReason::Forced) {
        crate::node::telemetry::trace_export::flush().await;
    }
    engine_error.map_or(Ok(reason), Err)
}

/// Resolves when the node should exit, so that its orchestrator replaces it.
///
/// `num_workers` is one for each of the engine's ranks, which `config` may not know.
async fn wait_for_engine_failure(
    config: &Config,
    num_workers: u16,
    mesh: Mesh,
    mut engine: Option<&mut ManagedEngine>,
    replaced: impl Future<Output = String>,
) -> CliError {
    let mut replaced = std::pin::pin!(replaced.fuse());
    loop {
        let error = tokio::select! {
            Some(error) = async { engine.as_mut()?.next_escalation().await } => error.to_string(),
            reason = &mut replaced => reason,
        };

        // After an exit, the node's other roles would not return until its engine does.
        let snapshot = mesh.snapshot();
        let has_others = snapshot.nodes.len() > 1
            || snapshot.instances(InstanceKind::Worker).count() > usize::from(num_workers);
        let is_routing = config.roles.gateway || config.roles.router;
        let is_needed = (is_routing && has_others) || config.worker_profiles.is_some();
        if !is_needed {
            return CliError::failed(error);
        }
        tracing::error!(
            reason = error,
            "the engine cannot serve; the node keeps running, because it has other roles"
        );
    }
}

fn exit_result(reason: ExitReason) -> Result<(), CliError> {
    match reason {
        ExitReason::Graceful => Ok(()),
        ExitReason::Forced => Err(CliError::failed("shutdown forced by a second signal")),
        ExitReason::Fatal | ExitReason::StaleIncarnation => Err(CliError::failed(
            "node stopped after a fatal error; see the log for details",
        )),
    }
}
