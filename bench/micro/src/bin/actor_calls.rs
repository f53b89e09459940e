//! The Rust actor and its caller in `bench/gateways/actor_calls.py`, which describes their protocol.
//!
//! `actor-calls host|call SEED KEY_FILE`
#![forbid(unsafe_code)]

use std::error::Error;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use starling_sdk::{Actor, ActorContext, CallError, JoinConfig, KeyedActor, Mesh, RpcError};

const KIND: &str = "rust-reader";

#[derive(Serialize, Deserialize)]
enum Request {
    Read(String),
}

struct Reader;

impl Actor for Reader {
    type Request = Request;
    type Reply = usize;

    async fn handle(
        &mut self,
        Request::Read(text): Request,
        _: &mut ActorContext<Self>,
    ) -> Result<usize, RpcError> {
        Ok(text.len())
    }
}

#[derive(Deserialize)]
struct Load {
    text: String,
    callers: usize,
    seconds: f64,
}

async fn call_until(
    actor: KeyedActor<Reader>,
    request: &Request,
    end: Instant,
) -> Result<usize, CallError> {
    let mut count = 0;
    while count == 0 || Instant::now() < end {
        actor.call(request).await?;
        count += 1;
    }
    Ok(count)
}

#[tokio::main]
#[allow(clippy::print_stdout, reason = "benchmarks print their results")]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [role, seed, key_file] = &args[..] else {
        return Err("usage: actor-calls host|call SEED KEY_FILE".into());
    };
    let config = JoinConfig::new(role).bind((Ipv4Addr::LOCALHOST, 0).into());
    let mesh = Mesh::join(config.key_file(key_file).seed(seed)).await?;

    if role == "host" {
        let _host = mesh.host(KIND, |_key| Reader).start().await?;
        return std::future::pending().await;
    }

    let actors = mesh.actors::<Reader>(KIND)?;
    // Blocking is harmless here, because the runtime's workers are other threads.
    for line in std::io::stdin().lines() {
        let load: Load = serde_json::from_str(&line?)?;
        let end = Instant::now() + Duration::from_secs_f64(load.seconds);
        let request = Request::Read(load.text);

        let call = |key: usize| call_until(actors.get(key.to_string()), &request, end);
        let counts = try_join_all((0..load.callers).map(call)).await?;
        println!("{}", counts.iter().sum::<usize>());
    }
    Ok(())
}
