//! The resident memory of idle keyed actors on one node, and the rate at which they are activated.

use std::error::Error;
use std::time::Instant;

use futures::{StreamExt, TryStreamExt, stream};
use starling_sdk::{Actor, ActorContext, ClusterKey, JoinConfig, Mesh, RpcError};

const CONCURRENCY: usize = 64;

struct Counter(u64);

impl Actor for Counter {
    type Request = u64;
    type Reply = u64;

    async fn handle(&mut self, amount: u64, _: &mut ActorContext<Self>) -> Result<u64, RpcError> {
        self.0 += amount;
        Ok(self.0)
    }
}

/// The only argument is the number of actors.
#[tokio::main]
pub(crate) async fn run(arguments: &[String]) -> Result<(), Box<dyn Error>> {
    let count: u32 = arguments.first().map_or(Ok(100_000), |text| text.parse())?;
    let dir = tempfile::tempdir()?;
    let config = JoinConfig::new("bench")
        .key(ClusterKey::generate())
        .data_dir(dir.path());
    let mesh = Mesh::join(config.bind(([127, 0, 0, 1], 0).into())).await?;
    let host = mesh.host("counter", |_| Counter(0)).start().await?;
    let counters = mesh.actors::<Counter>("counter")?;
    println!("empty: {} MB resident", resident_mb()?);

    for pass in ["first calls", "second calls"] {
        let started = Instant::now();
        let add = async |key: u32| counters.get(key.to_string()).call(&1).await.map(drop);
        let calls = stream::iter(0..count)
            .map(add)
            .buffer_unordered(CONCURRENCY);
        calls.try_collect::<()>().await?;

        let rate = f64::from(count) / started.elapsed().as_secs_f64();
        let active = host.num_activations();
        println!(
            "{pass}: {rate:.0} per second, {active} active, {} MB resident",
            resident_mb()?
        );
    }
    Ok(())
}

fn resident_mb() -> Result<u64, Box<dyn Error>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib: u64 = line
        .ok_or("no VmRSS")?
        .trim_end_matches("kB")
        .trim()
        .parse()?;
    Ok(kib * 1_024 / 1_000_000)
}
