//! Joins a cluster as a worker and serves a custom model, `alphabet`, through the OpenAI API.
//!
//! Run `cargo run --example custom_worker -- HOST:PORT KEY_FILE`.
#![allow(clippy::print_stdout)]

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use starling::worker::{
    Backend, Batch, EngineError, ForwardOutput, LogitsRow, Node, NodeOptions, TextModel, TokenId,
    WorkerConfig, WorkerRole,
};
use starling::{JoinConfig, Mesh};

/// Predicts the next letter. The engine handles scheduling, caching, streaming and cancellation.
struct Alphabet;

impl Backend for Alphabet {
    fn forward(&mut self, batch: &Batch<'_>) -> Result<ForwardOutput<'_>, EngineError> {
        let next = |last: TokenId| match TextModel::byte(last) {
            Some(b'z') => TextModel::EOS,
            Some(letter @ b'a'..=b'y') => TextModel::token(letter + 1),
            _ => TextModel::token(b'a'),
        };
        let to_sample = batch.items.iter().filter(|item| item.needs_logits);
        let rows = to_sample
            .map(|item| LogitsRow::Token(next(item.tokens.last().copied().unwrap_or_default())));
        Ok(ForwardOutput {
            rows: rows.collect(),
            simulated_time: Duration::from_millis(2),
        })
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [seed, key] = &args[..] else {
        return Err("usage: custom_worker HOST:PORT KEY_FILE".into());
    };

    let mesh = Mesh::join(JoinConfig::new("alphabet-1").key_file(key).seed(seed)).await?;

    let model = Arc::new(TextModel::new("alphabet", || Alphabet)?);
    let worker = WorkerConfig {
        model,
        engine: "alphabet".to_owned(),
        count: 1,
        role: WorkerRole::Both,
    };
    let node = Node::start(
        &mesh,
        NodeOptions {
            worker: Some(worker),
            ..NodeOptions::default()
        },
    )
    .await?;

    node.ready().await;
    println!("ready {}", mesh.address());
    println!("node failed: {}", mesh.failed().await);
    Ok(())
}
