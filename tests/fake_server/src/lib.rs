//! A vLLM or SGLang server around the simulated engine, for tests.
//!
//! It serves their HTTP APIs and KV events on Unix sockets, and plays the part of Starling's KV
//! connector. It shares no protocol code with the node. Everything runs as tasks of the caller's
//! runtime, so a simulation can schedule, freeze and kill it.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a failure of the fake fails its test")]

mod api;
mod connector;
mod control;
mod device;
mod events;
pub mod files;
mod options;
mod rank;
mod request;
mod state;
#[cfg(test)]
mod tests;
mod weights;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::UnixListener;
use tokio::time::{sleep, timeout};

pub use crate::api::top_logprobs;
use crate::control::Command;
pub use crate::options::{Dialect, Fault, MODEL_NAME, STATIC_ADAPTER, ServerOptions};
pub use crate::request::ReceivedRequest;
use crate::state::Shared;

/// How often an idle engine checks the deadlines of its connector's jobs.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// One run of a server. Clones control the same run.
#[derive(Clone)]
pub struct FakeServer(Arc<Shared>);

impl FakeServer {
    /// Loads the weights in `options.model`.
    pub fn new(options: ServerOptions) -> Self {
        Self(Arc::new(Shared::new(options)))
    }

    /// Serves until the future and its runtime are dropped.
    pub async fn run(self) {
        let shared = &self.0;
        let options = &shared.options;
        let ranks = (0..options.num_ranks).map(async |rank| {
            tokio::join!(
                run_engine(shared, rank),
                connector::run(shared, rank),
                events::serve(shared, rank, bind(&options.events_socket(rank)), false),
                events::serve(shared, rank, bind(&options.replay_socket(rank)), true),
            );
        });

        let http = axum::serve(bind(&options.http_socket()), api::router(shared.clone()));
        let (served, ..) = tokio::join!(http, control::run(shared), join_all(ranks));
        served.unwrap();
    }

    /// Replaces the active fault.
    pub fn set_fault(&self, fault: Fault) {
        self.0.state.lock().fault = fault;
        self.0.wake_all();
    }

    /// Sets whether subscribers miss half of the KV event messages.
    pub fn set_lossy(&self, is_lossy: bool) {
        for rank in &mut self.0.state.lock().ranks {
            rank.publisher.set_lossy(is_lossy);
        }
    }

    /// Sets whether `/health` fails, whatever the engines do.
    pub fn set_unhealthy(&self, is_unhealthy: bool) {
        self.0.state.lock().is_unhealthy = is_unhealthy;
    }

    /// Sets whether vLLM behaves as without `--enable-prompt-tokens-details`.
    pub fn set_omits_cached_tokens(&self, omits: bool) {
        self.0.state.lock().omits_cached_tokens = omits;
    }

    /// Replaces the listed adapters, given as names and paths. They change no output.
    pub fn set_adapters(&self, adapters: &[(&str, &str)]) {
        let adapters = adapters
            .iter()
            .map(|&(name, path)| (name.into(), path.into()));
        self.0.state.lock().weights.listed_adapters = adapters.collect();
    }

    /// Returns the generation requests so far, including the refused ones.
    pub fn requests(&self) -> Vec<ReceivedRequest> {
        self.0.state.lock().requests.clone()
    }

    /// Returns how many requests wait or run.
    pub fn num_open_requests(&self) -> usize {
        let state = self.0.state.lock();
        state.ranks.iter().map(|rank| rank.num_requests()).sum()
    }

    /// Returns how often `/health` has been requested.
    pub fn num_health_checks(&self) -> usize {
        self.0.state.lock().num_health_checks
    }

    /// Returns whether a subscriber gets the first rank's KV events.
    pub fn has_subscriber(&self) -> bool {
        self.0.state.lock().ranks[0].publisher.has_subscriber()
    }

    /// Pauses or resumes generation, as another client of the server would. Requests are kept.
    pub fn set_paused(&self, is_paused: bool) {
        self.0.submit(Command::SetPaused(is_paused));
    }

    /// Returns whether generation is paused.
    pub fn is_paused(&self) -> bool {
        self.0.state.lock().is_paused
    }

    /// Loads a checkpoint, as a trainer would that bypasses the node. Returns false if the server
    /// exits first.
    pub async fn reload(&self, checkpoint: PathBuf) -> bool {
        let options = &self.0.options;
        let name = checkpoint.file_name().unwrap().display().to_string();
        let mut done = self.0.submit(Command::Reload(checkpoint));

        // Nothing else shows the change in vLLM's API.
        if options.dialect == Dialect::Vllm && !options.has_connector {
            done = self.0.submit(Command::DeclareVersion(name));
        }
        done.await.is_ok()
    }

    /// Returns the bounds on how many cached blocks a subscriber to all ranks must know of.
    pub fn announced_blocks(&self) -> (usize, usize) {
        let state = self.0.state.lock();
        let has_one_epoch = !state.weights.has_changed;
        let ranks = state.ranks.iter();
        let bounds = ranks.map(|rank| rank.publisher.count_blocks(has_one_epoch));
        bounds.fold((0, 0), |sum, each| (sum.0 + each.0, sum.1 + each.1))
    }

    /// Starts saving the blocks of finished requests, as the connector does before their eviction.
    pub fn write_back_all(&self) {
        let state = &mut *self.0.state.lock();
        for rank in &mut state.ranks {
            rank.write_back(0, &state.weights);
        }
    }

    /// Evicts unused blocks, with an event for each, until half of the pool is free.
    pub fn evict_half(&self) {
        for rank in &mut self.0.state.lock().ranks {
            rank.evict_half();
        }
    }
}

/// Replaces the socket of an earlier run.
fn bind(path: &Path) -> UnixListener {
    std::fs::remove_file(path).ok();
    UnixListener::bind(path).unwrap()
}

async fn run_engine(shared: &Shared, rank: usize) {
    loop {
        let step_guard = shared.steps.read().await;
        let step = shared.state.lock().start_step(rank);
        let Some((output, duration)) = step else {
            drop(step_guard);
            timeout(IDLE_INTERVAL, shared.wakeups[rank].notified())
                .await
                .ok();
            continue;
        };

        sleep(duration).await;
        let state = &mut *shared.state.lock();
        state.ranks[rank].finish_step(output, &state.weights);
    }
}
