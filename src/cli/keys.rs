//! `starling keys`: the cluster's secrets as files, and their roll through a running cluster.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::Subcommand;
use starling_cluster::security::ClusterKey;
use starling_cluster::security::KeyRing;

use super::error::Failure;
use super::admin_args::Inspect;
use super::admin_args::local_node;
use super::admin_args::print_json;
use super::table;
use crate::config;
use crate::admin::KeysAsk;
use crate::admin::KeysTold;
use crate::admin::op;
use crate::node::data_dir::KEY_FILE;

const EXAMPLES: &str = "\
Examples:
  starling keys path                    print the path of the local key file
  starling keys new /etc/starling/key   generate a key for a new cluster
  starling keys list                    list the keys of each node

To rotate the key without downtime:
  starling keys add                     1. distribute a new key
  starling keys use 1a2b3c4d            2. make it the active key
  starling keys remove 9f8e7d6c         3. revoke the old key
Each step is safe to repeat. `use` fails if any node lacks the key, and `remove`
fails if any node still uses the key or is unreachable.

Each node must be able to replace its key file. An offline node catches up when
it rejoins, provided that one of its keys is still accepted. Links that use a
removed key reject new streams immediately and close within a minute.

Any accepted key grants full cluster access, including to the other keys. After
a compromise, generate a new key, copy it to every node manually and restart them.
Keys are never printed, logged or sent outside TLS. Key IDs are not secret.

Exit codes: 0 success, 1 failed on at least one node, 2 usage error, 3 no node reachable.";

/// The node tries each member three times, and twice over.
const ANSWER_WITHIN: Duration = Duration::from_secs(40);

/// Generate, list and rotate cluster keys.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct Keys {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Print the path of the local node's key file
    Path {
        /// Data directory of the node
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
    },
    /// Generate a key file with mode 0600
    New {
        /// Output path; must not exist
        file: PathBuf,
    },
    /// List the keys that each node accepts; * marks the active key
    List {
        #[command(flatten)]
        inspect: Inspect,
    },
    /// Add a key to every node
    Add {
        /// Key file from `starling keys new` [default: generate a key]
        file: Option<PathBuf>,
        #[command(flatten)]
        inspect: Inspect,
    },
    /// Activate a key on every node
    Use {
        /// The key's id, 8 hex digits
        id: String,
        #[command(flatten)]
        inspect: Inspect,
    },
    /// Remove an inactive key from every node
    Remove {
        /// The key's id, 8 hex digits
        id: String,
        #[command(flatten)]
        inspect: Inspect,
    },
}

impl Keys {
    pub(super) async fn run(self) -> Result<(), Failure> {
        match self.what {
            What::New { file } => ClusterKey::generate().store(&file).map_err(Failure::failed),
            What::Path { data_dir } => path(data_dir),
            What::List { inspect } => list(&inspect).await,
            What::Add { file, inspect } => {
                let text = file.map(|file| KeyRing::load(&file).map(|ring| KeyRing::from(ring.primary()).to_text()));
                let text = text.transpose().map_err(|error| Failure::Usage(error.to_string()))?;
                step(&inspect, KeysAsk::Add(text), "added").await
            }
            What::Use { id, inspect } => step(&inspect, KeysAsk::Use(checked(id)?), "in use").await,
            What::Remove { id, inspect } => step(&inspect, KeysAsk::Remove(checked(id)?), "removed").await,
        }
    }
}

fn path(data_dir: Option<PathBuf>) -> Result<(), Failure> {
    let file = local_node(data_dir.clone()).map(|node| node.key_file);
    let file = file.or_else(|error| {
        let path = data_dir.or_else(config::data_home).map(|dir| dir.join(KEY_FILE));
        path.filter(|path| path.exists()).ok_or(error)
    })?;
    println!("{}", file.display());
    Ok(())
}

/// The id, if it looks like one.
fn checked(id: String) -> Result<String, Failure> {
    match id.parse::<starling_cluster::security::KeyId>() {
        Ok(_) => Ok(id),
        Err(error) => Err(Failure::Usage(format!("{id:?}: {error}"))),
    }
}

async fn ask(inspect: &Inspect, ask: &KeysAsk) -> Result<KeysTold, Failure> {
    let body = rmp_serde::to_vec_named(ask).map_err(Failure::failed)?;
    inspect.ask_within(op::KEYS, body, ANSWER_WITHIN).await
}

async fn list(inspect: &Inspect) -> Result<(), Failure> {
    let told = ask(inspect, &KeysAsk::List).await?;
    if inspect.json {
        print_json(&told)?;
        return all_took(&told, "do not say what they hold");
    }
    let mut out = table::table(&["node", "version", "in use", "accepted", "result"]);
    for row in &told.nodes {
        out.add_row([
            row.node.clone(),
            table::or_dash(row.version),
            table::or_dash(row.primary.as_ref()),
            if row.keys.is_empty() { "-".to_owned() } else { row.keys.join(" ") },
            row.result.clone(),
        ]);
    }
    table::print(out);
    all_took(&told, "do not say what they hold")
}

async fn step(inspect: &Inspect, what: KeysAsk, done: &str) -> Result<(), Failure> {
    let told = ask(inspect, &what).await?;
    if inspect.json {
        print_json(&told)?;
        return all_took(&told, "have not taken it");
    }
    let mut out = table::table(&["node", "before", "after", "result"]);
    for row in &told.nodes {
        out.add_row([
            row.node.clone(),
            table::or_dash(row.before.as_ref()),
            table::or_dash(row.after.as_ref()),
            row.result.clone(),
        ]);
    }
    table::print(out);
    println!("key {} {done}", table::or_dash(told.key.as_ref()));
    all_took(&told, "have not taken it")
}

fn all_took(told: &KeysTold, what: &str) -> Result<(), Failure> {
    let failed = told.failed();
    if failed.is_empty() {
        return Ok(());
    }
    Err(Failure::Failed(format!("{} of {} nodes {what}: {}", failed.len(), told.nodes.len(), failed.join(", "))))
}
