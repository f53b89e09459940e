//! `starling up`: a whole node in one process.

use clap::Args;

use super::error::Failure;
use super::node_flags::NodeFlags;
use crate::config::Config;
use crate::node::End;
use crate::node::Node;
use crate::node::StartError;
use crate::node::shutdown::Ending;

const EXAMPLES: &str = "\
Examples:
  starling up
  starling up --http 0.0.0.0:8000 --bind 10.0.0.5:7400
      accept remote clients and nodes
  starling up --model HuggingFaceTB/SmolLM2-360M-Instruct
      serve a model from the Hugging Face Hub
  starling up --model ~/models/Llama-3.2-1B.gguf --workers 1 --kv-cache-memory-mib 2048
  starling up --kv-host-size 1GiB --kv-disk-dir /var/cache/starling --kv-disk-size 50GiB
      offload the KV cache to host memory and disk
  starling up --engine vllm --engine-url http://127.0.0.1:8001 --model ORG/NAME \\
      --kv-events-endpoint tcp://127.0.0.1:5557 --kv-events-replay-endpoint tcp://127.0.0.1:5558
      route to a running vLLM server
  starling up --engine simulated --http 127.0.0.1:0
      run without a model, on a free port

When ready, the node prints one line to standard output:
  ready name=NAME node=HOST:PORT http=HOST:PORT model=MODEL workers=N

Ctrl-C or SIGTERM drains in-flight requests for up to --drain-timeout-secs and
then leaves the cluster. A second signal exits immediately.

Exit codes: 0 graceful shutdown, 1 failure, 2 usage or configuration error.";

/// Start the first node of a cluster, with a gateway, a router and workers.
///
/// Generates the cluster key on first start (`cluster.key` in the data directory), loads the model and serves the
/// OpenAI API on 127.0.0.1:8000. Add nodes with `starling join`.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct Up {
    #[command(flatten)]
    flags: NodeFlags<false>,
}

impl Up {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let config = Config::load(false, self.flags.file, &self.flags.values)?;
        serve(config).await
    }
}

/// A node whose boot counter was lost is started again above the life that the cluster remembers; once is enough.
const STARTS_MAX: usize = 3;

/// Runs a node from start to end; the same for `up` and `join`.
pub(super) async fn serve(config: Config) -> Result<(), Failure> {
    crate::node::logging::start(config.log, &config.log_level).map_err(Failure::failed)?;
    let mut ending = Ending::listen().map_err(Failure::failed)?;
    for _ in 1..STARTS_MAX {
        match run_once(config.clone(), &mut ending).await? {
            End::Outlived => tracing::warn!("the boot counter was lost and is raised now; the node is started again"),
            end => return told(end),
        }
    }
    told(run_once(config, &mut ending).await?)
}

async fn run_once(config: Config, ending: &mut Ending) -> Result<End, Failure> {
    let banner = !config.join;
    let node = tokio::select! {
        node = Box::pin(Node::start(config)) => node,
        () = ending.signal() => return Err(Failure::failed("ended by a signal before it was ready")),
    };
    let node = match node {
        Err(StartError::Outlived(_)) => return Ok(End::Outlived),
        node => node.map_err(Failure::failed)?,
    };
    let facts = node.facts();
    if banner {
        println!("{}", facts.banner());
    }
    println!("{}", facts.ready_line());
    Ok(Box::pin(node.run_until(ending)).await)
}

fn told(end: End) -> Result<(), Failure> {
    match end {
        End::InOrder => Ok(()),
        End::AtOnce => Err(Failure::failed("ended at once by a second signal")),
        End::Broken | End::Outlived => Err(Failure::failed("the node could not go on; the log says why")),
    }
}
