//! A run that outlives its process: it saves a checkpoint after each step, and a read-only request
//! reports its progress. Stop or kill the program, and start it again. Needs `./cluster.key`.
//!
//! Usage: `long_run STORE`
#![allow(clippy::print_stdout)]

use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_sdk::{Actor, ActorContext, Durable, JoinConfig, Mesh, RpcError, StateStore, Timer};
use tokio::time::sleep;

const NUM_STEPS: u32 = 10;
const STEP_TIME: Duration = Duration::from_millis(500);

#[derive(Serialize, Deserialize)]
enum Request {
    Start,
    Run,
    Progress,
}

#[derive(Default, Serialize, Deserialize)]
struct Job {
    steps_done: u32,
}

impl Durable for Job {
    type State = Self;

    fn state(&mut self) -> &mut Self {
        self
    }
}

impl Actor for Job {
    type Request = Request;
    type Reply = u32;

    async fn handle(
        &mut self,
        request: Request,
        context: &mut ActorContext<Self>,
    ) -> Result<u32, RpcError> {
        match request {
            // A reminder needs no caller, and is delivered until its handler succeeds.
            Request::Start => {
                context.set_timer(Timer::named("run"), Duration::ZERO, Request::Run)?;
            }
            Request::Run => {
                while self.steps_done < NUM_STEPS {
                    sleep(STEP_TIME).await;
                    self.steps_done += 1;
                    context.checkpoint(self).await?;
                }
            }
            Request::Progress => {}
        }
        Ok(self.steps_done)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let location = std::env::args().nth(1).ok_or("usage: long_run STORE")?;
    let store = StateStore::open(&location).await?;
    let mesh = Mesh::join(JoinConfig::new("long-run").key_file("cluster.key")).await?;
    let host = mesh.host("job", |_key| Job::default()).durable(&store);
    let host = host.read_only(|request| matches!(request, Request::Progress));
    host.start().await?;

    let job = mesh.actors::<Job>("job")?.get("report");
    let mut steps_done = job.call(&Request::Progress).await?;
    if steps_done == 0 {
        job.send(&Request::Start).await?;
    }
    while steps_done < NUM_STEPS {
        sleep(STEP_TIME).await;
        steps_done = job.call(&Request::Progress).await?;
        println!("{steps_done} of {NUM_STEPS} steps");
    }

    mesh.leave().await;
    Ok(())
}
