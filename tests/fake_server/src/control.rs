//! Changes the weights, adapters and phase between two steps, and tells the node first. Follows the
//! connector's `fence.py`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::files::read_weights;
use crate::options::Dialect;
use crate::rank::NODE_TIMEOUT;
use crate::state::Shared;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long an announcement waits for a connector that is between two sessions.
const RECONNECT_WAIT: Duration = Duration::from_secs(1);
/// Neither the old weights nor the new.
const PARTIAL_WEIGHTS: u32 = u32::MAX;

pub(crate) enum Command {
    SetPaused(bool),
    Reload(PathBuf),
    DeclareVersion(String),
    LoadAdapter { name: String, path: String },
    UnloadAdapter(String),
}

/// An error is the reason that the server gives.
pub(crate) type Outcome = Result<(), &'static str>;

pub(crate) async fn run(shared: &Shared) {
    let mut commands = shared.pending_commands.lock().take().unwrap();
    while let Some((command, reply)) = commands.recv().await {
        let between_steps = shared.steps.write().await;
        reply.send(execute(shared, command).await).ok();

        drop(between_steps);
        shared.wake_all();
    }
}

async fn execute(shared: &Shared, command: Command) -> Outcome {
    match command {
        Command::SetPaused(is_paused) => shared.state.lock().is_paused = is_paused,
        Command::Reload(path) => {
            let number = read_weights(&path.join("model.safetensors"));
            let checkpoint = number.map(|_| path.as_path());
            update(shared, number.unwrap_or(PARTIAL_WEIGHTS), checkpoint).await;
            number.ok_or("failed to load the checkpoint")?;
        }
        Command::DeclareVersion(version) => {
            shared.state.lock().weights.declare_version(version);
            announce(shared).await;
        }
        Command::LoadAdapter { name, path } => {
            let number = read_weights(&Path::new(&path).join("adapter_model.safetensors"));
            let number = number.ok_or("failed to load the adapter")?;
            work(shared, Duration::from_millis(10)).await;

            shared.state.lock().weights.add_adapter(name, path, number);
            shared.state.lock().apply_weights();
            announce(shared).await;
        }
        Command::UnloadAdapter(name) => {
            let listed = shared.state.lock().weights.listed_adapters.remove(&name);
            listed.ok_or("the adapter is not loaded")?;
        }
    }
    Ok(())
}

async fn update(shared: &Shared, number: u32, checkpoint: Option<&Path>) {
    shared.state.lock().weights.begin_update();
    announce(shared).await;
    work(shared, Duration::from_millis(100)).await;

    {
        let state = &mut *shared.state.lock();
        state.weights.finish_update(number, checkpoint);
        state.weights.load_secs = Some(rand::random());
        state.apply_weights();

        // vLLM keeps both its requests and its blocks.
        if shared.options.dialect != Dialect::Vllm {
            state.ranks.iter_mut().for_each(|rank| rank.flush());
        }
    }
    announce(shared).await;
}

async fn work(shared: &Shared, duration: Duration) {
    sleep(duration.div_f64(shared.options.timing.speedup)).await;
}

/// Sends the state to the node, and waits until that has ended the affected requests.
async fn announce(shared: &Shared) {
    if !shared.options.has_connector {
        return;
    }

    for rank in 0..shared.options.num_ranks {
        let is_connected = || shared.state.lock().ranks[rank].is_connected();
        wait_until(is_connected, RECONNECT_WAIT).await;

        let mut report = shared.state.lock().weights.report.clone();
        let serial = report["serial"].as_u64().unwrap();
        report["type"] = json!("state");
        shared.state.lock().ranks[rank].send(&report);

        let is_acknowledged = || !shared.state.lock().ranks[rank].awaits_acknowledgement(serial);
        if !wait_until(is_acknowledged, NODE_TIMEOUT).await {
            shared.state.lock().ranks[rank].abort_session();
        }
    }
}

async fn wait_until(is_reached: impl Fn() -> bool, limit: Duration) -> bool {
    let deadline = Instant::now() + limit;
    while !is_reached() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    is_reached()
}
