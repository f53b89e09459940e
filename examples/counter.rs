//! A counter per key. Needs `./cluster.key`, and can stand in for `python/examples/counter.py` on
//! either side.
//!
//! `counter SEED` hosts the counters, and `counter SEED KEY` adds one to a counter.
#![allow(clippy::print_stdout)]

use serde::{Deserialize, Serialize};
use starling_sdk::{Actor, ActorContext, JoinConfig, Mesh, RpcError};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Request {
    Add(u64),
}

struct Counter(u64);

impl Actor for Counter {
    type Request = Request;
    type Reply = u64;

    async fn handle(
        &mut self,
        request: Request,
        _: &mut ActorContext<Self>,
    ) -> Result<u64, RpcError> {
        let Request::Add(amount) = request;
        self.0 += amount;
        Ok(self.0)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let seed = args.next().ok_or("usage: counter SEED [KEY]")?;
    let config = JoinConfig::new(format!("counter-{}", std::process::id()));
    let mesh = Mesh::join(config.key_file("cluster.key").seed(seed)).await?;

    if let Some(key) = args.next() {
        let counter = mesh.actors::<Counter>("counter")?.get(key);
        println!("{}", counter.call(&Request::Add(1)).await?);
    } else {
        mesh.host("counter", |_key| Counter(0)).start().await?;
        tokio::signal::ctrl_c().await?;
    }

    mesh.leave().await;
    Ok(())
}
