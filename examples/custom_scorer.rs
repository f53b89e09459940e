//! A router with a custom scorer that prefers workers started with `--label power=sun`.
//!
//! Run `cargo run --example custom_scorer -- HOST:PORT KEY_FILE`.
#![allow(clippy::print_stdout)]

use starling::routing::{PolicyConfig, Scorer, ScoringContext, WorkerSlot};
use starling::worker::{Node, NodeOptions};
use starling::{JoinConfig, Mesh};

/// Routing cost, in milliseconds, added to workers without solar power.
#[derive(Debug, Clone)]
struct GridPenalty(f64);

impl Scorer for GridPenalty {
    fn name(&self) -> &'static str {
        "grid"
    }

    fn cost(&self, context: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        let power = context
            .workers
            .labels(slot)
            .and_then(|labels| labels.get("power"));
        if power.is_some_and(|power| power == "sun") {
            0.0
        } else {
            self.0
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [seed, key] = &args[..] else {
        return Err("usage: custom_scorer HOST:PORT KEY_FILE".into());
    };
    let policy = PolicyConfig::default().with_scorer(GridPenalty(2_000.0));
    let mesh = Mesh::join(JoinConfig::new("solar-router").key_file(key).seed(seed)).await?;
    let node = Node::start(
        &mesh,
        NodeOptions {
            router: true,
            policy,
            ..NodeOptions::default()
        },
    )
    .await?;
    println!("ready {}", mesh.address());
    println!("node failed: {}", mesh.failed().await);
    drop(node);
    Ok(())
}
