//! `starling join`: starts a node that joins an existing cluster.

use clap::Args;

use super::node_flags::NodeFlags;
use super::up::{EngineArgs, run};
use crate::cli::error::CliError;
use crate::config::Config;

const EXAMPLES: &str = "\
Examples:
  starling join 127.0.0.1:7400
      add a worker on the same machine as `starling up`
  starling join 10.0.0.5:7400 10.0.0.6:7400 --key-file KEY
      join from another machine; one reachable seed is enough
  starling join 127.0.0.1:7400 -- vllm serve ORG/NAME --tensor-parallel-size 2
      start and supervise vLLM; SGLang, TensorRT-LLM and llama.cpp work the same way
  starling join seeds.example.org:7400 --role router,gateway --http 0.0.0.0:8000 --api-keys-file KEYS
  starling join 127.0.0.1:7400 --role gateway
      add a gateway on a free port

The cluster key defaults to that of `starling up` on this machine. On another
machine, copy the file shown by `starling keys path` and keep its mode 0600.

A seed is HOST:PORT or file:PATH (one seed per line). All addresses of a DNS name
are used, so a headless service works. Seeds are retried indefinitely, so nodes
can start in any order. The node exits if they reject its key.

Once it has joined and serves, the node prints one line to standard output:
  ready name=NAME node=HOST:PORT http=HOST:PORT model=MODEL workers=N

Exit codes: 0 graceful shutdown, 1 failure, 2 usage or configuration error.";

/// Start a node and join an existing cluster.
///
/// By default the node runs one worker. Nodes on the same machine get separate data directories and
/// ports automatically. A node keeps its name when restarted with the same data directory.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct JoinArgs {
    /// Seed nodes, as HOST:PORT or file:PATH; added to --seeds
    #[arg(value_name = "SEED")]
    members: Vec<String>,
    #[command(flatten)]
    engine: EngineArgs,
    #[command(flatten)]
    flags: NodeFlags<true>,
}

impl JoinArgs {
    pub(crate) async fn run(mut self) -> Result<(), CliError> {
        self.flags.add_seeds(self.members);
        let settings = Config::layers(true, self.flags.file, &self.flags.values)?;
        run(true, settings, self.engine).await
    }
}
